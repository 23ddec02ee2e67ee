//! Has the outbox go on where its cursor may not be trusted: a restored dump, a logical copy, an upgraded cluster, a server put
//! back in time. Transaction ids mean nothing across these, so events get those of this server, in a ring of bins of their own
//! (the next generation); what was published before stays as it is, and goes a retention later.
//!
//! Writers that are at work are waited for, a few seconds at a time, so that the next ones never queue behind a long transaction. Then all
//! wait for as long as it takes to write anew what is pending.

use super::pool::Pool;
use super::reshard::{PendingEvent, hold_pending};
use crate::postgres::connection::error::{STATEMENT_TIMEOUT, failed, refused, with_timeout};
use crate::postgres::connection::session::Session;
use crate::postgres::schema::{migrate, partitions};
use crate::postgres::state::identity::{self, Identity, Verdict, current_identity};
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_engine::failpoint::{self, Failpoint};
use std::time::{Duration, Instant};
use tokio_postgres::Transaction;
use tokio_postgres::error::SqlState;

/// For so long one open transaction may keep it from its work.
const WRITERS: Duration = Duration::from_secs(60);

/// See [`crate::AnyAdmin::rebase`].
pub async fn rebase(url: &str, schema: &str, keep: Duration) -> Result<Option<u64>, SourceError> {
    let mut session = Pool::new(url, schema).verified().await?;
    let before = partitions::generation_sql(schema);
    let before: i16 =
        with_timeout(STATEMENT_TIMEOUT, "read the generation", session.query_one(&before, &[])).await?.get(0);
    if let Verdict::Trusted(_) = identity::inspect(&session, schema).await? {
        return Ok(None);
    }
    require_alone(&session, schema).await?;
    let (identity, _) = current_identity(&session).await?;
    let begun = Instant::now();
    let tx = loop {
        let tx = with_timeout(STATEMENT_TIMEOUT, "begin", session.client.transaction()).await?;
        if locked(&tx, schema, begun.elapsed() < WRITERS).await? {
            break tx;
        }
        with_timeout(STATEMENT_TIMEOUT, "let writers go on", tx.rollback()).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let old = Identity { generation: query(&tx, &partitions::generation_sql(schema)).await?, ..identity };
    if old.generation != before {
        return Ok(None); // somebody else did it meanwhile
    }
    let moved = Outbox { tx: &tx, schema, name: quote(schema), old }.go_on(keep).await?;
    failpoint::pass(Failpoint::Rebasing)?;
    with_timeout(STATEMENT_TIMEOUT, "commit", tx.commit()).await?;
    Ok(Some(moved))
}

/// What logical replication brings later has transaction ids of the original, among events that count as told apart: it would
/// never be sent.
async fn require_alone(session: &Session, schema: &str) -> Result<(), SourceError> {
    let outbox = format!("{}.outbox", quote(schema));
    let sql = "SELECT s.subname::text FROM pg_subscription s JOIN pg_subscription_rel r ON r.srsubid = s.oid \
               WHERE r.srrelid = $1::text::regclass OR r.srrelid IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = $1::text::regclass) LIMIT 1";
    let fed = with_timeout(STATEMENT_TIMEOUT, "look for subscriptions", session.query_opt(sql, &[&outbox])).await?;
    let Some(name) = fed.map(|row| row.get::<_, String>(0)) else { return Ok(()) };
    Err(refused(format!(
        "subscription {name} still brings events into schema {schema}, and what it brings after this would never be sent. When nobody writes to \
         the original any more and all has arrived: DROP SUBSCRIPTION {}; then this again",
        quote(&name)
    )))
}

/// Waits for longer than `deadlock_timeout`, after which PostgreSQL has its own vacuum give way. Nobody else writes events until the transaction ends. False: somebody still does, and there is time to wait for that.
async fn locked(tx: &Transaction<'_>, schema: &str, patient: bool) -> Result<bool, SourceError> {
    let lock = format!(
        "SET LOCAL lock_timeout = '3s'; SET LOCAL statement_timeout = 0; SET LOCAL enable_bitmapscan = on; LOCK TABLE {}.outbox IN SHARE ROW EXCLUSIVE MODE",
        quote(schema)
    );
    match tx.batch_execute(&lock).await {
        Ok(()) => Ok(true),
        Err(e) if patient && e.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => Ok(false),
        Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Err(refused(format!(
            "it changes tables: run it as the owner of schema {schema}, with a source.url that names that role (POSTBOX__SOURCE__URL)"
        ))),
        Err(e) => Err(failed("wait until writers have ended", e)),
    }
}

async fn query<T: for<'a> tokio_postgres::types::FromSql<'a>>(
    tx: &Transaction<'_>,
    sql: &str,
) -> Result<T, SourceError> {
    Ok(tx.query_one(sql, &[]).await.map_err(|e| failed("read where the streams stand", e))?.get(0))
}

struct Outbox<'a> {
    tx: &'a Transaction<'a>,
    schema: &'a str,
    name: String,
    /// This server, and the generation of bins that ends here.
    old: Identity,
}

