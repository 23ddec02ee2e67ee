//! Divides a stream's keys among another number of shards. Its relays hand over meanwhile, writers never notice: first nobody may
//! take a lease any more, then one transaction under one snapshot moves the progress of all shards over.
//!
//! Where the new number is a multiple of the old one, each new shard has the keys of one old shard and goes on where that one
//! stood, whatever the backlog. Otherwise all meet at that snapshot, and what some had not passed waits as held rows.

use super::pool::Pool;
use crate::postgres::connection::error::{STATEMENT_TIMEOUT, failed, refused, sqlstate, unavailable, with_timeout};
use crate::postgres::connection::session::Session;
use crate::postgres::connection::values::lossy_text;
use crate::postgres::schema::layout::sequence_value_sql;
use crate::postgres::state::identity::{Identity, verify_identity};
use postbox::schema::quote;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, key_of};
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::{IsolationLevel, Row, Transaction};

/// So long no relay takes a lease, should this end halfway; said again while it waits for them.
const CLOSED: &str = "interval '20 seconds'";
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A lease that ends later than one can is from before the server's clock went back.
const HELD: &str = "until > clock_timestamp() AND until <= clock_timestamp() + 2 * lasts";
/// Of the events that are to meet the others as held rows: more would be a backlog, which relays carry faster.
const MEET_MAX: i64 = 100_000;
/// Rows that one statement holds.
const HOLD_MAX: usize = 10_000;

/// See [`crate::AnyAdmin::reshard`]. `tell` hears what is waited for.
pub async fn reshard(
    url: &str,
    schema: &str,
    stream: &str,
    shards: u16,
    mut report: impl FnMut(&str),
) -> Result<u16, SourceError> {
    let shards = i16::try_from(shards).ok().filter(|n| (1..=256).contains(n));
    let shards = shards.ok_or_else(|| refused("a stream has 1 to 256 shards"))?;
    let mut session = Pool::new(url, schema).verified().await?;
    let identity = verify_identity(&session, schema).await?;
    let name = quote(schema);
    let sql = format!("SELECT max(shards), bool_or(closed > clock_timestamp()) FROM {name}.lease WHERE stream = $1");
    let row = with_timeout(STATEMENT_TIMEOUT, "read the stream's shards", session.query_one(&sql, &[&stream])).await?;
    let Some(before) = row.get::<_, Option<i16>>(0) else {
        return Err(refused(format!("there is no stream {stream}; postbox status lists those there are")));
    };
    if row.get::<_, Option<bool>>(1) == Some(true) {
        return Err(refused(format!("stream {stream} is being divided by somebody else; look again in half a minute")));
    }
    if before == shards {
        return Ok(before.unsigned_abs());
    }
    let moved = loop {
        close(&session, &name, stream, &mut report).await?;
        // A settle may still be on its way, of a relay whose lease has ended: from here on it changes nothing.
        let fence = format!("UPDATE {name}.lease SET epoch = epoch + 1 WHERE stream = $1");
        with_timeout(STATEMENT_TIMEOUT, "fence the relays off", session.execute(&fence, &[&stream])).await?;
        let one = Reshard { name: &name, stream, before, shards, identity };
        match one.divide(&mut session).await {
            Ok(Divided::Done) => break Ok(before.unsigned_abs()),
            Ok(Divided::TooFar) => {
                break Err(refused(format!(
                    "more than {MEET_MAX} events of stream {stream} are still to be published, and {before} shards cannot become {shards} before. \
                     Wait until postbox status shows fewer, or choose a multiple of {before}: that needs no waiting"
                )));
            }
            Ok(Divided::Again) => report("a relay was quicker; once more"),
            Err(error) if interfered(&error) => report("a relay was quicker; once more"),
            Err(error) => break Err(error),
        }
    };
    if moved.is_err() {
        let sql = format!("UPDATE {name}.lease SET closed = NULL WHERE stream = $1");
        if with_timeout(STATEMENT_TIMEOUT, "let the relays go on", session.execute(&sql, &[&stream])).await.is_err() {
            report("the relays go on in 20 seconds");
        }
    }
    moved
}

fn interfered(error: &SourceError) -> bool {
    sqlstate(error) == Some(&SqlState::T_R_SERIALIZATION_FAILURE)
}

