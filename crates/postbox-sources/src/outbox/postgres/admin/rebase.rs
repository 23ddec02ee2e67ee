//! `postbox rebase`: resumes an outbox whose cursor cannot be trusted after a restore from a dump or a logical copy.
//! Both invalidate the stored transaction ids. Pending events are therefore rewritten with a transaction id of this
//! server, into a new ring of partitions (the next generation).
//! Published events stay where they are and expire one retention period later.
//!
//! The command waits for the table lock a few seconds at a time, so that new writers do not queue for long behind an
//! open transaction. Once it has the lock, all writers wait until the pending events are rewritten.

use super::pending::{PendingEvent, hold_pending};
use super::pool::Pool;
use crate::outbox::postgres::state::identity::{self, Identity, Verdict, current_identity};
use postbox::schema::quote;
use postbox_db::internal::postgres::{commit_order, exposure, partitions};
use postbox_engine::SourceError;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, failed, refused, with_timeout};
use postbox_postgres::internal::session::Session;
use postbox_postgres::internal::url::PostgresUrl;
use std::time::{Duration, Instant};
use tokio_postgres::Transaction;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::FromSql;

/// How long to keep trying for the table lock while a writer's transaction is open.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(60);

/// See [`Admin::rebase`](crate::admin::Admin::rebase).
/// Returns the number of pending events, or `None` if the cursors can be trusted and nothing was changed.
pub async fn rebase(
    url: impl Into<PostgresUrl>,
    schema: &str,
    retention: Duration,
) -> Result<Option<u64>, SourceError> {
    let mut session = Pool::new(url, schema).verified().await?;
    let read_generation = partitions::generation_sql(schema);
    let generation_before: i16 =
        with_timeout(STATEMENT_TIMEOUT, "read the generation", session.query_one(&read_generation, &[])).await?.get(0);

    if let Verdict::Trusted(identity) = identity::inspect(&session, schema).await? {
        identity::record_upgrade(&session, schema, identity).await?;
        return Ok(None);
    }
    require_no_subscription(&session, schema).await?;
    let identity = current_identity(&session).await?;

    let begun = Instant::now();
    let tx = loop {
        let tx = with_timeout(STATEMENT_TIMEOUT, "begin a transaction", session.client.transaction()).await?;
        let may_retry = begun.elapsed() < LOCK_WAIT_MAX;
        if try_lock_outbox(&tx, schema, may_retry).await? {
            break tx;
        }
        with_timeout(STATEMENT_TIMEOUT, "roll back", tx.rollback()).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    };

    let generation: i16 = query_value(&tx, &read_generation).await?;
    if generation != generation_before {
        return Ok(None); // a concurrent rebase has finished
    }

    let old = Identity { generation, ..identity };
    let pending = Rebase { tx: &tx, name: schema, schema: quote(schema), old }.apply(retention).await?;
    exposure::revoke_defaults(tx.client(), schema).await?;

    // Tests inject a failure here, just before the commit.
    failpoint::pass(Failpoint::Rebasing)?;
    with_timeout(STATEMENT_TIMEOUT, "commit", tx.commit()).await?;
    Ok(Some(pending))
}

/// Fails if logical replication still feeds the outbox. Events that arrive after the rebase would land in the old
/// generation, which counts as published, so they would never be sent.
async fn require_no_subscription(session: &Session, schema: &str) -> Result<(), SourceError> {
    let outbox = format!("{}.outbox", quote(schema));
    let find_subscription = "SELECT s.subname::text
         FROM pg_subscription s
         JOIN pg_subscription_rel r ON r.srsubid = s.oid
         WHERE r.srrelid = $1::text::regclass
           OR r.srrelid IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = $1::text::regclass)
         LIMIT 1";
    let doing = "check for subscriptions";
    let row = with_timeout(STATEMENT_TIMEOUT, doing, session.query_opt(find_subscription, &[&outbox])).await?;
    let Some(row) = row else { return Ok(()) };

    let name: String = row.get(0);
    let quoted_name = quote(&name);
    Err(refused(format!(
        "subscription {name} still replicates events into schema {schema}, and events that arrive after a rebase would \
         never be sent; hint: stop writing to the original database, wait for replication to catch up, run \
         `DROP SUBSCRIPTION {quoted_name}`, then run `postbox rebase` again"
    )))
}

