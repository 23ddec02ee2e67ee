//! `postbox reshard`: changes a stream's number of shards, without affecting writers. It first closes the leases and
//! waits for relays to release them. One transaction then transfers the progress of all shards under one snapshot.
//!
//! If the new number is a multiple of the old one, each new shard takes its keys from one old shard and inherits that
//! shard's cursor, however large the backlog. Otherwise all shards start at the snapshot, and the unpublished events
//! before it become held rows.

use super::pool::Pool;
use crate::outbox::postgres::schema::layout::sequence_value_sql;
use crate::outbox::postgres::state::identity::{Identity, verify_identity};
use postbox::schema::quote;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, key_of};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, failed, refused, sqlstate, unavailable, with_timeout};
use postbox_postgres::internal::session::Session;
use postbox_postgres::internal::values::lossy_text;
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::{IsolationLevel, Row, Transaction};

/// How long the leases stay closed if the command crashes. The command extends this while it waits for relays.
const CLOSED_FOR: &str = "interval '20 seconds'";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// SQL condition: a relay holds the lease. An impossibly late expiry dates from before the server's clock was set back.
const LEASE_IS_HELD: &str = "until > clock_timestamp() AND until <= clock_timestamp() + 2 * lasts";
/// The most unpublished events to convert to held rows. Relays drain a larger backlog faster from the log.
const PENDING_MAX: i64 = 100_000;
/// Held rows inserted per statement.
const INSERT_ROWS_MAX: usize = 10_000;

/// See [`crate::AnyAdmin::reshard`]. `report` receives status messages while the command waits.
pub async fn reshard(
    url: &str,
    schema: &str,
    stream: &str,
    shards: u16,
    mut report: impl FnMut(&str),
) -> Result<u16, SourceError> {
    let shards = i16::try_from(shards).ok().filter(|n| (1..=256).contains(n));
    let shards = shards.ok_or_else(|| refused("a stream must have 1 to 256 shards"))?;
    let mut session = Pool::new(url, schema).dedicated().await?;
    let identity = verify_identity(&session, schema).await?;
    let name = quote(schema);
    let sql = format!("SELECT max(shards), bool_or(closed > clock_timestamp()) FROM {name}.lease WHERE stream = $1");
    let row = with_timeout(STATEMENT_TIMEOUT, "read the stream's shards", session.query_one(&sql, &[&stream])).await?;
    let Some(before) = row.get::<_, Option<i16>>(0) else {
        return Err(refused(format!("stream {stream} does not exist; hint: `postbox status` lists the streams")));
    };
    if row.get::<_, Option<bool>>(1) == Some(true) {
        return Err(refused(format!("stream {stream} is already being resharded; hint: try again in 30 seconds")));
    }
    if before == shards {
        return Ok(before.unsigned_abs());
    }
    let moved = loop {
        close_leases(&session, &name, stream, &mut report).await?;
        // A relay whose lease has expired may still have a settle in flight. The new epoch makes that settle fail.
        let fence = format!("UPDATE {name}.lease SET epoch = epoch + 1 WHERE stream = $1");
        with_timeout(STATEMENT_TIMEOUT, "fence the relays", session.execute(&fence, &[&stream])).await?;
        let attempt = Reshard { name: &name, stream, before, shards, identity };
        match attempt.apply(&mut session).await {
            Ok(Outcome::Done) => break Ok(before.unsigned_abs()),
            Ok(Outcome::BacklogTooLarge) => {
                break Err(refused(format!(
                    "cannot change stream {stream} from {before} to {shards} shards while more than {PENDING_MAX} events are pending; \
                     hint: wait until `postbox status` shows fewer, or choose a multiple of {before}, which works with any backlog"
                )));
            }
            Ok(Outcome::Retry) => report("a relay acquired a lease in the meantime; retrying"),
            Err(error) if is_serialization_failure(&error) => {
                report("a relay acquired a lease in the meantime; retrying")
            }
            Err(error) => break Err(error),
        }
    };
    if moved.is_err() {
        let sql = format!("UPDATE {name}.lease SET closed = NULL WHERE stream = $1");
        // The failure may have broken the connection, so this step uses a new one.
        drop(session);
        let reopen = async {
            let session = Pool::new(url, schema).connection().await?;
            with_timeout(STATEMENT_TIMEOUT, "reopen the stream's leases", session.execute(&sql, &[&stream])).await
        };
        if reopen.await.is_err() {
            report("could not reopen the leases; relays resume within 20 seconds");
        }
    }
    moved
}

