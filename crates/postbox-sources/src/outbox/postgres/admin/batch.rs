//! The steps that all batches of an admin operation share: lock the stream's leases, record the operation, queue
//! replays and commit.
//!
//! An admin operation is a retry, discard or replay. `Act` describes it, and the table `act` gets one row per batch.
//! `Done` is the running total, whose `record` is the id of the first batch's row, or 0 until that batch commits.

use super::session::{AdminSession, Parameters};
use crate::admin::acts::{Act, Done, due};
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, key_of, replay_key_of};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::values::lossy_text;
use tokio_postgres::Row;

/// Locks the stream's leases and records the batch. Returns the id of its `act` row. No relay can settle events of this
/// stream until the transaction ends. After an error the connection closes, which rolls the transaction back.
/// The caller must have begun the transaction.
pub(super) async fn begin_batch(
    admin: &AdminSession,
    act: &Act,
    stream: &str,
    done: &Done,
) -> Result<i64, SourceError> {
    let schema = &admin.schema;
    let lock_leases = lock_leases_sql(schema);
    with_timeout(STATEMENT_TIMEOUT, "lock the stream's leases", admin.session.query(&lock_leases, &[&stream])).await?;

    // Later batches refer to the row of the first one, which has no `request`.
    let mut values = Parameters::default();
    let request = values.add(done.record);
    let stream = values.add(stream.to_owned());
    let verb = values.add(act.verb.name());
    let selection = values.add(act.words.clone());
    let who = values.add(act.who.clone());
    let why = values.add(act.why.clone());
    let record_batch = format!(
        "INSERT INTO {schema}.act (request, stream, verb, selection, who, why)
         VALUES (nullif({request}, 0::bigint), {stream}, {verb}, {selection}, {who}, {why})
         RETURNING id"
    );
    Ok(admin.one("record the admin operation", &record_batch, &values).await?.get(0))
}

/// Locks the leases of the stream `$1`. The fixed order prevents deadlocks between commands.
pub(super) fn lock_leases_sql(schema: &str) -> String {
    format!(
        "SELECT FROM {schema}.lease
         WHERE stream = $1
         ORDER BY shard
         FOR UPDATE"
    )
}

/// Records the number of changed events, signals the change to relays through the lease rows, and commits.
/// Then adds the batch to `done`. A relay reads its held rows again when it sees a new value in `lease.acts`.
pub(super) async fn commit_batch(
    admin: &AdminSession,
    stream: &str,
    act_id: i64,
    events: i64,
    done: &mut Done,
) -> Result<(), SourceError> {
    let schema = &admin.schema;
    let record_events = format!(
        "WITH told AS (
           UPDATE {schema}.lease SET acts = $1 WHERE stream = $3
         )
         UPDATE {schema}.act SET events = $2 WHERE id = $1"
    );
    let doing = "record the number of changed events";
    with_timeout(STATEMENT_TIMEOUT, doing, admin.session.execute(&record_events, &[&act_id, &events, &stream])).await?;

    // Tests inject a failure here, just before the commit.
    failpoint::pass(Failpoint::Acting)?;
    with_timeout(STATEMENT_TIMEOUT, "commit", admin.session.batch_execute("COMMIT")).await?;

    done.record = request_id(done, act_id);
    done.events += events.unsigned_abs();
    Ok(())
}

/// An operation is known by the `act` row of its first batch.
fn request_id(done: &Done, act_id: i64) -> i64 {
    if done.record == 0 { act_id } else { done.record }
}

/// A candidate for a replay.
pub(super) struct ReplayEvent {
    pub(super) id: i64,
    aggregate_type: String,
    aggregate_id: String,
    /// The state in the original stream, unless only the target stream has yet to finish the event.
    pub(super) state: String,
}

impl ReplayEvent {
    /// Reads the columns `id`, `aggregate_type`, `aggregate_id` and `state`.
    pub(super) fn from_row(row: &Row) -> ReplayEvent {
        ReplayEvent {
            id: row.get("id"),
            aggregate_type: lossy_text(row, "aggregate_type"),
            aggregate_id: lossy_text(row, "aggregate_id"),
            state: row.get("state"),
        }
    }

    /// The ordering key of the event's first delivery.
    pub(super) fn key(&self) -> i64 {
        key_of(&self.aggregate_type, &self.aggregate_id).cast_signed()
    }

    /// The ordering key within the replay `request`. Each replay has its own keys, so it is ordered independently of
    /// new events and of other replays.
    fn replay_key(&self, request: i64) -> i64 {
        replay_key_of(&self.aggregate_type, &self.aggregate_id, request).cast_signed()
    }
}

/// Inserts `held` rows that make the stream `to` send the events again. Returns their number.
///
/// A row's `replay` is the operation's id, which sets it apart from the first delivery (0) and from other replays. An
/// event is `skipped` if the stream began after it. Such an event gets no second replay, unless the first was
/// discarded.
pub(super) async fn queue_replays(
    admin: &AdminSession,
    act: &Act,
    events: &[ReplayEvent],
    to: &str,
    act_id: i64,
    done: &Done,
) -> Result<i64, SourceError> {
    let schema = &admin.schema;
    let request = request_id(done, act_id);
    // In microseconds since the Unix epoch. The positions continue from earlier batches, so that the rate applies to
    // the whole operation.
    let due_times = (done.events..).map(|position| admin.now + due(position, act.rate));

    let mut values = Parameters::default();
    let stream = values.add(to.to_owned());
    let replay = values.add(request);
    let act_id = values.add(act_id);
    let ids = values.add(Vec::from_iter(events.iter().map(|event| event.id)));
    let keys = values.add(Vec::from_iter(events.iter().map(|event| event.replay_key(request))));
    let due_times = values.add(Vec::from_iter(due_times.take(events.len())));
    let skipped = values.add(Vec::from_iter(events.iter().map(|event| event.state == "skipped")));

    // Another command may have replayed the skipped events since they were read, so the last condition checks again.
    let insert_replays = format!(
        "INSERT INTO {schema}.held (
           stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at,
           state, due_at, replay, act)
         SELECT {stream}, o.id,
           {schema}.slot(o.aggregate_type, o.aggregate_id)
             % (SELECT max(shards) FROM {schema}.lease WHERE stream = {stream}),
           u.key, o.aggregate_type, o.aggregate_id, o.event_id, o.event_type, o.created_at, 'replay',
           greatest(timestamptz '1970-01-01 00:00:00+00' + u.due * interval '1 microsecond', o.available_at),
           {replay}, {act_id}
         FROM unnest({ids}::bigint[], {keys}::bigint[], {due_times}::bigint[], {skipped}::boolean[])
           u (id, key, due, skipped)
         CROSS JOIN LATERAL (SELECT * FROM {schema}.outbox WHERE id = u.id ORDER BY id LIMIT 1) o
         WHERE NOT (u.skipped AND EXISTS (
           SELECT
           FROM {schema}.held r
           WHERE r.stream = {stream} AND r.id = u.id AND r.replay > 0 AND r.state <> 'discarded'))"
    );
    Ok(admin.execute("queue the events for replay", &insert_replays, &values).await?.cast_signed())
}
