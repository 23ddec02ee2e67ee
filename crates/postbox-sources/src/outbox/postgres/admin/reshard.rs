//! `postbox reshard`: changes a stream's number of shards, without affecting writers. It first closes the leases and
//! waits for relays to release them. One transaction then transfers the progress of all shards under one snapshot.
//!
//! If the new number is a multiple of the old one, each new shard takes its keys from one old shard and inherits that
//! shard's cursor, however large the backlog. Otherwise all shards start at the snapshot, and the unpublished events
//! before it become held rows.

use super::pending::{PendingEvent, hold_pending};
use super::pool::Pool;
use crate::outbox::postgres::schema::layout::sequence_value_sql;
use crate::outbox::postgres::state::identity::{Identity, verify_identity};
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, failed, refused, sqlstate, unavailable, with_timeout};
use postbox_postgres::internal::session::Session;
use postbox_postgres::internal::url::PostgresUrl;
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::{IsolationLevel, Row, Transaction};

/// How long the leases stay closed if the command crashes. The command extends this while it waits for relays.
const CLOSED_FOR: &str = "interval '20 seconds'";
/// How often the command looks whether the relays have released their leases.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// SQL condition: a relay holds the lease. `lasts` is the lease's duration, so an expiry more than twice as far away
/// dates from before the server's clock was set back, and counts as expired.
const LEASE_IS_HELD: &str = "until > clock_timestamp() AND until <= clock_timestamp() + 2 * lasts";
/// The most unpublished events to convert to held rows. Relays drain a larger backlog faster from the log.
const PENDING_MAX: i64 = 100_000;
const RETRYING: &str = "a relay acquired a lease in the meantime; retrying";

/// See [`Admin::reshard`](crate::admin::Admin::reshard). `report` receives status messages while the command waits.
/// Returns the previous number of shards.
pub async fn reshard(
    url: impl Into<PostgresUrl>,
    schema: &str,
    stream: &str,
    shards: u16,
    mut report: impl FnMut(&str),
) -> Result<u16, SourceError> {
    // The SQL function `slot()` hashes each aggregate to one of 256 slots, and `slot() % shards` is its shard.
    let shards = i16::try_from(shards).ok().filter(|n| (1..=256).contains(n));
    let shards = shards.ok_or_else(|| refused("a stream must have 1 to 256 shards"))?;

    let url = url.into();
    let mut session = Pool::new(&url, schema).verified().await?;
    let identity = verify_identity(&session, schema).await?;
    let quoted_schema = quote(schema);
    let before = current_shards(&session, &quoted_schema, stream).await?;
    if before == shards {
        return Ok(before.unsigned_abs());
    }

    // An error from closing the leases returns at once. They then reopen by themselves after `CLOSED_FOR`.
    let reshard = Reshard { schema: &quoted_schema, stream, before, shards, identity };
    let error = loop {
        reshard.close_leases(&session, &mut report).await?;
        reshard.fence_relays(&session).await?;

        match reshard.attempt(&mut session).await {
            Ok(Outcome::Done) => return Ok(before.unsigned_abs()),
            Ok(Outcome::BacklogTooLarge) => break reshard.backlog_error(),
            Ok(Outcome::Retry) => report(RETRYING),
            Err(error) if is_serialization_failure(&error) => report(RETRYING),
            Err(error) => break error,
        }
    };

    // The failure may have broken the connection, so the leases are reopened on a new one.
    drop(session);
    if reopen_leases(&url, schema, stream).await.is_err() {
        report("could not reopen the leases; relays resume within 20 seconds");
    }
    Err(error)
}

/// The stream's number of shards. Fails if the stream does not exist, or another command has closed its leases.
async fn current_shards(session: &Session, schema: &str, stream: &str) -> Result<i16, SourceError> {
    let read_shards = format!(
        "SELECT max(shards), bool_or(closed > clock_timestamp())
         FROM {schema}.lease
         WHERE stream = $1"
    );
    let doing = "read the stream's shards";
    let row = with_timeout(STATEMENT_TIMEOUT, doing, session.query_one(&read_shards, &[&stream])).await?;
    let shards: Option<i16> = row.get(0);
    let is_closed: Option<bool> = row.get(1);

    let Some(shards) = shards else {
        return Err(refused(format!("stream {stream} does not exist; hint: `postbox status` lists the streams")));
    };
    if is_closed == Some(true) {
        return Err(refused(format!("stream {stream} is already being resharded; hint: try again in 30 seconds")));
    }
    Ok(shards)
}