/// Nobody may take a lease any more; waits until the last one is handed over or has ended.
async fn close(session: &Session, name: &str, stream: &str, report: &mut impl FnMut(&str)) -> Result<(), SourceError> {
    let close = format!(
        "UPDATE {name}.lease SET closed = clock_timestamp() + {CLOSED} WHERE stream = $1 AND (closed IS NULL OR closed < clock_timestamp() + {CLOSED} / 2)"
    );
    // After that, so that it sees a lease taken in the same moment.
    let held = format!("SELECT min(owner), count(*) FROM {name}.lease WHERE stream = $1 AND {HELD}");
    let mut told = String::new();
    loop {
        with_timeout(STATEMENT_TIMEOUT, "close the stream", session.execute(&close, &[&stream])).await?;
        let row = with_timeout(STATEMENT_TIMEOUT, "look who serves it", session.query_one(&held, &[&stream])).await?;
        let (Some(owner), n) = (row.get::<_, Option<String>>(0), row.get::<_, i64>(1)) else { return Ok(()) };
        let waits = format!("waiting for relay {owner} and its like to hand over {n} shards");
        if waits != told {
            report(&waits);
            told = waits;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

enum Divided {
    Done,
    /// Too many events would have to be held.
    TooFar,
    /// A relay took a lease at the last moment.
    Again,
}

/// One division of one stream.
struct Reshard<'a> {
    name: &'a str,
    stream: &'a str,
    before: i16,
    shards: i16,
    identity: Identity,
}

impl Reshard<'_> {
    async fn divide(&self, session: &mut Session) -> Result<Divided, SourceError> {
        let doing = "divide the stream";
        let begin = session.client.build_transaction().isolation_level(IsolationLevel::RepeatableRead).start();
        let tx = with_timeout(STATEMENT_TIMEOUT, doing, begin).await?;
        // The first statement takes the snapshot, and reads the sequence before this transaction has an id.
        let sql = format!("SELECT pg_current_snapshot()::text, {}", sequence_value_sql(self.name));
        let row = tx.query_one(&sql, &[]).await.map_err(|e| failed(doing, e))?;
        let (snapshot, sequence_value): (String, i64) = (row.get(0), row.get(1));
        let patient = tx.batch_execute("SET LOCAL statement_timeout = 0"); // millions may be held
        with_timeout(STATEMENT_TIMEOUT, doing, patient).await?;
        if !self.lock(&tx).await? {
            return Ok(Divided::Again);
        }
        if self.shards % self.before == 0 {
            self.split(&tx).await?;
        } else if !self.meet(&tx, &snapshot, sequence_value).await? {
            return Ok(Divided::TooFar); // what was begun here is rolled back
        }
        self.leases(&tx).await?;
        failpoint::pass(Failpoint::Resharding)?;
        with_timeout(STATEMENT_TIMEOUT, doing, tx.commit()).await?;
        Ok(Divided::Done)
    }

    /// False: a relay has a lease. Fails with a serialization error if one took it since the snapshot.
    async fn lock(&self, tx: &Transaction<'_>) -> Result<bool, SourceError> {
        let sql = format!("SELECT {HELD}, shards FROM {}.lease WHERE stream = $1 FOR UPDATE", self.name);
        let rows = tx.query(&sql, &[&self.stream]).await.map_err(|e| failed("lock the stream's leases", e))?;
        let free = |row: &Row| row.get::<_, Option<bool>>(0) != Some(true) && row.get::<_, i16>(1) == self.before;
        if rows.len() != usize::from(self.before.unsigned_abs()) {
            return Err(unavailable("somebody else divided the stream meanwhile: look at postbox status"));
        }
        Ok(rows.iter().all(free))
    }

    /// Each new shard goes on where the one stood that had its keys: its newest row, and the one that says from which id on the
    /// next window is to be read.
    async fn split(&self, tx: &Transaction<'_>) -> Result<(), SourceError> {
        const COPIED: &str = "epoch, since, until, last_id, max_id, id_floor, xid, events, relay, system_id, database, generation, sent_at, at";
        let newest = "SELECT * FROM {0}.cursor WHERE stream = $1 AND shard = n % $2::smallint AND shards = $2 ORDER BY seq DESC LIMIT 1"; // not what is written here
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

    /// All shards stand at the snapshot; what some had not passed is held. False: that is too much.
    async fn meet(&self, tx: &Transaction<'_>, snapshot: &str, sequence_value: i64) -> Result<bool, SourceError> {
        let missed = self.missed(tx).await?;
        if i64::try_from(missed.len()).unwrap_or(i64::MAX) > MEET_MAX {
            return Ok(false);
        }
        hold_pending(tx, self.name, self.stream, &missed, "reshard").await?;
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

    /// What this transaction sees and the stream's shards have not passed.
    async fn missed(&self, tx: &Transaction<'_>) -> Result<Vec<PendingEvent>, SourceError> {
        let generation = self.identity.generation;
        let sql = format!(
            "SELECT o.id, o.aggregate_type, o.aggregate_id FROM {0}.lease l LEFT JOIN LATERAL ( \
             SELECT * FROM {0}.cursor WHERE stream = l.stream AND shard = l.shard ORDER BY seq DESC LIMIT 1) c ON true \
             CROSS JOIN LATERAL (SELECT * FROM {0}.outbox o WHERE o.bin >= 6 * {generation} AND o.txid >= pg_snapshot_xmin(coalesce(c.since, '3:3:')) \
             AND {0}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard AND NOT pg_visible_in_snapshot(o.txid, coalesce(c.since, '3:3:')) \
             AND (c.until IS NULL OR o.id > c.last_id OR NOT pg_visible_in_snapshot(o.txid, c.until)) ORDER BY o.txid, o.id LIMIT {MEET_MAX} + 1) o \
             WHERE l.stream = $1 LIMIT {MEET_MAX} + 1",
            self.name
        );
        let rows = tx.query(&sql, &[&self.stream]).await.map_err(|e| failed("read what is not published", e))?;
        Ok(rows.iter().map(|row| PendingEvent::of(row, 0)).collect())
    }

    /// The new leases, and the held events that are theirs. Their epochs are above all that there were, so that a relay that was forgotten
    /// settles nothing. Of what is done or given up nobody asks the shard, and a large replay leaves millions.
    async fn leases(&self, tx: &Transaction<'_>) -> Result<(), SourceError> {
        let held = format!(
            "UPDATE {0}.held SET shard = {0}.slot(aggregate_type, aggregate_id) % $2::smallint \
             WHERE stream = $1 AND shard <> {0}.slot(aggregate_type, aggregate_id) % $2::smallint AND state NOT IN ('done', 'discarded')",
            self.name
        );
        tx.execute(&held, &[&self.stream, &self.shards]).await.map_err(|e| failed("divide the held events", e))?;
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
    /// From the columns id, aggregate_type and aggregate_id, the first of which is the n-th.
    pub(crate) fn of(row: &Row, n: usize) -> PendingEvent {
        PendingEvent { id: row.get(n), aggregate_type: lossy_text(row, n + 1), aggregate_id: lossy_text(row, n + 2) }
    }
}

/// Puts events into held that a stream's cursor is about to pass unpublished: they go before all newer ones of their keys. Their
/// shard is for the caller to set.
pub(crate) async fn hold_pending(
    tx: &Transaction<'_>,
    name: &str,
    stream: &str,
    missed: &[PendingEvent],
    relay: &str,
) -> Result<(), SourceError> {
    let sql = format!(
        "INSERT INTO {name}.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state, due_at, relay) \
         SELECT $1, o.id, 0, u.key, o.aggregate_type, o.aggregate_id, o.event_id, o.event_type, o.created_at, \
         CASE WHEN o.available_at > now() THEN 'delayed' ELSE 'waiting' END, CASE WHEN o.available_at > now() THEN o.available_at END, $4 \
         FROM unnest($2::bigint[], $3::bigint[]) u (id, key) JOIN {name}.outbox o ON o.id = u.id"
    );
    for piece in missed.chunks(HOLD_MAX) {
        let keys: Vec<i64> = piece.iter().map(|m| key_of(&m.aggregate_type, &m.aggregate_id).cast_signed()).collect();
        let ids: Vec<i64> = piece.iter().map(|m| m.id).collect();
        let held = tx.execute(&sql, &[&stream, &ids, &keys, &relay]).await;
        held.map_err(|e| failed("hold what is not published", e))?;
    }
    Ok(())
}