fn is_serialization_failure(error: &SourceError) -> bool {
    sqlstate(error) == Some(&SqlState::T_R_SERIALIZATION_FAILURE)
}

/// Stops relays from acquiring the stream's leases, and waits until all leases are released or expired.
async fn close_leases(
    session: &Session,
    name: &str,
    stream: &str,
    report: &mut impl FnMut(&str),
) -> Result<(), SourceError> {
    let close = format!(
        "UPDATE {name}.lease SET closed = clock_timestamp() + {CLOSED_FOR} WHERE stream = $1 AND (closed IS NULL OR closed < clock_timestamp() + {CLOSED_FOR} / 2)"
    );
    // A separate, later statement, so that it sees a lease that was acquired concurrently.
    let held = format!("SELECT min(owner), count(*) FROM {name}.lease WHERE stream = $1 AND {LEASE_IS_HELD}");
    let mut reported = String::new();
    loop {
        with_timeout(STATEMENT_TIMEOUT, "close the stream's leases", session.execute(&close, &[&stream])).await?;
        let row =
            with_timeout(STATEMENT_TIMEOUT, "read the lease owners", session.query_one(&held, &[&stream])).await?;
        let (Some(owner), n) = (row.get::<_, Option<String>>(0), row.get::<_, i64>(1)) else { return Ok(()) };
        let waits = format!("waiting for relay {owner} and any other relays to release {n} shards");
        if waits != reported {
            report(&waits);
            reported = waits;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

enum Outcome {
    Done,
    /// Too many events would have to be held.
    BacklogTooLarge,
    /// A relay took a lease at the last moment.
    Retry,
}

/// One attempt to reshard a stream.
struct Reshard<'a> {
    name: &'a str,
    stream: &'a str,
    before: i16,
    shards: i16,
    identity: Identity,
}

impl Reshard<'_> {
    async fn apply(&self, session: &mut Session) -> Result<Outcome, SourceError> {
        let doing = "reshard the stream";
        let begin = session.client.build_transaction().isolation_level(IsolationLevel::RepeatableRead).start();
        let tx = with_timeout(STATEMENT_TIMEOUT, doing, begin).await?;
        // The first statement takes the snapshot, and reads the sequence before this transaction has an id.
        let sql = format!("SELECT pg_current_snapshot()::text, {}", sequence_value_sql(self.name));
        let row = tx.query_one(&sql, &[]).await.map_err(|e| failed(doing, e))?;
        let (snapshot, sequence_value): (String, i64) = (row.get(0), row.get(1));
        let no_timeout = tx.batch_execute("SET LOCAL statement_timeout = 0"); // there may be millions of held rows
        with_timeout(STATEMENT_TIMEOUT, doing, no_timeout).await?;
        if !self.lock(&tx).await? {
            return Ok(Outcome::Retry);
        }
        if self.shards % self.before == 0 {
            self.split(&tx).await?;
        } else if !self.align_at_snapshot(&tx, &snapshot, sequence_value).await? {
            return Ok(Outcome::BacklogTooLarge); // dropping the transaction rolls it back
        }
        self.write_leases(&tx).await?;
        failpoint::pass(Failpoint::Resharding)?;
        with_timeout(STATEMENT_TIMEOUT, doing, tx.commit()).await?;
        Ok(Outcome::Done)
    }

    /// Locks the lease rows. Returns false if a relay holds a lease, and fails with a serialization error if a relay
    /// acquired one after the snapshot.
    async fn lock(&self, tx: &Transaction<'_>) -> Result<bool, SourceError> {
        let sql = format!("SELECT {LEASE_IS_HELD}, shards FROM {}.lease WHERE stream = $1 FOR UPDATE", self.name);
        let rows = tx.query(&sql, &[&self.stream]).await.map_err(|e| failed("lock the stream's leases", e))?;
        let free = |row: &Row| row.get::<_, Option<bool>>(0) != Some(true) && row.get::<_, i16>(1) == self.before;
        if rows.len() != usize::from(self.before.unsigned_abs()) {
            return Err(unavailable(
                "another command resharded the stream in the meantime; hint: check `postbox status`",
            ));
        }
        Ok(rows.iter().all(free))
    }

    /// Copies two cursor rows from each old shard to the new shards that take its keys: the row with the id floor of
    /// the next window, and the newest row.
    async fn split(&self, tx: &Transaction<'_>) -> Result<(), SourceError> {
        const COPIED: &str = "epoch, since, until, last_id, max_id, id_floor, xid, events, relay, system_id, database, generation, sent_at, at";
        // `shards = $2` excludes the new rows.
        let newest = "SELECT * FROM {0}.cursor WHERE stream = $1 AND shard = n % $2::smallint AND shards = $2 ORDER BY seq DESC LIMIT 1";
        let floor = format!(
            "SELECT f.* FROM ({newest}) c CROSS JOIN LATERAL (SELECT * FROM {{0}}.cursor WHERE stream = $1 AND shard = n % $2::smallint \
             AND generation = c.generation AND xid < pg_snapshot_xmax(c.since) ORDER BY xid DESC LIMIT 1) f"
        );
        for row in [&*floor, newest] {
            let sql = format!(
                "INSERT INTO {{0}}.cursor (stream, shard, shards, {COPIED}) SELECT $1, n, $3, {COPIED} \
                 FROM generate_series(0, $3::smallint - 1) n CROSS JOIN LATERAL ({row}) c"
            );
            let sql = sql.replace("{0}", self.name);
            let split = tx.execute(&sql, &[&self.stream, &self.before, &self.shards]).await;
            split.map_err(|e| failed("split the shards", e))?;
        }
        Ok(())
    }

    /// Starts all new shards at the snapshot and holds the unpublished events. Returns false if there are too many.
    async fn align_at_snapshot(
        &self,
        tx: &Transaction<'_>,
        snapshot: &str,
        sequence_value: i64,
    ) -> Result<bool, SourceError> {
        let pending = self.pending_events(tx).await?;
        if i64::try_from(pending.len()).unwrap_or(i64::MAX) > PENDING_MAX {
            return Ok(false);
        }
        hold_pending(tx, self.name, self.stream, &pending, "reshard").await?;
        let Identity { system_id, database, generation } = self.identity;
        let sql = format!(
            "INSERT INTO {0}.cursor (stream, shard, shards, epoch, since, max_id, id_floor, events, relay, system_id, database, generation) \
             SELECT $1, n, $2, 0, $3::text::pg_snapshot, coalesce((SELECT max(id) FROM {0}.outbox), 0), $4, 0, 'reshard', $5, $6, $7 \
             FROM generate_series(0, $2::smallint - 1) n",
            self.name
        );
        tx.execute(&sql, &[&self.stream, &self.shards, &snapshot, &sequence_value, &system_id, &database, &generation])
            .await
            .map_err(|e| failed("write the shards' progress", e))?;
        Ok(true)
    }

    /// The events that this transaction sees and the stream's cursors have not passed.
    async fn pending_events(&self, tx: &Transaction<'_>) -> Result<Vec<PendingEvent>, SourceError> {
        let generation = self.identity.generation;
        let sql = format!(
            "SELECT o.id, o.aggregate_type, o.aggregate_id FROM {0}.lease l LEFT JOIN LATERAL ( \
             SELECT * FROM {0}.cursor WHERE stream = l.stream AND shard = l.shard ORDER BY seq DESC LIMIT 1) c ON true \
             CROSS JOIN LATERAL (SELECT * FROM {0}.outbox o WHERE o.bin >= 6 * {generation} AND o.txid >= pg_snapshot_xmin(coalesce(c.since, '3:3:')) \
             AND {0}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard AND NOT pg_visible_in_snapshot(o.txid, coalesce(c.since, '3:3:')) \
             AND (c.until IS NULL OR o.id > c.last_id OR NOT pg_visible_in_snapshot(o.txid, c.until)) ORDER BY o.txid, o.id LIMIT {PENDING_MAX} + 1) o \
             WHERE l.stream = $1 LIMIT {PENDING_MAX} + 1",
            self.name
        );
        let rows = tx.query(&sql, &[&self.stream]).await.map_err(|e| failed("read the pending events", e))?;
        Ok(rows.iter().map(|row| PendingEvent::from_row(row, 0)).collect())
    }

    /// Writes the new leases and reassigns the held events. The new epoch exceeds all earlier ones, which fences any
    /// relay that was left running. Done and discarded rows keep their shard: nothing reads it, and a large replay
    /// leaves millions of them.
    async fn write_leases(&self, tx: &Transaction<'_>) -> Result<(), SourceError> {
        let held = format!(
            "UPDATE {0}.held SET shard = {0}.slot(aggregate_type, aggregate_id) % $2::smallint \
             WHERE stream = $1 AND shard <> {0}.slot(aggregate_type, aggregate_id) % $2::smallint AND state NOT IN ('done', 'discarded')",
            self.name
        );
        tx.execute(&held, &[&self.stream, &self.shards])
            .await
            .map_err(|e| failed("assign held events to shards", e))?;
        let sql = format!(
            "WITH old AS MATERIALIZED (SELECT max(epoch) AS epoch, max(acts) AS acts, bool_or(named) AS named, bool_or(archives) AS archives, (SELECT array_remove(former, $3) || $3::smallint FROM {0}.lease WHERE stream = $1 AND shard = 0) AS former \
             FROM {0}.lease WHERE stream = $1), \
             gone AS (DELETE FROM {0}.lease WHERE stream = $1 AND shard >= $2) \
             INSERT INTO {0}.lease (stream, shard, shards, epoch, former, acts, named, archives) SELECT $1, n, $2, old.epoch + 1, old.former, old.acts, old.named, old.archives FROM old, generate_series(0, $2::smallint - 1) n \
             ON CONFLICT (stream, shard) DO UPDATE SET shards = excluded.shards, epoch = excluded.epoch, former = excluded.former, owner = NULL, until = NULL, closed = NULL",
            self.name
        );
        tx.execute(&sql, &[&self.stream, &self.shards, &self.before])
            .await
            .map_err(|e| failed("write the leases", e))?;
        Ok(())
    }
}

/// An event that a stream has not passed.
pub(crate) struct PendingEvent {
    id: i64,
    aggregate_type: String,
    aggregate_id: String,
}

impl PendingEvent {
    /// Reads the columns `id`, `aggregate_type` and `aggregate_id`, starting at index `n`.
    pub(crate) fn from_row(row: &Row, n: usize) -> PendingEvent {
        PendingEvent { id: row.get(n), aggregate_type: lossy_text(row, n + 1), aggregate_id: lossy_text(row, n + 2) }
    }
}

/// Inserts held rows for unpublished events that a stream's cursor is about to skip. They are delivered before all
/// newer events of their keys. The caller must set their shard.
pub(crate) async fn hold_pending(
    tx: &Transaction<'_>,
    name: &str,
    stream: &str,
    pending: &[PendingEvent],
    relay: &str,
) -> Result<(), SourceError> {
    let sql = format!(
        "INSERT INTO {name}.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state, due_at, relay) \
         SELECT $1, o.id, 0, u.key, o.aggregate_type, o.aggregate_id, o.event_id, o.event_type, o.created_at, \
         CASE WHEN o.available_at > now() THEN 'delayed' ELSE 'waiting' END, CASE WHEN o.available_at > now() THEN o.available_at END, $4 \
         FROM unnest($2::bigint[], $3::bigint[]) u (id, key) JOIN {name}.outbox o ON o.id = u.id"
    );
    for batch in pending.chunks(INSERT_ROWS_MAX) {
        let keys: Vec<i64> = batch.iter().map(|m| key_of(&m.aggregate_type, &m.aggregate_id).cast_signed()).collect();
        let ids: Vec<i64> = batch.iter().map(|m| m.id).collect();
        let held = tx.execute(&sql, &[&stream, &ids, &keys, &relay]).await;
        held.map_err(|e| failed("hold the pending events", e))?;
    }
    Ok(())
}