impl Outbox<'_> {
    async fn run(&self, doing: &str, sql: &str) -> Result<u64, SourceError> {
        self.tx.execute(sql, &[]).await.map_err(|e| failed(doing, e))
    }

    async fn go_on(&self, keep: Duration) -> Result<u64, SourceError> {
        let name = &self.name;
        // No statement before the snapshot writes: it must not see what this transaction does.
        let seen: String = query(self.tx, "SELECT pg_current_snapshot()::text").await?;
        self.sequences().await?;
        self.beginnings().await?;
        let near = self.near().await?;
        // A relay that was forgotten settles nothing.
        let leases = format!("UPDATE {name}.lease SET epoch = epoch + 1, owner = NULL, until = NULL, error = NULL");
        self.run("take the leases back", &leases).await?;
        self.bins(keep).await?;
        let lacks = self.lacks(&near).await?;
        let moved = self.write_anew(&near).await?;
        for (stream, events) in &lacks {
            hold_pending(self.tx, name, stream, events, "rebase").await?;
        }
        let held = format!(
            "UPDATE {name}.held h SET shard = {name}.slot(h.aggregate_type, h.aggregate_id) % l.shards FROM {name}.lease l \
             WHERE l.stream = h.stream AND l.shard = 0 AND h.relay = 'rebase'"
        );
        self.run("divide what is held", &held).await?;
        self.cursors(&seen).await?;
        Ok(moved + lacks.iter().map(|(_, events)| events.len() as u64).sum::<u64>())
    }

    /// A logical copy brings rows and leaves sequences behind.
    async fn sequences(&self) -> Result<(), SourceError> {
        for (sequence, table, column) in [
            ("outbox_id_seq", "outbox", "id"),
            ("outbox_id_seq", "cursor", "max_id"),
            ("cursor_seq_seq", "cursor", "seq"),
            ("act_id_seq", "act", "id"),
        ] {
            let sql = format!(
                "SELECT setval('{0}.{sequence}'::regclass, greatest((SELECT max({column}) FROM {0}.{table}), (SELECT last_value FROM {0}.{sequence})))",
                self.name.replace('\'', "''")
            );
            self.run("set the sequences", &sql).await?;
        }
        Ok(())
    }

    /// A shard that nobody has served yet, beside others of its stream, has passed nothing.
    async fn beginnings(&self) -> Result<(), SourceError> {
        let Identity { system_id, database, generation } = self.old;
        let sql = format!(
            "INSERT INTO {0}.cursor (stream, shard, shards, epoch, since, events, relay, system_id, database, generation) \
             SELECT l.stream, l.shard, l.shards, l.epoch, '1:1:', 0, 'rebase', $1, $2, $3 FROM {0}.lease l \
             WHERE NOT EXISTS (SELECT 1 FROM {0}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard) \
             AND EXISTS (SELECT 1 FROM {0}.cursor c WHERE c.stream = l.stream)",
            self.name
        );
        let written = self.tx.execute(&sql, &[&system_id, &database, &generation]).await;
        written.map_err(|e| failed("write where the streams begin", e)).map(drop)
    }

    /// The next generation's ring, which new events go to from now on.
    async fn bins(&self, keep: Duration) -> Result<(), SourceError> {
        let (name, first) = (&self.name, 6 * (i32::from(self.old.generation) + 1));
        let bins: String = (first..first + 6)
            .map(|bin| {
                format!(
                    "CREATE TABLE {name}.outbox_{bin} (LIKE {name}.outbox INCLUDING ALL EXCLUDING IDENTITY); \
                     ALTER TABLE {name}.outbox ATTACH PARTITION {name}.outbox_{bin} FOR VALUES IN ({bin}); "
                )
            })
            .collect();
        // Whoever empties the present bins may empty the new ones.
        let rights = format!(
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
        let mut sql = bins + &rights + &partitions::set_retention_sql(self.schema, keep);
        if migrate::version(self.tx.client(), self.schema).await? >= 2 {
            sql += &format!("SELECT {name}.install_guard()");
        }
        self.tx.batch_execute(&sql).await.map_err(|e| failed("make the next bins", e))
    }

    /// Where events may be that some stream has not passed.
    async fn near(&self) -> Result<Near, SourceError> {
        let sql = format!(
            "SELECT coalesce((SELECT pg_snapshot_xmin(c.since)::text FROM {0}.lease l CROSS JOIN LATERAL (SELECT since FROM {0}.cursor c \
             WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c ORDER BY pg_snapshot_xmin(c.since) LIMIT 1), '0'), \
             coalesce((SELECT min(c.max_id) FROM {0}.lease l CROSS JOIN LATERAL (SELECT max_id FROM {0}.cursor c \
             WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c), 0)",
            self.name
        );
        let row = self.tx.query_one(&sql, &[]).await.map_err(|e| failed("read where the streams stand", e))?;
        Ok(Near { xmin: row.get(0), max_id: row.get(1) })
    }

    /// Whether the event `o` was written here, after a logical copy, which brings rows and leaves sequences behind: it is younger
    /// than the cursor that had passed its id, or than the first such event.
    fn anew(&self) -> String {
        let newest = |what| format!("(SELECT {what} FROM {}.cursor ORDER BY max_id DESC, seq DESC LIMIT 1)", self.name);
        let (max_id, at) = (newest("max_id"), newest("at"));
        let young = |o: &str| format!("{o}.created_at > {at} AND {o}.created_at <= statement_timestamp()");
        let first =
            format!("SELECT min(f.created_at) FROM {}.outbox f WHERE f.id <= {max_id} AND {}", self.name, young("f"));
        format!("{} AND (o.id <= {max_id} OR o.created_at >= ({first}))", young("o"))
    }

    /// Each event of this generation that may be pending beside the cursors of the streams that it is for, if there are any.
    fn pairs(&self, near: &Near) -> String {
        let Near { xmin, max_id } = near;
        let bins = format!("bin >= 6 * {0} AND bin < 6 * {0} + 6", self.old.generation);
        format!(
            "(SELECT id, bin FROM {0}.outbox WHERE txid >= '{xmin}' AND {bins} UNION SELECT id, bin FROM {0}.outbox WHERE id > {max_id} AND {bins} \
             UNION SELECT id, bin FROM {0}.outbox o WHERE {anew} AND {bins}) n JOIN {0}.outbox o ON o.id = n.id AND o.bin = n.bin \
             LEFT JOIN ({0}.lease l CROSS JOIN LATERAL (SELECT * FROM {0}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c) \
             ON {0}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard",
            self.name,
            anew = self.anew()
        )
    }

    /// Whether the cursor `c` has passed the event `o`. Its age and id tell what the cursor's snapshot only seems to see here. A time
    /// to come, which a writer may give, tells nothing; that the stream has held the event tells it for certain.
    fn passed(&self) -> String {
        format!(
            "((o.created_at <= c.at OR o.created_at > statement_timestamp() \
             OR EXISTS (SELECT FROM {}.held h WHERE h.stream = l.stream AND h.id = o.id AND h.event_id = o.event_id)) \
             AND (o.id <= c.max_id AND pg_visible_in_snapshot(o.txid, c.since) OR o.id <= c.last_id AND pg_visible_in_snapshot(o.txid, c.until))) IS TRUE",
            self.name
        )
    }

    /// What some streams have passed and others have not: these get it as held events.
    async fn lacks(&self, near: &Near) -> Result<Vec<(String, Vec<PendingEvent>)>, SourceError> {
        let (pairs, passed) = (self.pairs(near), self.passed());
        let sql = format!(
            "SELECT stream, id, aggregate_type, aggregate_id FROM (SELECT l.stream, o.id, o.aggregate_type, o.aggregate_id, {passed} AS passed, \
             bool_or({passed}) OVER (PARTITION BY o.id, o.bin) AS by_any FROM {pairs}) p WHERE by_any AND NOT passed ORDER BY stream, id"
        );
        let rows = self.tx.query(&sql, &[]).await.map_err(|e| failed("read what some streams lack", e))?;
        let mut lacks: Vec<(String, Vec<PendingEvent>)> = Vec::new();
        for row in &rows {
            let (stream, missed) = (row.get::<_, String>(0), PendingEvent::of(row, 1));
            match lacks.last_mut().filter(|(last, _)| *last == stream) {
                Some((_, events)) => events.push(missed),
                None => lacks.push((stream, vec![missed])),
            }
        }
        Ok(lacks)
    }

    /// What no stream has passed gets this transaction's id and a new bin, under the id that it has; what was written here, behind
    /// that and under a new one. Returns how many.
    async fn write_anew(&self, near: &Near) -> Result<u64, SourceError> {
        let literal = self.name.replace('\'', "''");
        let columns: String = query(
            self.tx,
            &format!(
                "SELECT coalesce(string_agg(', ' || quote_ident(attname), '' ORDER BY attnum), '') FROM pg_attribute WHERE attrelid = '{literal}.outbox'::regclass \
                 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' AND attname NOT IN ('id', 'txid', 'bin')",
            ),
        )
        .await?;
        let (name, pairs, anew, passed) = (&self.name, self.pairs(near), self.anew(), self.passed());
        let sql = format!(
            "WITH waiting AS MATERIALIZED (SELECT o.id, o.bin, ({anew}) IS TRUE AS anew FROM {pairs} GROUP BY 1, 2, 3 HAVING NOT bool_or({passed})), \
             forgotten AS (DELETE FROM {name}.held WHERE id IN (SELECT id FROM waiting WHERE NOT anew)), \
             gone AS (DELETE FROM {name}.outbox o USING waiting w WHERE o.id = w.id AND o.bin = w.bin RETURNING o.*, w.anew AS postbox_anew) \
             INSERT INTO {name}.outbox (id{columns}) OVERRIDING SYSTEM VALUE \
             SELECT CASE WHEN postbox_anew THEN nextval('{literal}.outbox_id_seq') ELSE id END{columns} \
             FROM (SELECT * FROM gone ORDER BY postbox_anew, id) g"
        );
        self.run("write anew what is pending", &sql).await
    }

    /// Each shard has passed all that the snapshot sees.
    async fn cursors(&self, seen: &str) -> Result<(), SourceError> {
        let Identity { system_id, database, generation } = self.old;
        let sql = format!(
            "INSERT INTO {0}.cursor (stream, shard, shards, epoch, since, max_id, id_floor, events, relay, system_id, database, generation) \
             SELECT l.stream, l.shard, l.shards, l.epoch, $1::text::pg_snapshot, c.max_id, 0, 0, 'rebase', $2, $3, $4 FROM {0}.lease l \
             CROSS JOIN LATERAL (SELECT * FROM {0}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c",
            self.name
        );
        let generation = generation + 1;
        let written = self.tx.execute(&sql, &[&seen, &system_id, &database, &generation]).await;
        written.map_err(|e| failed("write where the streams stand", e)).map(drop)
    }
}

/// See [`Outbox::near`].
struct Near {
    /// No pending event that was written before the cursors were has a lower transaction id, nor, if it was later, a lower id.
    xmin: String,
    max_id: i64,
}
