//! `postbox rebase`: resumes an outbox whose cursor cannot be trusted after a restore from a dump, a logical copy, a
//! cluster upgrade or a point-in-time recovery. Each of these invalidates the stored transaction ids. Pending events
//! are therefore rewritten with a transaction id of this server, into a new ring of partitions (the next generation).
//! Published events stay where they are and expire one retention period later.
//!
//! The command waits for the table lock a few seconds at a time, so that new writers do not queue for long behind an
//! open transaction. Once it has the lock, all writers wait until the pending events are rewritten.

use super::pool::Pool;
use super::reshard::{PendingEvent, hold_pending};
use crate::db::postgres::{migrate, partitions};
use crate::outbox::postgres::state::identity::{self, Identity, Verdict, current_identity};
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, failed, refused, with_timeout};
use postbox_postgres::internal::session::Session;
use std::time::{Duration, Instant};
use tokio_postgres::Transaction;
use tokio_postgres::error::SqlState;

/// How long to keep trying for the table lock while a writer's transaction is open.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(60);

/// See [`crate::AnyAdmin::rebase`].
pub async fn rebase(url: &str, schema: &str, retention: Duration) -> Result<Option<u64>, SourceError> {
    let mut session = Pool::new(url, schema).dedicated().await?;
    let before = partitions::generation_sql(schema);
    let before: i16 =
        with_timeout(STATEMENT_TIMEOUT, "read the generation", session.query_one(&before, &[])).await?.get(0);
    if let Verdict::Trusted(_) = identity::inspect(&session, schema).await? {
        return Ok(None);
    }
    require_no_subscription(&session, schema).await?;
    let (identity, _) = current_identity(&session).await?;
    let begun = Instant::now();
    let tx = loop {
        let tx = with_timeout(STATEMENT_TIMEOUT, "begin a transaction", session.client.transaction()).await?;
        if try_lock_outbox(&tx, schema, begun.elapsed() < LOCK_WAIT_MAX).await? {
            break tx;
        }
        with_timeout(STATEMENT_TIMEOUT, "roll back", tx.rollback()).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let old = Identity { generation: query(&tx, &partitions::generation_sql(schema)).await?, ..identity };
    if old.generation != before {
        return Ok(None); // a concurrent rebase has finished
    }
    let moved = Rebase { tx: &tx, schema, name: quote(schema), old }.apply(retention).await?;
    failpoint::pass(Failpoint::Rebasing)?;
    with_timeout(STATEMENT_TIMEOUT, "commit", tx.commit()).await?;
    Ok(Some(moved))
}

/// Fails if logical replication still feeds the outbox. Events that arrive after the rebase would land in the old
/// generation, which counts as published, so they would never be sent.
async fn require_no_subscription(session: &Session, schema: &str) -> Result<(), SourceError> {
    let outbox = format!("{}.outbox", quote(schema));
    let sql = "SELECT s.subname::text FROM pg_subscription s JOIN pg_subscription_rel r ON r.srsubid = s.oid \
               WHERE r.srrelid = $1::text::regclass OR r.srrelid IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = $1::text::regclass) LIMIT 1";
    let fed = with_timeout(STATEMENT_TIMEOUT, "check for subscriptions", session.query_opt(sql, &[&outbox])).await?;
    let Some(name) = fed.map(|row| row.get::<_, String>(0)) else { return Ok(()) };
    Err(refused(format!(
        "subscription {name} still replicates events into schema {schema}, and events that arrive after a rebase would never be sent; \
         hint: stop writing to the original database, wait for replication to catch up, run `DROP SUBSCRIPTION {}`, then run `postbox rebase` again",
        quote(&name)
    )))
}

/// Blocks writers until the transaction ends. Returns false if the lock timed out and `may_retry` is set. The timeout
/// exceeds the default `deadlock_timeout`, after which PostgreSQL cancels a conflicting autovacuum.
async fn try_lock_outbox(tx: &Transaction<'_>, schema: &str, may_retry: bool) -> Result<bool, SourceError> {
    let lock = format!(
        "SET LOCAL lock_timeout = '3s'; SET LOCAL statement_timeout = 0; SET LOCAL enable_bitmapscan = on; LOCK TABLE {}.outbox IN SHARE ROW EXCLUSIVE MODE",
        quote(schema)
    );
    match tx.batch_execute(&lock).await {
        Ok(()) => Ok(true),
        Err(e) if may_retry && e.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => Ok(false),
        Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Err(refused(format!(
            "permission denied: `postbox rebase` alters tables; hint: run it as the owner of schema {schema}, by naming that role in source.url (POSTBOX__SOURCE__URL)"
        ))),
        Err(e) => Err(failed("lock the outbox against writers", e)),
    }
}

async fn query<T: for<'a> tokio_postgres::types::FromSql<'a>>(
    tx: &Transaction<'_>,
    sql: &str,
) -> Result<T, SourceError> {
    Ok(tx.query_one(sql, &[]).await.map_err(|e| failed("read the stream positions", e))?.get(0))
}

struct Rebase<'a> {
    tx: &'a Transaction<'a>,
    schema: &'a str,
    name: String,
    /// This server's identity, with the generation of partitions that the rebase ends.
    old: Identity,
}

