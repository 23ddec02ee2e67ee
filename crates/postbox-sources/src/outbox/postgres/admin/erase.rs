//! Erases one aggregate from the outbox, its held rows and its archive.
//!
//! It first finds and counts the events without any lock. One transaction then deletes them, and the archive files are
//! rewritten last.

use super::conditions::equals;
use super::pool::Pool;
use super::session::{AdminSession, Parameters};
use crate::admin::Filter;
use crate::admin::acts::Selection;
use crate::shared::archive::{self, LOCK_CLASS};
use postbox_db::internal::admin::erasure::{Erased, Erasure, FINISHED_SQL};
use postbox_db::internal::sql::inbox_dead_sql;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::values::literal;

const ACTION: &str = "erase the events";

/// The outbox rows of the aggregate, and the dead letters of a consumer in the same schema.
struct Targets {
    ids: Vec<i64>,
    /// `TABLE WHERE ..`, if there are any.
    letters: Option<String>,
    /// The start of the names of the archive's files.
    file_prefix: String,
}

/// What an erasure must know about the database before it searches.
struct Setup {
    file_prefix: String,
    relay_archives: bool,
    may_delete: bool,
    has_inbox: bool,
}

/// After an error the connection closes, which rolls the transaction back.
pub(super) async fn erase(pool: &Pool, erasure: &Erasure) -> Result<Erased, SourceError> {
    let admin = AdminSession::open(pool, &Selection::default(), &Filter::default(), false).await?;

    let (targets, mut found) = find(&admin, erasure).await?;
    found.archived = in_archive(erasure, &targets, archive::erase::count).await?;
    found.unpublished += count_unpublished(&admin, &targets.ids).await?;

    erasure.require_consent(&found)?;
    if erasure.has_work(&found) {
        found.record = Some(delete(&admin, erasure, &targets, &found).await?);
    }

    // Runs even if nothing was found above, because a relay may have been writing an archive file during the count.
    if !erasure.is_preview {
        in_archive(erasure, &targets, archive::erase::erase).await?;
    }

    admin.release(pool).await;
    Ok(found)
}

/// Without a search index, this reads the whole outbox. It therefore runs before any lock is taken.
async fn find(admin: &AdminSession, erasure: &Erasure) -> Result<(Targets, Erased), SourceError> {
    let setup = read_setup(admin).await?;
    erasure.require_archive(setup.relay_archives)?;
    if !setup.may_delete {
        return Err(refused(
            "this role may not delete from the outbox; \
             hint: set the database URL to the role that runs `postbox migrate`",
        ));
    }

    let schema = &admin.schema;
    let no_values = Parameters::default();
    let is_of_aggregate = aggregate_condition(erasure);
    let find_ids = format!("SELECT id FROM {schema}.outbox WHERE {is_of_aggregate}");
    let ids: Vec<i64> =
        admin.read_with_custom_plan(ACTION, &find_ids, &no_values).await?.iter().map(|row| row.get(0)).collect();

    let mut letters = None;
    let mut letter_count = 0;
    if setup.has_inbox {
        let rows = inbox_dead_sql(schema, erasure);
        let count_letters = format!("SELECT count(*) FROM {rows}");
        letter_count = admin.one(ACTION, &count_letters, &no_values).await?.get::<_, i64>(0).unsigned_abs();
        if letter_count > 0 {
            letters = Some(rows);
        }
    }

    let found = Erased { events: ids.len() as u64 + letter_count, unpublished: letter_count, ..Erased::default() };
    Ok((Targets { ids, letters, file_prefix: setup.file_prefix }, found))
}

async fn read_setup(admin: &AdminSession) -> Result<Setup, SourceError> {
    let schema = &admin.schema;
    let schema_name = literal(&admin.name);
    let outbox = literal(&format!("{schema}.outbox"));
    let inbox_dead = literal(&format!("{schema}.inbox_dead"));
    let describe = format!(
        "SELECT current_database() || '.' || {schema_name} AS file_prefix,
           EXISTS (SELECT FROM {schema}.lease WHERE archives) AS relay_archives,
           has_table_privilege({outbox}, 'DELETE') AS may_delete,
           to_regclass({inbox_dead}) IS NOT NULL AS has_inbox"
    );

    let row = admin.one(ACTION, &describe, &Parameters::default()).await?;
    Ok(Setup {
        file_prefix: row.get("file_prefix"),
        relay_archives: row.get("relay_archives"),
        may_delete: row.get("may_delete"),
        has_inbox: row.get("has_inbox"),
    })
}

/// SQL condition: an outbox row or a held row belongs to the aggregate.
fn aggregate_condition(erasure: &Erasure) -> String {
    let column_is = |column: &str, text: &str| equals(column, &format!("{}::text", literal(text)));
    erasure.condition(|aggregate_type, aggregate_id| {
        let has_type = column_is("aggregate_type", aggregate_type);
        let has_id = column_is("aggregate_id", aggregate_id);
        format!("{has_type} AND {has_id}")
    })
}