/// Blocks writers until the transaction ends. Returns false if the lock timed out and `may_retry` is set. The timeout
/// exceeds the default `deadlock_timeout`, after which PostgreSQL cancels a conflicting autovacuum.
async fn try_lock_outbox(tx: &Transaction<'_>, schema: &str, may_retry: bool) -> Result<bool, SourceError> {
    let quoted_schema = quote(schema);
    let lock_outbox = format!(
        "SET LOCAL lock_timeout = '3s';
         SET LOCAL statement_timeout = 0;
         SET LOCAL enable_bitmapscan = on;
         LOCK TABLE {quoted_schema}.outbox IN SHARE ROW EXCLUSIVE MODE"
    );

    match tx.batch_execute(&lock_outbox).await {
        Ok(()) => Ok(true),
        Err(e) if may_retry && e.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => Ok(false),
        Err(e) if e.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Err(refused(format!(
            "permission denied: `postbox rebase` alters tables; hint: run it as the owner of schema {schema}, by \
             naming that role in source.url (POSTBOX__SOURCE__URL)"
        ))),
        Err(e) => Err(failed("lock the outbox against writers", e)),
    }
}

/// Runs a query that returns a single value.
async fn query_value<T: for<'a> FromSql<'a>>(tx: &Transaction<'_>, sql: &str) -> Result<T, SourceError> {
    let row = tx.query_one(sql, &[]).await.map_err(|e| failed("read the stream positions", e))?;
    Ok(row.get(0))
}

/// Lower bounds for the events that some stream may not have passed.
struct PendingBounds {
    /// A pending event that was written on the original server has a transaction id of at least `xmin`. Both bounds are
    /// 0 if there is no cursor.
    xmin: String,
    /// The transaction ids of this server are unrelated to `xmin`, so later events are found by an id above `max_id`.
    max_id: i64,
}

/// The events that one stream has not passed although another stream has.
struct Missed {
    stream: String,
    events: Vec<PendingEvent>,
}

/// The transaction of a rebase, once it has locked out the writers.
struct Rebase<'a> {
    tx: &'a Transaction<'a>,
    /// The schema's name, without quotes.
    name: &'a str,
    /// The schema's `name`, quoted.
    schema: String,
    /// This server's identity, with the generation of partitions that the rebase ends.
    old: Identity,
}