async fn reopen_leases(url: &PostgresUrl, schema: &str, stream: &str) -> Result<u64, SourceError> {
    let session = Pool::new(url, schema).connection().await?;

    let schema = quote(schema);
    let reopen = format!("UPDATE {schema}.lease SET closed = NULL WHERE stream = $1");
    with_timeout(STATEMENT_TIMEOUT, "reopen the stream's leases", session.execute(&reopen, &[&stream])).await
}

fn is_serialization_failure(error: &SourceError) -> bool {
    sqlstate(error) == Some(&SqlState::T_R_SERIALIZATION_FAILURE)
}

/// How one attempt ended.
enum Outcome {
    Done,
    /// Too many events would have to be held.
    BacklogTooLarge,
    /// A relay took a lease at the last moment.
    Retry,
}

/// The change of one stream from `before` to `shards` shards.
struct Reshard<'a> {
    /// Quoted.
    schema: &'a str,
    stream: &'a str,
    before: i16,
    shards: i16,
    /// The cluster, the database and the generation of partitions, which every cursor row stores.
    identity: Identity,
}

impl Reshard<'_> {
    /// Stops relays from acquiring the stream's leases, and waits until all leases are released or expired.
    async fn close_leases(&self, session: &Session, report: &mut impl FnMut(&str)) -> Result<(), SourceError> {
        let Reshard { schema, stream, .. } = *self;
        // No relay may acquire a lease before the time `closed`. Each poll extends that time once half of it has
        // passed.
        let close = format!(
            "UPDATE {schema}.lease
             SET closed = clock_timestamp() + {CLOSED_FOR}
             WHERE stream = $1 AND (closed IS NULL OR closed < clock_timestamp() + {CLOSED_FOR} / 2)"
        );
        // A separate, later statement, so that it sees a lease that was acquired concurrently.
        let count_held = format!(
            "SELECT min(owner), count(*)
             FROM {schema}.lease
             WHERE stream = $1 AND {LEASE_IS_HELD}"
        );

        let mut reported = String::new();
        loop {
            with_timeout(STATEMENT_TIMEOUT, "close the stream's leases", session.execute(&close, &[&stream])).await?;

            let doing = "read the lease owners";
            let row = with_timeout(STATEMENT_TIMEOUT, doing, session.query_one(&count_held, &[&stream])).await?;
            let owner: Option<String> = row.get(0);
            let held: i64 = row.get(1);
            let Some(owner) = owner else { return Ok(()) };

            let message = format!("waiting for relay {owner} and any other relays to release {held} shards");
            if message != reported {
                report(&message);
                reported = message;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// A relay whose lease has expired may still have a settle in flight. The new epoch makes that settle fail.
    async fn fence_relays(&self, session: &Session) -> Result<(), SourceError> {
        let Reshard { schema, stream, .. } = *self;
        let fence = format!("UPDATE {schema}.lease SET epoch = epoch + 1 WHERE stream = $1");
        with_timeout(STATEMENT_TIMEOUT, "fence the relays", session.execute(&fence, &[&stream])).await?;
        Ok(())
    }

    fn backlog_error(&self) -> SourceError {
        let Reshard { stream, before, shards, .. } = *self;
        refused(format!(
            "cannot change stream {stream} from {before} to {shards} shards while more than {PENDING_MAX} events are \
             pending; hint: wait until `postbox status` shows fewer, or choose a multiple of {before}, which works \
             with any backlog"
        ))
    }

    /// Transfers the progress in one transaction. An early return drops the transaction, which rolls it back.
    async fn attempt(&self, session: &mut Session) -> Result<Outcome, SourceError> {
        let doing = "reshard the stream";
        let begin = session.client.build_transaction().isolation_level(IsolationLevel::RepeatableRead).start();
        let tx = with_timeout(STATEMENT_TIMEOUT, doing, begin).await?;

        // The first statement takes the snapshot, and reads the sequence before this transaction has an id. That makes
        // the value a valid `id_floor` for the new cursors: every later transaction writes greater event ids.
        let read_sequence = sequence_value_sql(self.schema);
        let take_snapshot = format!("SELECT pg_current_snapshot()::text, {read_sequence}");
        let row = tx.query_one(&take_snapshot, &[]).await.map_err(|e| failed(doing, e))?;
        let snapshot: String = row.get(0);
        let sequence_value: i64 = row.get(1);

        // There may be millions of held rows.
        with_timeout(STATEMENT_TIMEOUT, doing, tx.batch_execute("SET LOCAL statement_timeout = 0")).await?;
        if !self.lock(&tx).await? {
            return Ok(Outcome::Retry);
        }

        if self.shards % self.before == 0 {
            self.split(&tx).await?;
        } else if !self.align_at_snapshot(&tx, &snapshot, sequence_value).await? {
            return Ok(Outcome::BacklogTooLarge);
        }
        self.reassign_held(&tx).await?;
        self.write_leases(&tx).await?;

        // Tests inject a failure here, just before the commit.
        failpoint::pass(Failpoint::Resharding)?;
        with_timeout(STATEMENT_TIMEOUT, doing, tx.commit()).await?;
        Ok(Outcome::Done)
    }

    /// Locks the lease rows. Returns false if a relay holds a lease, and fails with a serialization error if a relay
    /// acquired one after the snapshot.
    async fn lock(&self, tx: &Transaction<'_>) -> Result<bool, SourceError> {
        let schema = self.schema;
        let lock_leases = format!(
            "SELECT {LEASE_IS_HELD}, shards
             FROM {schema}.lease
             WHERE stream = $1
             FOR UPDATE"
        );
        let rows = tx.query(&lock_leases, &[&self.stream]).await.map_err(|e| failed("lock the stream's leases", e))?;
        if rows.len() != usize::from(self.before.unsigned_abs()) {
            return Err(unavailable(
                "another command resharded the stream in the meantime; hint: check `postbox status`",
            ));
        }

        let is_free = |row: &Row| {
            let is_held: Option<bool> = row.get(0);
            let shards: i16 = row.get(1);
            is_held != Some(true) && shards == self.before
        };
        Ok(rows.iter().all(is_free))
    }

    /// Copies two cursor rows from each old shard to the new shards that take its keys: the row with the id floor of
    /// the next window, and the newest row.
    ///
    /// A window is the events between two snapshots, and its id floor is the id above which the relay pages through it.
    /// The floor comes from the last cursor row whose own transaction (`xid`) began before the newest row's snapshot.
    async fn split(&self, tx: &Transaction<'_>) -> Result<(), SourceError> {
        const COPIED: &str = "epoch, since, until, last_id, max_id, id_floor, xid, events, relay,
                              database, generation, sent_at, at";
        let schema = self.schema;

        // `n` is the new shard, and `$2` the old number of shards. `shards = $2` excludes the new rows.
        let newest = format!(
            "SELECT *
             FROM {schema}.cursor
             WHERE stream = $1 AND shard = n % $2::smallint AND shards = $2
             ORDER BY seq DESC
             LIMIT 1"
        );
        let floor = format!(
            "SELECT f.*
             FROM ({newest}) c
             CROSS JOIN LATERAL (
               SELECT *
               FROM {schema}.cursor
               WHERE stream = $1
                 AND shard = n % $2::smallint
                 AND generation = c.generation
                 AND xid < pg_snapshot_xmax(c.since)
               ORDER BY xid DESC
               LIMIT 1
             ) f"
        );

        for old_row in [floor, newest] {
            // A copied row is valid only in the cluster that it names, and the old row may be from before `pg_upgrade`.
            let copy_row = format!(
                "INSERT INTO {schema}.cursor (stream, shard, shards, system_id, {COPIED})
                 SELECT $1, n, $3, $4::bigint, {COPIED}
                 FROM generate_series(0, $3::smallint - 1) n
                 CROSS JOIN LATERAL ({old_row}) c"
            );
            let copied =
                tx.execute(&copy_row, &[&self.stream, &self.before, &self.shards, &self.identity.system_id]).await;
            copied.map_err(|e| failed("split the shards", e))?;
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
        let Reshard { schema, stream, shards, .. } = *self;
        let pending = self.pending_events(tx).await?;
        if i64::try_from(pending.len()).unwrap_or(i64::MAX) > PENDING_MAX {
            return Ok(false);
        }
        hold_pending(tx, schema, stream, &pending, "reshard").await?;

        let Identity { system_id, database, generation } = self.identity;
        let insert_cursors = format!(
            "INSERT INTO {schema}.cursor (
               stream, shard, shards, epoch, since, max_id, id_floor, events, relay, system_id, database, generation)
             SELECT $1, n, $2, 0, $3::text::pg_snapshot, coalesce((SELECT max(id) FROM {schema}.outbox), 0),
               $4, 0, 'reshard', $5, $6, $7
             FROM generate_series(0, $2::smallint - 1) n"
        );
        tx.execute(
            &insert_cursors,
            &[&stream, &shards, &snapshot, &sequence_value, &system_id, &database, &generation],
        )
        .await
        .map_err(|e| failed("write the shards' progress", e))?;
        Ok(true)
    }

    /// The events that this transaction sees and the stream's cursors have not passed, up to one beyond `PENDING_MAX`.
    /// A shard without a cursor gets the snapshot `3:3:`, which sees no transaction.
    ///
    /// A cursor has passed the transactions that its snapshot `since` sees, and those that `until` sees up to the id
    /// `last_id`. `bin >= 6 * generation` keeps to the six partitions in use since the last `postbox rebase`, because
    /// transaction ids in the other partitions cannot be compared.
    async fn pending_events(&self, tx: &Transaction<'_>) -> Result<Vec<PendingEvent>, SourceError> {
        let schema = self.schema;
        let generation = self.identity.generation;
        let find_pending = format!(
            "SELECT o.id, o.aggregate_type, o.aggregate_id
             FROM {schema}.lease l
             LEFT JOIN LATERAL (
               SELECT *
               FROM {schema}.cursor
               WHERE stream = l.stream AND shard = l.shard
               ORDER BY seq DESC
               LIMIT 1
             ) c ON true
             CROSS JOIN LATERAL (
               SELECT *
               FROM {schema}.outbox o
               WHERE o.bin >= 6 * {generation}
                 AND o.txid >= pg_snapshot_xmin(coalesce(c.since, '3:3:'))
                 AND {schema}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard
                 AND NOT pg_visible_in_snapshot(o.txid, coalesce(c.since, '3:3:'))
                 AND (c.until IS NULL OR o.id > c.last_id OR NOT pg_visible_in_snapshot(o.txid, c.until))
               ORDER BY o.txid, o.id
               LIMIT {PENDING_MAX} + 1
             ) o
             WHERE l.stream = $1
             LIMIT {PENDING_MAX} + 1"
        );

        let rows = tx.query(&find_pending, &[&self.stream]).await.map_err(|e| failed("read the pending events", e))?;
        Ok(rows.iter().map(PendingEvent::from_row).collect())
    }

    /// Moves the held events to their new shards. Done and discarded rows keep their shard: nothing reads it, and a
    /// large replay leaves millions of them.
    async fn reassign_held(&self, tx: &Transaction<'_>) -> Result<(), SourceError> {
        let schema = self.schema;
        let reassign = format!(
            "UPDATE {schema}.held
             SET shard = {schema}.slot(aggregate_type, aggregate_id) % $2::smallint
             WHERE stream = $1
               AND shard <> {schema}.slot(aggregate_type, aggregate_id) % $2::smallint
               AND state NOT IN ('done', 'discarded')"
        );

        let reassigned = tx.execute(&reassign, &[&self.stream, &self.shards]).await;
        reassigned.map(drop).map_err(|e| failed("assign held events to shards", e))
    }

    /// Writes one open lease per new shard. The new epoch exceeds all earlier ones, which fences any relay that was
    /// left running. `former` lists the stream's earlier numbers of shards.
    ///
    /// The other copied columns describe the whole stream: `acts` is its newest admin operation, `named` says that it
    /// has a configured sink, and `archives` that its relay archives expired events.
    async fn write_leases(&self, tx: &Transaction<'_>) -> Result<(), SourceError> {
        let schema = self.schema;
        let replace_leases = format!(
            "WITH old AS MATERIALIZED (
               SELECT max(epoch) AS epoch, max(acts) AS acts, bool_or(named) AS named, bool_or(archives) AS archives,
                 (SELECT array_remove(former, $3) || $3::smallint
                  FROM {schema}.lease
                  WHERE stream = $1 AND shard = 0) AS former
               FROM {schema}.lease
               WHERE stream = $1
             ), gone AS (
               DELETE FROM {schema}.lease WHERE stream = $1 AND shard >= $2
             )
             INSERT INTO {schema}.lease (stream, shard, shards, epoch, former, acts, named, archives)
             SELECT $1, n, $2, old.epoch + 1, old.former, old.acts, old.named, old.archives
             FROM old, generate_series(0, $2::smallint - 1) n
             ON CONFLICT (stream, shard) DO UPDATE
             SET shards = excluded.shards, epoch = excluded.epoch, former = excluded.former,
               owner = NULL, until = NULL, closed = NULL"
        );

        let written = tx.execute(&replace_leases, &[&self.stream, &self.shards, &self.before]).await;
        written.map(drop).map_err(|e| failed("write the leases", e))
    }
}
