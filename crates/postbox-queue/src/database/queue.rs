//! The queue's tables in one database: whether they are usable, and the SQL that differs between PostgreSQL and MySQL.

use postbox_db::internal::location::Location;
use postbox_db::internal::mysql::foreign_routines_sql;
use postbox_db::internal::sql::{Column, ColumnKind, Connection, Dialect, Purpose, Row, Server};
use postbox_db::internal::{ledger, refused};
use postbox_engine::SourceError;
use std::sync::{Arc, Mutex, PoisonError};
use tokio_postgres::error::SqlState;

pub(crate) const MIGRATE_HINT: &str = "run `postbox migrate queue`";

/// The condition for an event that has stepped aside, in the table `queue` or in [`Queue::events_sql`].
pub(crate) const HAS_STEPPED_ASIDE: &str = "(coalesce(reason, '') = 'no_handler' AND state <> 'discarded')";
/// The condition for a row of the table `queue` whose event is only kept because its type is new.
pub(crate) const IS_KEPT: &str = "(state = 'aside' AND coalesce(reason, 'new_type') = 'new_type')";

/// The condition for a row of the table `queue` whose event is waiting in its lane.
pub(crate) const IN_LANE: &str = "state IN ('new', 'suspect', 'dead')";

/// The `expires_us` of a lease that `postbox consumers move` holds. It never comes, so no receiver takes that lease.
pub(crate) const HELD_BY_MOVE_US: i64 = i64::MAX;

/// A new consumer's ids begin after this one. The lower ones are for the events that it inherits.
pub(crate) const OWN_IDS_FROM: i64 = 100_000_000_000;

/// The queue in one database, as far as it concerns some of its consumers. Clones share their connection.
#[derive(Clone)]
pub struct Queue {
    pub(crate) server: Server,
    pub(crate) dialect: Dialect,
    /// The schema's name, unquoted.
    pub(crate) name: String,
    /// The schema's name, quoted for SQL.
    pub(crate) schema: String,
    pub(crate) consumers: Vec<String>,
    /// The connection that the last admin call has left for the next one. `None` while it is in use, and after an
    /// error.
    pub(crate) idle: Arc<Mutex<Option<Connection>>>,
}

impl Queue {
    /// Does not connect. Commands and monitoring need at least one consumer.
    pub fn new(location: &Location, consumers: Vec<String>) -> Result<Queue, SourceError> {
        if location.sqlite_path().is_some() || location.url.starts_with("memory:") {
            return Err(refused(
                "a receive queue needs PostgreSQL, MySQL or MariaDB; hint: set url to the consumer's database, as in \
                 postgres://USER@HOST/DATABASE",
            ));
        }

        let server = Server::new(location)?;
        let dialect = server.dialect();
        let schema = dialect.identifier(&location.schema);
        Ok(Queue { server, dialect, name: location.schema.clone(), schema, consumers, idle: Arc::default() })
    }

    /// The same queue, with these consumers too.
    pub fn including(&self, consumers: impl IntoIterator<Item = String>) -> Queue {
        let all = std::collections::BTreeSet::from_iter(self.consumers.iter().cloned().chain(consumers));
        Queue { consumers: all.into_iter().collect(), ..self.clone() }
    }

    pub(crate) async fn connect(&self) -> Result<Connection, SourceError> {
        let connection = Connection::open(&self.server, Purpose::Admin, Some("UTC")).await?;
        self.verify(&connection).await?;
        Ok(connection)
    }

    /// Whether the table `migration` exists, which lists the installed versions.
    pub(crate) async fn has_ledger(&self, connection: &Connection) -> Result<bool, SourceError> {
        Ok(connection.tables(&self.name).await?.iter().any(|table| table == "migration"))
    }