/// Counts the events that any stream has yet to send, for the first time, as a replay or as a dead letter.
async fn count_unpublished(admin: &AdminSession, ids: &[i64]) -> Result<u64, SourceError> {
    let streams = admin.streams(None).await?;

    let schema = &admin.schema;
    let mut values = Parameters::default();
    let ids = values.add(ids.to_vec());
    let states = admin.event_states_sql(&format!("o.id = ANY ({ids}::bigint[])"), &streams, &mut values);
    let streams = values.add(streams);
    let count_unfinished = format!(
        "SELECT count(*)
         FROM (
           SELECT id
           FROM ({states}) e
           WHERE state NOT IN {FINISHED_SQL}
           UNION
           SELECT id
           FROM {schema}.held
           WHERE stream = ANY ({streams}) AND id = ANY ({ids}) AND state NOT IN {FINISHED_SQL}
         ) open"
    );
    Ok(admin.one(ACTION, &count_unfinished, &values).await?.get::<_, i64>(0).unsigned_abs())
}

/// Deletes the targets in one transaction. Returns the id of the log record.
async fn delete(
    admin: &AdminSession,
    erasure: &Erasure,
    targets: &Targets,
    found: &Erased,
) -> Result<i64, SourceError> {
    // An archive file that a relay is writing must be finished first.
    let schema = &admin.schema;
    let schema_name = literal(&admin.name);
    let begin_and_lock = format!(
        "BEGIN;
         SELECT pg_advisory_xact_lock({LOCK_CLASS}, hashtext({schema_name}));
         SELECT FROM {schema}.lease ORDER BY stream, shard FOR UPDATE"
    );
    with_timeout(STATEMENT_TIMEOUT, ACTION, admin.session.batch_execute(&begin_and_lock)).await?;

    // An operator may have queued a replay since the count. The recount leaves out the consumer's dead letters, which no
    // relay sends.
    let unpublished = count_unpublished(admin, &targets.ids).await?;
    let recounted = Erased { unpublished, ..found.clone() };
    erasure.require_consent(&recounted)?;

    let mut values = Parameters::default();
    let delete_targets = delete_sql(schema, erasure, targets, &recounted, &mut values);
    let record = admin.one(ACTION, &delete_targets, &values).await?.get(0);

    with_timeout(STATEMENT_TIMEOUT, ACTION, admin.session.batch_execute("COMMIT")).await?;
    Ok(record)
}

/// Deletes the targets and logs the erasure.
///
/// - `held` also deletes the aggregate's finished rows, which can outlive their events.
/// - `act` logs a discard, because released schemas have no verb `erase`.
/// - `fenced` raises each lease's epoch if some events are unpublished, so a relay drops the events that it has already
///   read. The lease keeps its owner, so other relays wait until it ends.
fn delete_sql(schema: &str, erasure: &Erasure, targets: &Targets, found: &Erased, values: &mut Parameters) -> String {
    let ids = values.add(targets.ids.clone());
    let selection = values.add(erasure.words());
    let events = values.add((found.events + found.archived).cast_signed());
    let who = values.add(erasure.who.clone());
    let why = values.add(erasure.why.clone());

    let delete_letters = match &targets.letters {
        Some(rows) => format!("letters AS (DELETE FROM {rows}),"),
        None => String::new(),
    };
    let is_of_aggregate = aggregate_condition(erasure);
    let has_unpublished = found.unpublished > 0;
    format!(
        "WITH {delete_letters} events AS (
           DELETE FROM {schema}.outbox
           WHERE id = ANY ({ids}::bigint[])
         ), held AS (
           DELETE FROM {schema}.held
           WHERE id = ANY ({ids}) OR state IN {FINISHED_SQL} AND {is_of_aggregate}
         ), act AS (
           INSERT INTO {schema}.act (stream, verb, selection, events, who, why)
           SELECT coalesce(min(stream), ''), 'discard', {selection}, {events}, {who}, {why}
           FROM {schema}.lease
           RETURNING id
         ), fenced AS (
           UPDATE {schema}.lease
           SET epoch = epoch + 1
           WHERE owner IS NOT NULL AND {has_unpublished}
         )
         SELECT id FROM act"
    )
}

/// Runs `work` on the archive's files, on the blocking thread pool.
async fn in_archive<T: Send + 'static>(
    erasure: &Erasure,
    targets: &Targets,
    work: fn(&Erasure, &str) -> Result<T, SourceError>,
) -> Result<T, SourceError> {
    let erasure = erasure.clone();
    let file_prefix = targets.file_prefix.clone();
    tokio::task::spawn_blocking(move || work(&erasure, &file_prefix)).await.expect("reading the archive does not panic")
}