impl Rebase<'_> {
    async fn run(&self, doing: &str, sql: &str) -> Result<u64, SourceError> {
        self.tx.execute(sql, &[]).await.map_err(|e| failed(doing, e))
    }

    async fn apply(&self, retention: Duration) -> Result<u64, SourceError> {
        let name = &self.name;
        // Take the snapshot before the first write, because it must not see this transaction's changes.
        let seen: String = query(self.tx, "SELECT pg_current_snapshot()::text").await?;
        self.advance_sequences().await?;
        self.write_missing_cursors().await?;
        let bounds = self.pending_bounds().await?;
        // Fences any relay that was left running.
        let leases = format!("UPDATE {name}.lease SET epoch = epoch + 1, owner = NULL, until = NULL, error = NULL");
        self.run("revoke the leases", &leases).await?;
        self.create_partitions(retention).await?;
        let by_stream = self.partly_published(&bounds).await?;
        let moved = self.rewrite_pending(&bounds).await?;
        for (stream, events) in &by_stream {
            hold_pending(self.tx, name, stream, events, "rebase").await?;
        }
        let held = format!(
            "UPDATE {name}.held h SET shard = {name}.slot(h.aggregate_type, h.aggregate_id) % l.shards FROM {name}.lease l \
             WHERE l.stream = h.stream AND l.shard = 0 AND h.relay = 'rebase'"
        );
        self.run("assign held events to shards", &held).await?;
        self.write_cursors(&seen).await?;
        Ok(moved + by_stream.iter().map(|(_, events)| events.len() as u64).sum::<u64>())
    }

    /// Moves the sequences past the ids in use. A logical copy transfers rows, but not sequence values.
    async fn advance_sequences(&self) -> Result<(), SourceError> {
        for (sequence, table, column) in [
            ("outbox_id_seq", "outbox", "id"),
            ("outbox_id_seq", "cursor", "max_id"),
            ("cursor_seq_seq", "cursor", "seq"),
            ("act_id_seq", "act", "id"),
        ] {
            let sql = format!(
                "SELECT setval('{1}.{sequence}'::regclass, greatest((SELECT max({column}) FROM {0}.{table}), (SELECT last_value FROM {0}.{sequence})))",
                self.name,
                self.name.replace('\'', "''")
            );
            self.run("set the sequences", &sql).await?;
        }
        Ok(())
    }

    /// Gives an empty cursor to each shard that has none yet although other shards of its stream do.
    async fn write_missing_cursors(&self) -> Result<(), SourceError> {
        let Identity { system_id, database, generation } = self.old;
        let sql = format!(
            "INSERT INTO {0}.cursor (stream, shard, shards, epoch, since, events, relay, system_id, database, generation) \
             SELECT l.stream, l.shard, l.shards, l.epoch, '1:1:', 0, 'rebase', $1, $2, $3 FROM {0}.lease l \
             WHERE NOT EXISTS (SELECT 1 FROM {0}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard) \
             AND EXISTS (SELECT 1 FROM {0}.cursor c WHERE c.stream = l.stream)",
            self.name
        );
        let written = self.tx.execute(&sql, &[&system_id, &database, &generation]).await;
        written.map_err(|e| failed("write the initial cursors", e)).map(drop)
    }

    /// Creates the next generation's ring of partitions and directs new events to it.
    async fn create_partitions(&self, retention: Duration) -> Result<(), SourceError> {
        let (name, first) = (&self.name, 6 * (i32::from(self.old.generation) + 1));
        let bins: String = (first..first + 6)
            .map(|bin| {
                format!(
                    "CREATE TABLE {name}.outbox_{bin} (LIKE {name}.outbox INCLUDING ALL EXCLUDING IDENTITY); \
                     ALTER TABLE {name}.outbox ATTACH PARTITION {name}.outbox_{bin} FOR VALUES IN ({bin}); "
                )
            })
            .collect();
        // The new partitions get the owner and the grants of the existing ones, so that relays can truncate them.
        let grants = format!(
            "DO $postbox$ DECLARE r record; BEGIN \
             FOR bin IN {first}..{last} LOOP EXECUTE format('ALTER TABLE {1}.outbox_%s OWNER TO %s', bin, \
             (SELECT relowner::regrole FROM pg_class WHERE oid = '{0}.outbox'::regclass)); END LOOP; \
             FOR r IN SELECT DISTINCT a.grantee::regrole::text AS role, a.privilege_type AS what \
             FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = '{0}.outbox_0'::regclass AND a.grantee <> 0 AND a.grantee <> c.relowner LOOP \
             FOR bin IN {first}..{last} LOOP EXECUTE format('GRANT %s ON {1}.outbox_%s TO %s', r.what, bin, r.role); END LOOP; END LOOP; END $postbox$;",
            name.replace('\'', "''"),
            name.replace('\'', "''").replace('%', "%%"),
            last = first + 5
        );
        let mut sql = bins + &grants + &partitions::set_retention_sql(self.schema, retention);
        if migrate::version(self.tx.client(), self.schema).await? >= 2 {
            sql += &format!("SELECT {name}.install_guard()");
        }
        self.tx.batch_execute(&sql).await.map_err(|e| failed("create the new partitions", e))
    }

    /// Lower bounds for the events that some stream may not have passed.
    async fn pending_bounds(&self) -> Result<PendingBounds, SourceError> {
        let sql = format!(
            "SELECT coalesce((SELECT pg_snapshot_xmin(c.since)::text FROM {0}.lease l CROSS JOIN LATERAL (SELECT since FROM {0}.cursor c \
             WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c ORDER BY pg_snapshot_xmin(c.since) LIMIT 1), '0'), \
             coalesce((SELECT min(c.max_id) FROM {0}.lease l CROSS JOIN LATERAL (SELECT max_id FROM {0}.cursor c \
             WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c), 0)",
            self.name
        );
        let row = self.tx.query_one(&sql, &[]).await.map_err(|e| failed("read the stream positions", e))?;
        Ok(PendingBounds { xmin: row.get(0), max_id: row.get(1) })
    }

    /// SQL condition: the event `o` was written on this server after a logical copy, with an id from the stale
    /// sequence. Such an event is newer than the cursor that had already passed its id, or newer than the first event
    /// of that kind.
    fn written_after_copy_sql(&self) -> String {
        let newest = |what| format!("(SELECT {what} FROM {}.cursor ORDER BY max_id DESC, seq DESC LIMIT 1)", self.name);
        let (max_id, at) = (newest("max_id"), newest("at"));
        let young = |o: &str| format!("{o}.created_at > {at} AND {o}.created_at <= statement_timestamp()");
        let first =
            format!("SELECT min(f.created_at) FROM {}.outbox f WHERE f.id <= {max_id} AND {}", self.name, young("f"));
        format!("{} AND (o.id <= {max_id} OR o.created_at >= ({first}))", young("o"))
    }

    /// SQL `FROM` clause: each possibly pending event `o` of this generation, joined to the lease `l` and the cursor
    /// `c` of its shard in every stream, if there are any.
    fn candidates_sql(&self, bounds: &PendingBounds) -> String {
        let PendingBounds { xmin, max_id } = bounds;
        let bins = format!("bin >= 6 * {0} AND bin < 6 * {0} + 6", self.old.generation);
        format!(
            "(SELECT id, bin FROM {0}.outbox WHERE txid >= '{xmin}' AND {bins} UNION SELECT id, bin FROM {0}.outbox WHERE id > {max_id} AND {bins} \
             UNION SELECT id, bin FROM {0}.outbox o WHERE {after_copy} AND {bins}) n JOIN {0}.outbox o ON o.id = n.id AND o.bin = n.bin \
             LEFT JOIN ({0}.lease l CROSS JOIN LATERAL (SELECT * FROM {0}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c) \
             ON {0}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard",
            self.name,
            after_copy = self.written_after_copy_sql()
        )
    }

    /// SQL condition: the cursor `c` has passed the event `o`.
    ///
    /// The cursor's snapshot can appear to include events written on this server, so their time and id are checked too.
    /// A `created_at` in the future, which a writer can set, proves nothing. A held row proves that the stream read the
    /// event.
    fn passed_sql(&self) -> String {
        format!(
            "((o.created_at <= c.at OR o.created_at > statement_timestamp() \
             OR EXISTS (SELECT FROM {}.held h WHERE h.stream = l.stream AND h.id = o.id AND h.event_id = o.event_id)) \
             AND (o.id <= c.max_id AND pg_visible_in_snapshot(o.txid, c.since) OR o.id <= c.last_id AND pg_visible_in_snapshot(o.txid, c.until))) IS TRUE",
            self.name
        )
    }

    /// For each stream, the events that it has not passed although another stream has. They become held events.
    async fn partly_published(&self, bounds: &PendingBounds) -> Result<Vec<(String, Vec<PendingEvent>)>, SourceError> {
        let (candidates, passed) = (self.candidates_sql(bounds), self.passed_sql());
        let sql = format!(
            "SELECT stream, id, aggregate_type, aggregate_id FROM (SELECT l.stream, o.id, o.aggregate_type, o.aggregate_id, {passed} AS passed, \
             bool_or({passed}) OVER (PARTITION BY o.id, o.bin) AS by_any FROM {candidates}) p WHERE by_any AND NOT passed ORDER BY stream, id"
        );
        let rows = self
            .tx
            .query(&sql, &[])
            .await
            .map_err(|e| failed("find events that only some streams have published", e))?;
        let mut by_stream: Vec<(String, Vec<PendingEvent>)> = Vec::new();
        for row in &rows {
            let (stream, missed) = (row.get::<_, String>(0), PendingEvent::from_row(row, 1));
            match by_stream.last_mut().filter(|(last, _)| *last == stream) {
                Some((_, events)) => events.push(missed),
                None => by_stream.push((stream, vec![missed])),
            }
        }
        Ok(by_stream)
    }

    /// Rewrites the events that no stream has passed, with this transaction's id and into a new partition. They keep
    /// their ids, except that events written after a logical copy get new, higher ones. Returns the number of events.
    async fn rewrite_pending(&self, bounds: &PendingBounds) -> Result<u64, SourceError> {
        let literal = self.name.replace('\'', "''");
        let columns: String = query(
            self.tx,
            &format!(
                "SELECT coalesce(string_agg(', ' || quote_ident(attname), '' ORDER BY attnum), '') FROM pg_attribute WHERE attrelid = '{literal}.outbox'::regclass \
                 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' AND attname NOT IN ('id', 'txid', 'bin')",
            ),
        )
        .await?;
        let (name, candidates, after_copy, passed) =
            (&self.name, self.candidates_sql(bounds), self.written_after_copy_sql(), self.passed_sql());
        let sql = format!(
            "WITH waiting AS MATERIALIZED (SELECT o.id, o.bin, ({after_copy}) IS TRUE AS anew FROM {candidates} GROUP BY 1, 2, 3 HAVING NOT bool_or({passed})), \
             forgotten AS (DELETE FROM {name}.held WHERE id IN (SELECT id FROM waiting WHERE NOT anew)), \
             gone AS (DELETE FROM {name}.outbox o USING waiting w WHERE o.id = w.id AND o.bin = w.bin RETURNING o.*, w.anew AS postbox_anew) \
             INSERT INTO {name}.outbox (id{columns}) OVERRIDING SYSTEM VALUE \
             SELECT CASE WHEN postbox_anew THEN nextval('{literal}.outbox_id_seq') ELSE id END{columns} \
             FROM (SELECT * FROM gone ORDER BY postbox_anew, id) g"
        );
        self.run("rewrite the pending events", &sql).await
    }

    /// Writes a cursor at the snapshot `seen` for each shard.
    async fn write_cursors(&self, seen: &str) -> Result<(), SourceError> {
        let Identity { system_id, database, generation } = self.old;
        let sql = format!(
            "INSERT INTO {0}.cursor (stream, shard, shards, epoch, since, max_id, id_floor, events, relay, system_id, database, generation) \
             SELECT l.stream, l.shard, l.shards, l.epoch, $1::text::pg_snapshot, c.max_id, 0, 0, 'rebase', $2, $3, $4 FROM {0}.lease l \
             CROSS JOIN LATERAL (SELECT * FROM {0}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c",
            self.name
        );
        let generation = generation + 1;
        let written = self.tx.execute(&sql, &[&seen, &system_id, &database, &generation]).await;
        written.map_err(|e| failed("write the new cursors", e)).map(drop)
    }
}

/// See [`Rebase::pending_bounds`].
struct PendingBounds {
    /// A pending event has a transaction id of at least `xmin` if it was written before the cursors, and otherwise an
    /// id above `max_id`.
    xmin: String,
    max_id: i64,
}