    /// Checks that this build can work with the installed queue.
    pub(crate) async fn verify(&self, connection: &Connection) -> Result<(), SourceError> {
        let part = self.part("queue");
        let applied = if self.has_ledger(connection).await? {
            connection.applied_migrations(&self.name, part).await.map_err(with_queue_hint)?
        } else {
            Vec::new()
        };

        let problem = |text: &str| refused(format!("schema {}: {text}", self.schema));
        let version = ledger::verify(&applied, part, self.dialect.checksum()).map_err(|why| problem(&why))?;
        if version == 0 {
            return Err(problem(&format!("the queue does not exist; hint: {MIGRATE_HINT}")));
        }
        self.require_current("queue", version)?;

        if self.dialect == Dialect::Postgres {
            return Ok(());
        }

        // The queue's migrations need the inbox's tables. On MySQL, a later step makes the inbox's expiry record its horizons.
        self.refuse_older(connection, "inbox").await?;

        let problems = connection.query("check postbox's routines", foreign_routines_sql(&self.name)).await?;
        problems.first().map_or(Ok(()), |row| Err(problem(&row.text(0))))
    }

    /// Why the database could lose events that it has accepted, or could not store every event.
    pub(crate) async fn unsuitable(&self, connection: &Connection) -> Result<Option<String>, SourceError> {
        let name = self.dialect.literal(&self.name);
        let find_problems = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT format('the database has the encoding %s, which cannot hold every event; hint: use a database in UTF8', e)
                 FROM current_setting('server_encoding') e
                 WHERE e NOT IN ('UTF8', 'SQL_ASCII')
                 UNION ALL
                 SELECT format('a crash would empty the unlogged table %1$s; hint: run ALTER TABLE %1$s SET LOGGED',
                               c.oid::regclass)
                 FROM pg_catalog.pg_class c
                 JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                 WHERE n.nspname = {name}
                   AND c.relkind = 'r'
                   AND c.relname ~ '^(queue|inbox)'
                   AND c.relpersistence <> 'p'"
            ),
            Dialect::MySql => format!(
                "SELECT concat('the table ', table_name, ' has no transactions; hint: change its engine to InnoDB')
                 FROM information_schema.tables
                 WHERE table_schema = {name}
                   AND table_name RLIKE '^(queue|inbox)'
                   AND engine <> 'InnoDB'"
            ),
        };
        Ok(connection.query("check the queue's tables", find_problems).await?.first().map(|row| row.text(0)))
    }

    /// Runs admin statements, and returns the rows of all of them. Connects first if no connection is idle. `action`
    /// completes "could not ..." in an error.
    pub(crate) async fn query(&self, action: &'static str, sql: String) -> Result<Vec<Row>, SourceError> {
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).take();
        let connection = match idle.filter(|connection| !connection.is_closed()) {
            Some(connection) => connection,
            None => Box::pin(self.connect()).await?,
        };

        let rows = connection.query(action, sql).await.map_err(with_queue_hint)?;
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = Some(connection);
        Ok(rows)
    }

    /// Ends an `INSERT` that leaves an existing row as it is.
    pub(crate) fn or_keep_sql(&self) -> &'static str {
        match self.dialect {
            Dialect::Postgres => "ON CONFLICT DO NOTHING",
            Dialect::MySql => "ON DUPLICATE KEY UPDATE consumer = consumer",
        }
    }

    /// The keyword that runs one of the queue's routines: a function on PostgreSQL, and a procedure on MySQL.
    pub(crate) fn call_sql(&self) -> &'static str {
        if self.dialect == Dialect::Postgres { "SELECT" } else { "CALL" }
    }

    /// Locks a consumer's receiver row, so that no event arrives, and selects the newest event's id. `name` is a literal.
    pub(crate) fn lock_receiver_sql(&self, name: &str) -> String {
        let schema = &self.schema;
        format!(
            "SELECT last_id
             FROM {schema}.queue_receiver
             WHERE consumer = {name}
             FOR UPDATE"
        )
    }

    /// Adds a consumer's receiver row, unless it exists. If it was lost, new events are numbered after those in the queue.
    pub(crate) fn add_receiver_sql(&self, name: &str) -> String {
        let schema = &self.schema;
        let or_keep = self.or_keep_sql();
        format!(
            "INSERT INTO {schema}.queue_receiver (consumer)
             VALUES ({name})
             {or_keep};
             UPDATE {schema}.queue_receiver
             SET last_id = (SELECT greatest(coalesce(max(id), 0), {OWN_IDS_FROM}) FROM {schema}.queue WHERE consumer = {name})
             WHERE consumer = {name} AND last_id = 0"
        )
    }

    /// Stores the order that a consumer's declarations ask for. `name` is a literal.
    pub(crate) fn choose_order_sql(&self, name: &str) -> String {
        format!("{} {}.queue_choose_order({name})", self.call_sql(), self.schema)
    }

    /// The statement that records the outcomes of the workers' ended leases, and releases their lanes. `name` is the
    /// consumer's name as a literal.
    pub(crate) fn settle_sql(&self, name: &str) -> String {
        let schema = &self.schema;
        // MySQL's `queue_settle` would also return events that have stepped aside. The arguments NULL and `{}` tell
        // `queue_sweep` that the caller is no worker and holds no leases.
        match self.dialect {
            Dialect::Postgres => format!("SELECT {schema}.queue_settle({name})"),
            Dialect::MySql => format!("CALL {schema}.queue_sweep({name}, NULL, '{{}}')"),
        }
    }

    /// `consumer IN (..)` for the configured consumers, or for only one of them.
    pub(crate) fn consumers_sql(&self, only: Option<&str>) -> String {
        let names = match only {
            Some(name) => self.dialect.literals([name]),
            None => self.dialect.literals(&self.consumers),
        };
        format!("consumer IN {names}")
    }

    /// The condition that `column` has one of these event types. `None` stands for all.
    pub(crate) fn has_type_sql(&self, column: &str, types: Option<&[String]>) -> String {
        types.map_or("TRUE".into(), |types| {
            format!("{} IN {}", self.dialect.exact(column), self.dialect.literals(types))
        })
    }

    /// A UUID as a value of the columns `lane` and `event_id`.
    pub(crate) fn uuid_sql(&self, uuid: uuid::Uuid) -> String {
        let prefix = if self.dialect == Dialect::Postgres { "" } else { "X" };
        format!("{prefix}'{}'", uuid.simple())
    }

    /// Selects a UUID column in its usual text form.
    pub(crate) fn uuid_text_sql(&self, column: &str) -> String {
        self.dialect.text(column, ColumnKind::BinaryUuid)
    }

    /// The payload, in a form that the text protocol carries intact.
    pub(crate) fn payload_sql(&self) -> &'static str {
        if self.dialect == Dialect::Postgres { "encode(payload, 'base64')" } else { "payload" }
    }

    /// Decodes a cell that [`Queue::payload_sql`] selected.
    pub(crate) fn payload(&self, row: &Row, column: impl Column) -> Option<Vec<u8>> {
        use base64::prelude::{BASE64_STANDARD, Engine};
        let cell = row.cell(column).ok()??;
        if self.dialect == Dialect::MySql {
            return Some(cell.to_vec());
        }

        // PostgreSQL breaks base64 into lines.
        let digits = Vec::from_iter(cell.iter().copied().filter(|byte| *byte != b'\n'));
        Some(BASE64_STANDARD.decode(digits).expect("the server's base64 is valid"))
    }
}

/// Fits an error's hint to the queue. The usual hint for a missing privilege prints the grants of an outbox, and a
/// sequence that is behind has no hint at all.
pub(crate) fn with_queue_hint(mut error: SourceError) -> SourceError {
    let cause = error.source.as_ref().and_then(|cause| cause.downcast_ref::<tokio_postgres::Error>());
    let Some(rejection) = cause.and_then(tokio_postgres::Error::as_db_error) else { return error };

    let hint = if *rejection.code() == SqlState::INSUFFICIENT_PRIVILEGE {
        "grant the privilege (`postbox migrate queue --print --roles ROLE` prints the grants); a role that is subject to \
         row-level security needs BYPASSRLS"
    } else if rejection.constraint() == Some("queue_operation_pkey") {
        // Logical replication copies rows but not sequences, so a new row of `queue_operation` can repeat an id.
        "after logical replication, run `postbox rebase`"
    } else {
        return error;
    };

    error.message = format!("{}; hint: {hint}", error.problem());
    error
}
