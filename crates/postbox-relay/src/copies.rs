//! `postbox reset-copy`: deletes the work that a copy of a database has inherited in postbox's own outbox and queue.
//!
//! The consumers and the schedules stay, and so does whatever describes the application's data: the inbox, the aggregates'
//! sequence numbers, stored responses and the audit trail. The tables that exist decide what is done, so any version works.

use postbox_db::internal::location::Location;
use postbox_db::internal::mysql::foreign_routines_sql;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Dialect, Purpose, Server};
use postbox_engine::SourceError;
use postbox_queue::internal::SILENCE_MAX;
use postbox_sources::internal::copies::{Inherited, RESET_SELECTION, Reset, is_postgres_copy, sqlite};
use postbox_sources::internal::objects;

const READ: &str = "find what the copy has inherited";
const DELETE: &str = "delete what the copy has inherited";

/// The consumers' tables that are emptied, in the order in which workers lock them.
const CONSUMER_TABLES: [&str; 10] = [
    "queue_topic",
    "queue_lease",
    "queue",
    "queue_lane",
    "queue_piece",
    "queue_worker",
    "queue_ignored",
    "queue_unhandled",
    "queue_future",
    "inbox_dead",
];

/// Selects the outbox's stream in MySQL's side tables, which existing tables may share. The copy may have another name.
const READS_OUTBOX: &str = "source_table LIKE '%.outbox (key id)'";

/// Finds what [`reset`] would delete. Changes nothing.
pub(crate) async fn inherited(location: &Location) -> Result<Inherited, SourceError> {
    if let Some(path) = location.sqlite_path() {
        return sqlite::inherited(&path, &location.schema).await;
    }

    let schema = Box::pin(Schema::open(location)).await?;
    schema.require_detached().await?;
    Box::pin(schema.inherited()).await
}

/// Deletes the inherited work, without asking whether the database is a copy. Safe to repeat after a failure.
pub(crate) async fn reset(location: &Location, reset: &Reset) -> Result<(), SourceError> {
    if let Some(path) = location.sqlite_path() {
        return sqlite::reset(&path, &location.schema, reset.clone()).await;
    }

    Box::pin(objects::advance_sequences(location)).await?;
    let schema = Box::pin(Schema::open(location)).await?;

    let schedules = schema.restart_schedules_sql();
    let consumers = schema.reset_consumers_sql(reset);
    let statements = match schema.dialect {
        Dialect::Postgres => {
            let limit_waits = vec!["SET LOCAL lock_timeout = '10s'".to_owned()];
            [limit_waits, schedules, consumers, schema.reset_postgres_outbox_sql(reset)].concat()
        }
        Dialect::MySql => [schedules, consumers, schema.reset_mysql_outbox_sql(reset)].concat(),
    };

    schema.connection.transaction(DELETE, statements).await.map(drop).map_err(|mut error| {
        let hint = "stop whatever uses this database, and repeat the command as the tables' owner";
        error.message = format!("{}; hint: {hint}", error.problem());
        error
    })
}

/// The version of the outbox that has added the table `schedule`.
fn schedules_since(dialect: Dialect) -> i64 {
    if dialect == Dialect::Postgres { 10 } else { 4 }
}

/// postbox's schema on PostgreSQL or MySQL.
struct Schema {
    server: Server,
    connection: Connection,
    dialect: Dialect,
    name: String,
    quoted: String,
    /// The tables of the installed parts. An application's own table `outbox` or `queue` is not among them.
    tables: Vec<String>,
}

impl Schema {
    async fn open(location: &Location) -> Result<Schema, SourceError> {
        let server = Server::new(location)?;
        let dialect = server.dialect();
        let connection = Connection::open(&server, Purpose::Admin, Some("UTC")).await?;
        let name = location.schema.clone();
        let quoted = dialect.identifier(&name);

        let mut tables = connection.tables(&name).await?;
        let parts = if tables.iter().any(|table| table == "migration") {
            connection.query(READ, format!("SELECT part, max(version) FROM {quoted}.migration GROUP BY part")).await?
        } else {
            Vec::new()
        };

        let mut prefixes = Vec::from_iter(parts.iter().map(|part| part.text(0).replace("table_source", "table_")));
        if parts
            .iter()
            .any(|part| part.text(0) == "outbox" && part.int(1).is_ok_and(|at| at >= schedules_since(dialect)))
        {
            prefixes.push("schedule".into());
        }
        tables.retain(|table| prefixes.iter().any(|prefix| table.starts_with(prefix)));
        if tables.is_empty() {
            return Err(refused(format!(
                "postbox is not installed in schema {name}; hint: check source.url and source.schema"
            )));
        }
        Ok(Schema { server, connection, dialect, name, quoted, tables })
    }

