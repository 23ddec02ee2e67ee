//! Erases one aggregate from the outbox, its held rows and its archive.

use super::pool::Pool;
use super::session::{AdminSession, Parameters, equals};
use crate::admin::Filter;
use crate::admin::acts::Selection;
use crate::admin::erasure::{Erased, Erasure, FINISHED_SQL};
use crate::db::sql::inbox_dead_sql;
use crate::shared::archive::{self, LOCK_CLASS};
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

/// After an error the connection closes, which rolls the transaction back.
pub(super) async fn erase(pool: &Pool, erasure: &Erasure) -> Result<Erased, SourceError> {
    let admin = AdminSession::open(pool, &Selection::default(), &Filter::default(), false).await?;
    let (targets, mut found) = find(&admin, erasure).await?;
    found.archived = in_archive(erasure, &targets, archive::erase::count).await?;
    found.unpublished += unpublished(&admin, &targets.ids).await?;
    if erasure.proceeds(&found)? {
        found.record = Some(delete(&admin, erasure, &targets, &found).await?);
    }
    if !erasure.is_preview {
        in_archive(erasure, &targets, archive::erase::erase).await?;
    }
    admin.release(pool).await;
    Ok(found)
}

/// Without a search index, this reads the whole outbox. It therefore runs before any lock is taken.
async fn find(admin: &AdminSession, erasure: &Erasure) -> Result<(Targets, Erased), SourceError> {
    let (schema, none) = (&admin.schema, Parameters::default());
    let sql = format!(
        "SELECT current_database() || '.' || {}, EXISTS (SELECT FROM {schema}.lease WHERE archives),
           has_table_privilege({}, 'DELETE'), to_regclass({}) IS NOT NULL",
        literal(&admin.name),
        literal(&format!("{schema}.outbox")),
        literal(&format!("{schema}.inbox_dead")),
    );
    let facts = admin.one(ACTION, &sql, &none).await?;
    erasure.require_archive(facts.get(1))?;
    if !facts.get::<_, bool>(2) {
        return Err(refused(
            "this role may not delete from the outbox; hint: set the database URL to the role that runs `postbox migrate`",
        ));
    }
    let sql = format!("SELECT id FROM {schema}.outbox WHERE {}", condition(erasure));
    let ids = Vec::from_iter(admin.read_with_custom_plan(ACTION, &sql, &none).await?.iter().map(|row| row.get(0)));
    let mut letters = facts.get::<_, bool>(3).then(|| inbox_dead_sql(schema, erasure));
    let mut dead = 0;
    if let Some(rows) = &letters {
        dead = admin.one(ACTION, &format!("SELECT count(*) FROM {rows}"), &none).await?.get::<_, i64>(0).unsigned_abs();
    }
    letters.take_if(|_| dead == 0);
    let found = Erased { events: ids.len() as u64 + dead, unpublished: dead, ..Erased::default() };
    Ok((Targets { ids, letters, file_prefix: facts.get(0) }, found))
}

fn condition(erasure: &Erasure) -> String {
    let is = |column: &str, text: &str| equals(column, &format!("{}::text", literal(text)));
    erasure.condition(|kind, id| format!("{} AND {}", is("aggregate_type", kind), is("aggregate_id", id)))
}

/// The events that any stream has yet to send, for the first time, as a replay or as a dead letter.
async fn unpublished(admin: &AdminSession, ids: &[i64]) -> Result<u64, SourceError> {
    let (streams, mut values) = (admin.streams(None).await?, Parameters::default());
    let ids = values.add(ids.to_vec());
    let sql = format!(
        "SELECT count(*) FROM (
           SELECT id FROM ({}) e WHERE state NOT IN {FINISHED_SQL}
           UNION SELECT id FROM {}.held WHERE stream = ANY ({}) AND id = ANY ({ids}) AND state NOT IN {FINISHED_SQL}) open",
        admin.event_states_sql(&format!("o.id = ANY ({ids}::bigint[])"), &streams, &mut values),
        admin.schema,
        values.add(streams.clone()),
    );
    Ok(admin.one(ACTION, &sql, &values).await?.get::<_, i64>(0).unsigned_abs())
}

/// Returns the id of the log record.
async fn delete(
    admin: &AdminSession,
    erasure: &Erasure,
    targets: &Targets,
    found: &Erased,
) -> Result<i64, SourceError> {
    let schema = &admin.schema;
    // An archive file that a relay is writing must be finished first.
    let begin = format!(
        "BEGIN; SELECT pg_advisory_xact_lock({LOCK_CLASS}, hashtext({}));
         SELECT FROM {schema}.lease ORDER BY stream, shard FOR UPDATE",
        literal(&admin.name)
    );
    with_timeout(STATEMENT_TIMEOUT, ACTION, admin.session.batch_execute(&begin)).await?;
    // An operator may have queued a replay since the count.
    let unpublished = unpublished(admin, &targets.ids).await?;
    erasure.proceeds(&Erased { unpublished, ..found.clone() })?;
    let mut values = Parameters::default();
    let ids = values.add(targets.ids.clone());
    let letters = targets.letters.as_ref().map(|rows| format!("letters AS (DELETE FROM {rows}),")).unwrap_or_default();
    // A new epoch makes a relay drop the events that it has already read. It keeps other relays out until the lease ends.
    let sql = format!(
        "WITH {letters}
           events AS (DELETE FROM {schema}.outbox WHERE id = ANY ({ids}::bigint[])),
           held AS (DELETE FROM {schema}.held WHERE id = ANY ({ids}) OR state IN {FINISHED_SQL} AND {}),
           act AS (
             INSERT INTO {schema}.act (stream, verb, selection, events, who, why)
             SELECT coalesce(min(stream), ''), 'discard', {}, {}, {}, {} FROM {schema}.lease RETURNING id),
           fenced AS (UPDATE {schema}.lease SET epoch = epoch + 1 WHERE owner IS NOT NULL AND {})
         SELECT id FROM act",
        condition(erasure),
        values.add(erasure.words()),
        values.add((found.events + found.archived).cast_signed()),
        values.add(erasure.who.clone()),
        values.add(erasure.why.clone()),
        unpublished > 0,
    );
    let record = admin.one(ACTION, &sql, &values).await?.get(0);
    with_timeout(STATEMENT_TIMEOUT, ACTION, admin.session.batch_execute("COMMIT")).await?;
    Ok(record)
}

async fn in_archive<T: Send + 'static>(
    erasure: &Erasure,
    targets: &Targets,
    work: fn(&Erasure, &str) -> Result<T, SourceError>,
) -> Result<T, SourceError> {
    let (erasure, prefix) = (erasure.clone(), targets.file_prefix.clone());
    tokio::task::spawn_blocking(move || work(&erasure, &prefix)).await.expect("reading the archive does not panic")
}
