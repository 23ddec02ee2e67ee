//! Records each removal in the transaction that makes it. `postbox_db`'s module `history` describes the rows.

use postbox_db::internal::admin::history::REMOVALS;
use postbox_postgres::internal::values::literal;

/// The archive's files with the removed events, or `None` without an archive.
pub(super) type Files = Option<Vec<String>>;

/// PL/pgSQL statements. `removed` selects one row with `first_id`, `last_id` and `until`, whose ids are null if nothing goes.
pub(super) fn record_sql(schema: &str, removed: &str, files: Option<&[String]>) -> String {
    let removal = format!(
        "(SELECT first_id, last_id, (extract(epoch FROM until) * 1000000)::bigint AS until_us \
          FROM ({removed}) removed \
          WHERE first_id IS NOT NULL) r"
    );
    let add_record = |why: &str| {
        format!(
            "INSERT INTO {schema}.act (stream, verb, selection, who, why) \
             SELECT '{REMOVALS}', 'discard', row_to_json(r)::text, 'retention', {why} \
             FROM {removal}"
        )
    };

    if let Some(files) = files {
        return add_record(&literal(&files.join("\n")));
    }

    format!(
        "UPDATE {schema}.act a \
         SET selection = json_build_object(\
           'first_id', least((a.selection::json ->> 'first_id')::bigint, r.first_id), \
           'last_id', greatest((a.selection::json ->> 'last_id')::bigint, r.last_id), \
           'until_us', greatest((a.selection::json ->> 'until_us')::bigint, r.until_us))::text \
         FROM {removal} \
         WHERE a.stream = '{REMOVALS}' AND a.why IS NULL; \
         IF NOT FOUND THEN {add_record}; END IF",
        add_record = add_record("NULL"),
    )
}
