//! Finds a copy that was restored under another name together with its routines. These name their database, so a call in the
//! copy would change the original's tables. `join_queue` has the same rule for the workers.

/// One routine of each part, with a table that it uses in every version.
const ROUTINES: [(&str, &str); 4] = [
    ("lock_aggregate", "outbox_sequence"),
    ("inbox_expire", "inbox"),
    ("request_expire", "request"),
    ("queue_promote_some", "queue"),
];

/// Selects the problem with its hint, if `database` is such a copy and the user may read its routines.
pub fn foreign_routines_sql(database: &str) -> String {
    // The servers differ in how they store a quoted name, so the comparison leaves the quotes out.
    let body = "lower(replace(routine_definition, '`', ''))";
    let own = literal(&format!(" {}.", database.replace('`', "")));

    let uses_its_table =
        ROUTINES.map(|(routine, table)| format!("routine_name = '{routine}' AND locate('.{table}', {body}) > 0"));

    format!(
        "SELECT concat('the routines of this copy still use the tables of the original; ',
           'hint: restore a dump without --routines and --events into a new database, and run `postbox migrate`')
         FROM information_schema.routines
         WHERE routine_schema = {name}
           AND ({uses_its_table})
           AND locate(lower({own}), {body}) = 0",
        name = literal(database),
        uses_its_table = uses_its_table.join(" OR "),
    )
}

/// Unlike a quoted one, this literal means the same in every `sql_mode`.
fn literal(text: &str) -> String {
    format!("_utf8mb4 X'{}'", hex::encode(text))
}