impl Rebase<'_> {
    /// Returns the number of pending events.
    async fn apply(&self, retention: Duration) -> Result<u64, SourceError> {
        // Take the snapshot before the first write, because it must not see this transaction's changes.
        let snapshot: String = query_value(self.tx, "SELECT pg_current_snapshot()::text").await?;

        self.advance_sequences().await?;
        self.write_missing_cursors().await?;
        let bounds = self.pending_bounds().await?;
        self.revoke_leases().await?;
        let installed = query_value(self.tx, &partitions::read_retention_sql(self.name)).await?;
        self.create_partitions(partitions::effective_retention(installed, retention)).await?;

        // An event that no stream has passed is rewritten. One that only some have passed is held in the others.
        let missed_by_stream = self.partly_published(&bounds).await?;
        let mut pending = self.rewrite_pending(&bounds).await?;
        for Missed { stream, events } in &missed_by_stream {
            hold_pending(self.tx, &self.schema, stream, events, "rebase").await?;
            pending += events.len() as u64;
        }
        self.assign_held_to_shards().await?;

        // This comes after the rewrite, whose events must keep their ids.
        commit_order::restore(self.tx.client(), self.name).await?;

        self.write_cursors(&snapshot).await?;
        Ok(pending)
    }

    async fn run(&self, doing: &str, sql: &str) -> Result<u64, SourceError> {
        self.tx.execute(sql, &[]).await.map_err(|e| failed(doing, e))
    }

    /// The quoted schema, for use inside a SQL string literal.
    fn escaped_schema(&self) -> String {
        self.schema.replace('\'', "''")
    }

    /// Moves the sequences past the ids in use. A logical copy transfers rows, but not sequence values.
    async fn advance_sequences(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        let escaped_schema = self.escaped_schema();

        for (sequence, table, column) in [
            ("outbox_id_seq", "outbox", "id"),
            ("outbox_id_seq", "cursor", "max_id"),
            ("cursor_seq_seq", "cursor", "seq"),
            ("act_id_seq", "act", "id"),
        ] {
            let advance = format!(
                "SELECT setval('{escaped_schema}.{sequence}'::regclass, greatest(
                   (SELECT max({column}) FROM {schema}.{table}),
                   (SELECT last_value FROM {schema}.{sequence})))"
            );
            self.run("set the sequences", &advance).await?;
        }
        Ok(())
    }

    /// Gives an empty cursor to each shard that has none yet although other shards of its stream do. The snapshot
    /// `1:1:` sees no transaction, so all events of that shard count as pending.
    async fn write_missing_cursors(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        let insert_cursors = format!(
            "INSERT INTO {schema}.cursor (
               stream, shard, shards, epoch, since, events, relay, system_id, database, generation)
             SELECT l.stream, l.shard, l.shards, l.epoch, '1:1:', 0, 'rebase', $1, $2, $3
             FROM {schema}.lease l
             WHERE NOT EXISTS (SELECT 1 FROM {schema}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard)
               AND EXISTS (SELECT 1 FROM {schema}.cursor c WHERE c.stream = l.stream)"
        );

        let Identity { system_id, database, generation } = self.old;
        let written = self.tx.execute(&insert_cursors, &[&system_id, &database, &generation]).await;
        written.map_err(|e| failed("write the initial cursors", e)).map(drop)
    }

    /// Takes the lowest bounds among the newest cursors of all shards.
    async fn pending_bounds(&self) -> Result<PendingBounds, SourceError> {
        let schema = &self.schema;
        let read_bounds = format!(
            "SELECT
               coalesce((
                 SELECT pg_snapshot_xmin(c.since)::text
                 FROM {schema}.lease l
                 CROSS JOIN LATERAL (
                   SELECT since
                   FROM {schema}.cursor c
                   WHERE c.stream = l.stream AND c.shard = l.shard
                   ORDER BY c.seq DESC
                   LIMIT 1
                 ) c
                 ORDER BY pg_snapshot_xmin(c.since)
                 LIMIT 1
               ), '0'),
               coalesce((
                 SELECT min(c.max_id)
                 FROM {schema}.lease l
                 CROSS JOIN LATERAL (
                   SELECT max_id
                   FROM {schema}.cursor c
                   WHERE c.stream = l.stream AND c.shard = l.shard
                   ORDER BY c.seq DESC
                   LIMIT 1
                 ) c
               ), 0)"
        );

        let row = self.tx.query_one(&read_bounds, &[]).await.map_err(|e| failed("read the stream positions", e))?;
        Ok(PendingBounds { xmin: row.get(0), max_id: row.get(1) })
    }

    /// Fences any relay that was left running.
    async fn revoke_leases(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        let revoke = format!(
            "UPDATE {schema}.lease
             SET epoch = epoch + 1, owner = NULL, until = NULL, error = NULL, retention_error = NULL"
        );
        self.run("revoke the leases", &revoke).await.map(drop)
    }

    /// Creates the next generation's ring of partitions and directs new events to it.
    async fn create_partitions(&self, retention: Duration) -> Result<(), SourceError> {
        let schema = &self.schema;
        // `outbox.bin` is an event's partition. Generation `g` has the six bins from `6 * g`.
        let first = 6 * (i32::from(self.old.generation) + 1);
        let last = first + 5;

        let mut script = String::new();
        for bin in first..=last {
            script += &format!(
                "CREATE TABLE {schema}.outbox_{bin} (LIKE {schema}.outbox INCLUDING ALL EXCLUDING IDENTITY); \
                 ALTER TABLE {schema}.outbox ATTACH PARTITION {schema}.outbox_{bin} FOR VALUES IN ({bin}); "
            );
        }
        script += &self.copy_grants_sql(first, last);
        // This redefines `bin()`, the default of that column. It derives the generation from the number of partitions,
        // so it must follow the attachments.
        script += &partitions::set_retention_sql(self.name, retention);
        // Reinstalling the trigger `guard` makes it reject writes to the old generation.
        script += &format!("SELECT {schema}.install_guard()");

        self.tx.batch_execute(&script).await.map_err(|e| failed("create the new partitions", e))
    }

    /// Gives the new partitions the owner and the grants of the existing ones, so that relays can truncate them.
    /// The result is one `DO` block. It copies the owner from `outbox` and the grants from `outbox_0`, except for those
    /// of the owner and of `PUBLIC` (grantee 0).
    fn copy_grants_sql(&self, first: i32, last: i32) -> String {
        let escaped_schema = self.escaped_schema();
        // The name also appears in the template of SQL's `format()`, where a literal `%` must be doubled.
        let format_schema = escaped_schema.replace('%', "%%");
        format!(
            "DO $postbox$ DECLARE r record; BEGIN \
               FOR bin IN {first}..{last} LOOP \
                 EXECUTE format('ALTER TABLE {format_schema}.outbox_%s OWNER TO %s', bin, \
                   (SELECT relowner::regrole FROM pg_class WHERE oid = '{escaped_schema}.outbox'::regclass)); \
               END LOOP; \
               FOR r IN \
                 SELECT DISTINCT a.grantee::regrole::text AS role, a.privilege_type AS what \
                 FROM pg_class c, aclexplode(c.relacl) a \
                 WHERE c.oid = '{escaped_schema}.outbox_0'::regclass AND a.grantee <> 0 AND a.grantee <> c.relowner \
               LOOP \
                 FOR bin IN {first}..{last} LOOP \
                   EXECUTE format('GRANT %s ON {format_schema}.outbox_%s TO %s', r.what, bin, r.role); \
                 END LOOP; \
               END LOOP; \
             END $postbox$;"
        )
    }

    /// SQL condition: the event `o` was written on this server after a logical copy, with an id from the stale
    /// sequence. Such an event is newer than the cursor that had already passed its id, or newer than the first event
    /// of that kind.
    fn written_after_copy_sql(&self) -> String {
        let schema = &self.schema;
        let furthest_cursor =
            |column| format!("(SELECT {column} FROM {schema}.cursor ORDER BY max_id DESC, seq DESC LIMIT 1)");
        let max_id = furthest_cursor("max_id");
        let cursor_time = furthest_cursor("at");
        let is_newer =
            |alias: &str| format!("{alias}.created_at > {cursor_time} AND {alias}.created_at <= statement_timestamp()");

        let first_is_newer = is_newer("f");
        let first_reuse = format!(
            "SELECT min(f.created_at)
             FROM {schema}.outbox f
             WHERE f.id <= {max_id} AND {first_is_newer}"
        );
        let event_is_newer = is_newer("o");
        format!("{event_is_newer} AND (o.id <= {max_id} OR o.created_at >= ({first_reuse}))")
    }

    /// SQL `FROM` clause: each possibly pending event `o` of this generation, joined to the lease `l` and the cursor
    /// `c` of its shard in every stream, if there are any.
    fn candidates_sql(&self, bounds: &PendingBounds) -> String {
        let schema = &self.schema;
        let PendingBounds { xmin, max_id } = bounds;
        let generation = self.old.generation;
        let in_generation = format!("bin >= 6 * {generation} AND bin < 6 * {generation} + 6");
        let after_copy = self.written_after_copy_sql();
        format!(
            "(
               SELECT id, bin FROM {schema}.outbox WHERE txid >= '{xmin}' AND {in_generation}
               UNION
               SELECT id, bin FROM {schema}.outbox WHERE id > {max_id} AND {in_generation}
               UNION
               SELECT id, bin FROM {schema}.outbox o WHERE {after_copy} AND {in_generation}
             ) n
             JOIN {schema}.outbox o ON o.id = n.id AND o.bin = n.bin
             LEFT JOIN (
               {schema}.lease l
               CROSS JOIN LATERAL (
                 SELECT *
                 FROM {schema}.cursor c
                 WHERE c.stream = l.stream AND c.shard = l.shard
                 ORDER BY c.seq DESC
                 LIMIT 1
               ) c
             ) ON {schema}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard"
        )
    }

    /// SQL condition: the cursor `c` has passed the event `o`.
    ///
    /// A cursor has passed the transactions that its snapshot `since` sees, and those that `until` sees up to the id
    /// `last_id`. `max_id` is the greatest id that it has passed, and `at` is when it was written.
    ///
    /// The cursor's snapshot can appear to include events written on this server, so their time and id are checked too.
    /// A `created_at` in the future, which a writer can set, proves nothing. A held row proves that the stream read the
    /// event.
    fn passed_sql(&self) -> String {
        let schema = &self.schema;
        format!(
            "(
               (o.created_at <= c.at
                 OR o.created_at > statement_timestamp()
                 OR EXISTS (
                   SELECT
                   FROM {schema}.held h
                   WHERE h.stream = l.stream AND h.id = o.id AND h.event_id = o.event_id))
               AND (o.id <= c.max_id AND pg_visible_in_snapshot(o.txid, c.since)
                 OR o.id <= c.last_id AND pg_visible_in_snapshot(o.txid, c.until))
             ) IS TRUE"
        )
    }

    /// For each stream, the events that it has not passed although another stream has. They become held events.
    async fn partly_published(&self, bounds: &PendingBounds) -> Result<Vec<Missed>, SourceError> {
        let candidates = self.candidates_sql(bounds);
        let passed = self.passed_sql();
        let find_missed = format!(
            "SELECT stream, id, aggregate_type, aggregate_id
             FROM (
               SELECT l.stream, o.id, o.aggregate_type, o.aggregate_id,
                 {passed} AS passed,
                 bool_or({passed}) OVER (PARTITION BY o.id, o.bin) AS by_any
               FROM {candidates}
             ) p
             WHERE by_any AND NOT passed
             ORDER BY stream, id"
        );
        let doing = "find events that only some streams have published";
        let rows = self.tx.query(&find_missed, &[]).await.map_err(|e| failed(doing, e))?;

        let mut by_stream: Vec<Missed> = Vec::new();
        for row in &rows {
            let stream: String = row.get("stream");
            let event = PendingEvent::from_row(row);
            match by_stream.last_mut() {
                Some(last) if last.stream == stream => last.events.push(event),
                _ => by_stream.push(Missed { stream, events: vec![event] }),
            }
        }
        Ok(by_stream)
    }

    /// The outbox columns that a rewritten event keeps besides its id, each preceded by a comma.
    async fn copied_columns(&self) -> Result<String, SourceError> {
        let escaped_schema = self.escaped_schema();
        let list_columns = format!(
            "SELECT coalesce(string_agg(', ' || quote_ident(attname), '' ORDER BY attnum), '')
             FROM pg_attribute
             WHERE attrelid = '{escaped_schema}.outbox'::regclass
               AND attnum > 0
               AND NOT attisdropped
               AND attgenerated = ''
               AND attname NOT IN ('id', 'txid', 'bin')"
        );
        query_value(self.tx, &list_columns).await
    }

    /// Rewrites the events that no stream has passed, with this transaction's id and into a new partition. They keep
    /// their ids, except that events written after a logical copy get new, higher ones. Returns the number of events.
    ///
    /// The `INSERT` omits `txid` and `bin`, so their defaults supply the new values. `anew` marks the events that get
    /// new ids. The other events lose their held rows, because every stream will read them again.
    async fn rewrite_pending(&self, bounds: &PendingBounds) -> Result<u64, SourceError> {
        let columns = self.copied_columns().await?;

        let schema = &self.schema;
        let escaped_schema = self.escaped_schema();
        let candidates = self.candidates_sql(bounds);
        let after_copy = self.written_after_copy_sql();
        let passed = self.passed_sql();
        let rewrite = format!(
            "WITH waiting AS MATERIALIZED (
               SELECT o.id, o.bin, ({after_copy}) IS TRUE AS anew
               FROM {candidates}
               GROUP BY 1, 2, 3
               HAVING NOT bool_or({passed})
             ), forgotten AS (
               DELETE FROM {schema}.held
               WHERE id IN (SELECT id FROM waiting WHERE NOT anew)
             ), gone AS (
               DELETE FROM {schema}.outbox o
               USING waiting w
               WHERE o.id = w.id AND o.bin = w.bin
               RETURNING o.*, w.anew AS postbox_anew
             )
             INSERT INTO {schema}.outbox (id{columns}) OVERRIDING SYSTEM VALUE
             SELECT CASE WHEN postbox_anew THEN nextval('{escaped_schema}.outbox_id_seq') ELSE id END{columns}
             FROM (SELECT * FROM gone ORDER BY postbox_anew, id) g"
        );
        self.run("rewrite the pending events", &rewrite).await
    }

    /// Sets the shard of the rows that `hold_pending` has inserted with shard 0 and the relay name `rebase`. Every
    /// lease row of a stream has its number of shards, so the row of shard 0 stands for all.
    async fn assign_held_to_shards(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        let assign = format!(
            "UPDATE {schema}.held h
             SET shard = {schema}.slot(h.aggregate_type, h.aggregate_id) % l.shards
             FROM {schema}.lease l
             WHERE l.stream = h.stream AND l.shard = 0 AND h.relay = 'rebase'"
        );
        self.run("assign held events to shards", &assign).await.map(drop)
    }

    /// Writes a cursor of the new generation at `snapshot` for each shard.
    /// The snapshot does not see this transaction, so the rewritten events are pending.
    async fn write_cursors(&self, snapshot: &str) -> Result<(), SourceError> {
        let schema = &self.schema;
        let insert_cursors = format!(
            "INSERT INTO {schema}.cursor (
               stream, shard, shards, epoch, since, max_id, id_floor, events, relay, system_id, database, generation)
             SELECT l.stream, l.shard, l.shards, l.epoch, $1::text::pg_snapshot, c.max_id, 0, 0, 'rebase', $2, $3, $4
             FROM {schema}.lease l
             CROSS JOIN LATERAL (
               SELECT *
               FROM {schema}.cursor c
               WHERE c.stream = l.stream AND c.shard = l.shard
               ORDER BY c.seq DESC
               LIMIT 1
             ) c"
        );

        let Identity { system_id, database, generation } = self.old;
        let new_generation = generation + 1;
        let written = self.tx.execute(&insert_cursors, &[&snapshot, &system_id, &database, &new_generation]).await;
        written.map_err(|e| failed("write the new cursors", e)).map(drop)
    }
}