    /// The copy owes no event for a time that has passed.
    fn restart_schedules_sql(&self) -> Vec<String> {
        let now = self.dialect.current_timestamp();
        let restart = format!("UPDATE {}.schedule SET next_at = NULL, since = {now}", self.quoted);

        Vec::from_iter(self.has("schedule").then_some(restart))
    }

    fn has(&self, table: &str) -> bool {
        self.tables.iter().any(|name| name == table)
    }

    /// Selects one value of each matching row.
    async fn select(&self, value: &str, table: &str, condition: &str) -> Result<Vec<String>, SourceError> {
        let schema = &self.quoted;
        let select = format!(
            "SELECT DISTINCT {value}
             FROM {schema}.{table}
             WHERE {condition}
             ORDER BY 1"
        );
        Ok(self.connection.query(READ, select).await?.iter().map(|row| row.text(0)).collect())
    }

    /// 0 if the table does not exist.
    async fn count(&self, table: &str, condition: &str) -> Result<i64, SourceError> {
        if !self.has(table) {
            return Ok(0);
        }

        let count = format!("SELECT count(*) FROM {}.{table} WHERE {condition}", self.quoted);
        self.connection.query_one(READ, count).await?.int(0)
    }

    /// Fails if the copy is still tied to its original.
    async fn require_detached(&self) -> Result<(), SourceError> {
        let name = self.dialect.literal(&self.name);
        let find_ties = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT format('subscription %1$I still replicates into this schema; '
                   'hint: if this database will not replace the original, run DROP SUBSCRIPTION %1$I', s.subname)
                 FROM pg_catalog.pg_subscription s
                 JOIN pg_catalog.pg_subscription_rel r ON r.srsubid = s.oid
                 JOIN pg_catalog.pg_class c ON c.oid = r.srrelid
                 JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                 WHERE n.nspname = {name}"
            ),
            Dialect::MySql => foreign_routines_sql(&self.name),
        };

        let ties = self.connection.query(READ, find_ties).await?;
        ties.first().map_or(Ok(()), |tie| Err(refused(tie.text(0))))
    }

    async fn inherited(&self) -> Result<Inherited, SourceError> {
        let mut found = Inherited {
            database: self.name.clone(),
            events: self.count("outbox", "true").await?,
            timers: self.count("outbox", "available_at > current_timestamp(6)").await?,
            queued: self.count("queue", "true").await? + self.count("inbox_dead", "true").await?,
            positions: self.count("queue_topic", "position IS NOT NULL").await?,
            ..Inherited::default()
        };

        if let Some(url) = self.server.postgres_url() {
            found.database = self.connection.query_one(READ, "SELECT current_database()".into()).await?.text(0);
            if self.has("outbox") {
                found.is_proven_copy = Box::pin(is_postgres_copy(url, &self.name)).await?;
                found.streams = self.select("stream", "lease", "true").await?;
            }
        } else if self.has("outbox") && self.has("table_lease") {
            found.streams = self.select("stream", "table_lease", READS_OUTBOX).await?;
        }
        if self.has("queue") {
            found.consumers = self.select("consumer", "queue_consumer", "true").await?;
        }

        found.processes = self.processes(found.is_proven_copy).await?;
        Ok(found)
    }

    /// In a proven copy, relays and workers only wait, so they may stay.
    async fn processes(&self, is_proven_copy: bool) -> Result<Vec<String>, SourceError> {
        let now = self.dialect.now();
        let mut found = Vec::new();

        if self.has("queue_receiver") {
            let is_held = format!("expires_us > {now}");
            found.extend(self.select("concat('receiver ', owner)", "queue_receiver", &is_held).await?);
        }
        if is_proven_copy {
            return Ok(found);
        }

        if self.has("outbox") && self.dialect == Dialect::Postgres {
            for table in ["lease", "relay"] {
                found.extend(self.select("concat('relay ', owner)", table, "until > now()").await?);
            }
        }
        if self.has("table_lease") {
            let is_held = format!("owner IS NOT NULL AND expires_at > {now}");
            found.extend(self.select("concat('relay ', owner)", "table_lease", &is_held).await?);
        }
        if self.has("queue_worker") {
            let is_alive = format!("{} > {now} - {}", self.dialect.micros("seen_at"), SILENCE_MAX.as_micros());
            found.extend(self.select("concat('worker ', name)", "queue_worker", &is_alive).await?);
        }
        Ok(found)
    }

    /// The values of the columns `verb`, `selection`, `who` and `why`.
    fn record_sql(&self, reset: &Reset) -> String {
        let who = self.dialect.literal(&reset.who);
        let why = self.dialect.optional(reset.why.as_deref());
        format!("'discard', '{RESET_SELECTION}', {who}, {why}")
    }

    fn reset_consumers_sql(&self, reset: &Reset) -> Vec<String> {
        let schema = &self.quoted;
        let record = self.record_sql(reset);
        let mut statements = Vec::new();

        if self.has("queue") {
            statements.push(format!(
                "UPDATE {schema}.queue_receiver
                 SET owner = NULL, term = NULL, expires_us = 0, topics = NULL, backlog = NULL, error = NULL;

                 INSERT INTO {schema}.queue_operation (verb, selection, who, why, at, consumer, events)
                 SELECT {record}, current_timestamp(6), c.consumer,
                   (SELECT count(*) FROM {schema}.queue e WHERE e.consumer = c.consumer)
                 FROM {schema}.queue_consumer c"
            ));
        }

        let tables = CONSUMER_TABLES.into_iter().filter(|table| self.has(table));
        statements.extend(tables.map(|table| format!("DELETE FROM {schema}.{table}")));
        statements
    }

    /// A stream's destinations are in its lease. Without events and cursors, no foreign transaction id remains, so the
    /// outbox needs no rebase. A logical copy lacks the value of the log's sequence.
    fn reset_postgres_outbox_sql(&self, reset: &Reset) -> Vec<String> {
        if !self.has("outbox") {
            return Vec::new();
        }

        let schema = &self.quoted;
        vec![format!(
            "LOCK TABLE {schema}.outbox;

             SELECT setval({sequence}, max(id))
             FROM {schema}.act;

             INSERT INTO {schema}.act (verb, selection, who, why, stream, events)
             SELECT {record}, {stream}, count(*)
             FROM {schema}.outbox;

             DELETE FROM {schema}.relay;
             DELETE FROM {schema}.lease;
             DELETE FROM {schema}.cursor;
             DELETE FROM {schema}.held;
             TRUNCATE {schema}.outbox",
            sequence = self.dialect.literal(&format!("{schema}.act_id_seq")),
            record = self.record_sql(reset),
            stream = self.dialect.literal(&reset.stream),
        )]
    }

    /// `TRUNCATE` commits first, so it comes last, when only published events are left for it.
    fn reset_mysql_outbox_sql(&self, reset: &Reset) -> Vec<String> {
        if !self.has("outbox") {
            return Vec::new();
        }

        let schema = &self.quoted;
        let mut statements = Vec::new();
        if self.has("table_lease") {
            statements.push(format!(
                "INSERT INTO {schema}.table_operation (
                   verb, selection, who, why, stream, recorded_at, id, request, events)
                 SELECT {record}, {stream}, {now}, coalesce(max(id), 0) + 1, coalesce(max(id), 0) + 1,
                   (SELECT count(*) FROM {schema}.outbox)
                 FROM {schema}.table_operation
                 WHERE stream = {stream};

                 DELETE FROM {schema}.table_held
                 WHERE stream IN (SELECT stream FROM {schema}.table_lease WHERE {READS_OUTBOX});

                 DELETE FROM {schema}.table_lease
                 WHERE {READS_OUTBOX}",
                record = self.record_sql(reset),
                stream = self.dialect.literal(&reset.stream),
                now = self.dialect.now(),
            ));
        }

        statements.push(format!("DELETE FROM {schema}.outbox WHERE published_at IS NULL"));
        statements.push(format!("TRUNCATE TABLE {schema}.outbox"));
        statements
    }
}
