//! The steps that all batches of an admin operation share: lock the stream's leases, record the operation, queue
//! replays and commit.

use super::session::{AdminSession, Parameters};
use crate::admin::acts::{Act, Done, due};
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, key_of, replay_key_of};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::values::lossy_text;
use tokio_postgres::Row;

/// Receives the number of events examined or changed so far.
pub(super) type Progress<'a> = &'a mut (dyn FnMut(u64) + Send);

/// Locks the stream's leases and records the batch. Returns the id of its `act` row. No relay can settle events of this
/// stream until the transaction ends. After an error the connection closes, which rolls the transaction back.
pub(super) async fn begin_batch(
    admin: &AdminSession,
    act: &Act,
    stream: &str,
    done: &Done,
) -> Result<i64, SourceError> {
    let sql = format!("SELECT FROM {}.lease WHERE stream = $1 ORDER BY shard FOR UPDATE", admin.schema);
    with_timeout(STATEMENT_TIMEOUT, "lock the stream's leases", admin.session.query(&sql, &[&stream])).await?;
    let mut values = Parameters::default();
    let all = [
        format!("nullif({}, 0::bigint)", values.add(done.record)),
        values.add(stream.to_owned()),
        values.add(act.verb.name()),
        values.add(act.words.clone()),
        values.add(act.who.clone()),
        values.add(act.why.clone()),
    ];
    let sql = format!(
        "INSERT INTO {}.act (request, stream, verb, selection, who, why) VALUES ({}) RETURNING id",
        admin.schema,
        all.join(", ")
    );
    Ok(admin.one("record the admin operation", &sql, &values).await?.get(0))
}

/// Records the number of changed events, signals the change to relays through the lease rows, and commits.
pub(super) async fn commit_batch(
    admin: &AdminSession,
    stream: &str,
    id: i64,
    events: i64,
    done: &mut Done,
) -> Result<(), SourceError> {
    let sql = format!(
        "WITH told AS (UPDATE {0}.lease SET acts = $1 WHERE stream = $3) UPDATE {0}.act SET events = $2 WHERE id = $1",
        admin.schema
    );
    with_timeout(
        STATEMENT_TIMEOUT,
        "record the number of changed events",
        admin.session.execute(&sql, &[&id, &events, &stream]),
    )
    .await?;
    failpoint::pass(Failpoint::Acting)?;
    with_timeout(STATEMENT_TIMEOUT, "commit", admin.session.batch_execute("COMMIT")).await?;
    done.record = if done.record == 0 { id } else { done.record };
    done.events += events.unsigned_abs();
    Ok(())
}

/// A candidate for a replay.
pub(super) struct ReplayEvent {
    pub(super) id: i64,
    aggregate: (String, String),
    /// The state in the original stream, unless only the target stream has yet to finish the event.
    pub(super) state: String,
}

impl ReplayEvent {
    /// The ordering key of the event's first delivery.
    pub(super) fn key(&self) -> i64 {
        key_of(&self.aggregate.0, &self.aggregate.1).cast_signed()
    }
}

pub(super) fn replay_event(row: &Row) -> ReplayEvent {
    ReplayEvent { id: row.get(0), aggregate: (lossy_text(row, 1), lossy_text(row, 2)), state: row.get(3) }
}

/// Inserts `held` rows that make the stream `to` send the events again. Returns their number.
pub(super) async fn queue_replays(
    admin: &AdminSession,
    act: &Act,
    found: &[ReplayEvent],
    to: &str,
    act_id: i64,
    done: &Done,
) -> Result<i64, SourceError> {
    let request = if done.record == 0 { act_id } else { done.record };
    let key = |f: &ReplayEvent| replay_key_of(&f.aggregate.0, &f.aggregate.1, request).cast_signed();
    let times = (done.events..).map(|n| admin.now + due(n, act.rate));
    let mut values = Parameters::default();
    let sql = format!(
        "INSERT INTO {0}.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state, due_at, replay, act) \
         SELECT {1}, o.id, {0}.slot(o.aggregate_type, o.aggregate_id) % (SELECT max(shards) FROM {0}.lease WHERE stream = {1}), u.key, o.aggregate_type, o.aggregate_id, o.event_id, o.event_type, o.created_at, 'replay', \
         greatest(timestamptz '1970-01-01 00:00:00+00' + u.due * interval '1 microsecond', o.available_at), {2}, {3} \
         FROM unnest({4}::bigint[], {5}::bigint[], {6}::bigint[], {7}::boolean[]) u (id, key, due, skipped) \
         CROSS JOIN LATERAL (SELECT * FROM {0}.outbox WHERE id = u.id ORDER BY id LIMIT 1) o \
         WHERE NOT (u.skipped AND EXISTS (SELECT FROM {0}.held r WHERE r.stream = {1} AND r.id = u.id AND r.replay > 0 AND r.state <> 'discarded'))",
        admin.schema,
        values.add(to.to_owned()),
        values.add(request),
        values.add(act_id),
        values.add(found.iter().map(|f| f.id).collect::<Vec<_>>()),
        values.add(found.iter().map(key).collect::<Vec<_>>()),
        values.add(times.take(found.len()).collect::<Vec<_>>()),
        // Another command may have replayed the skipped events since they were read.
        values.add(found.iter().map(|f| f.state == "skipped").collect::<Vec<_>>()),
    );
    let values = values.all();
    let inserting = admin.session.execute(&sql, &values);
    Ok(with_timeout(STATEMENT_TIMEOUT, "queue the events for replay", inserting).await?.cast_signed())
}
