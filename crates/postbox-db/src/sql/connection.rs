//! A connection that a task of its own drives. Requests run in the order of their calls, and run to their end even if
//! the caller is cancelled. A lost connection is never reopened, because the new server may have other rows.

use super::driver::{Driver, Request, drive};
use super::failure::attribute;
use super::plan::PollPlan;
use super::postgres;
use super::purpose::Purpose;
use super::row::{Row, Rows};
use super::zone::Zone;
#[cfg(feature = "mysql")]
use super::{failure::invalid_time_zone, mysql};
use crate::dialect::Dialect;
use crate::error::refused;
use crate::location::{Database, Location};
use postbox_engine::{SourceError, SourceErrorKind};
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::{Session, connect_bare};
use postbox_postgres::internal::shared::open_state_session;
use postbox_postgres::internal::url::PostgresUrl;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinHandle;

/// After this time, a connection that is closing is dropped.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A validated server address, with its credentials.
#[derive(Clone)]
pub enum Server {
    Postgres(PostgresUrl),
    #[cfg(feature = "mysql")]
    MySql(Box<crate::mysql::Target>),
}

impl Server {
    pub fn new(location: &Location) -> Result<Server, SourceError> {
        match location.database()? {
            Database::Postgres(url) => Ok(Server::Postgres(url)),
            #[cfg(feature = "mysql")]
            Database::MySql => Ok(Server::MySql(Box::new(crate::mysql::Target::new(location)?))),
            #[cfg(not(feature = "mysql"))]
            database @ Database::MySql => Err(database.not_built_error()),
            Database::Memory { .. } | Database::Sqlite(_) => Err(refused(
                "postbox reads an existing table only on PostgreSQL, MySQL and MariaDB; hint: use a postgres:// or \
                 mysql:// URL",
            )),
        }
    }

    pub fn postgres_url(&self) -> Option<&PostgresUrl> {
        match self {
            Server::Postgres(url) => Some(url),
            #[cfg(feature = "mysql")]
            Server::MySql(_) => None,
        }
    }

    pub fn dialect(&self) -> Dialect {
        match self {
            Server::Postgres(_) => Dialect::Postgres,
            #[cfg(feature = "mysql")]
            Server::MySql(_) => Dialect::MySql,
        }
    }
}

/// Dropping the connection closes it, which rolls back an open transaction.
pub struct Connection {
    requests: mpsc::UnboundedSender<Request>,
    task: JoinHandle<()>,
    pub(super) dialect: Dialect,
    /// Whether other clients of a proxy may use the server session between two transactions.
    pub is_shared: bool,
    /// The prepared statement that `poll` reuses. Only a relay with its own session on PostgreSQL has one.
    plan: Option<Mutex<PollPlan>>,
    /// The task's own session on PostgreSQL.
    session: Weak<Session>,
    pub is_borrowed: bool,
}

impl Connection {
    /// Connects, and configures the session. Without `time_zone`, it keeps the server's zone.
    pub async fn open(server: &Server, purpose: Purpose, time_zone: Option<&str>) -> Result<Connection, SourceError> {
        Connection::open_as(server, purpose, time_zone, purpose == Purpose::Relay).await
    }

    /// Like `open`. A process that `serves` a default schema on MySQL becomes the owner of what it uses there.
    #[cfg_attr(not(feature = "mysql"), allow(unused_variables, reason = "only MySQL has owners"))]
    pub async fn open_as(
        server: &Server,
        purpose: Purpose,
        time_zone: Option<&str>,
        serves: bool,
    ) -> Result<Connection, SourceError> {
        let time_zone = time_zone.map(Zone::parse).transpose()?;
        match server {
            Server::Postgres(url) => {
                let session = Box::pin(postgres::connect(url, purpose, time_zone)).await?;
                let is_shared = session.is_shared();
                Ok(Connection::spawn(Driver::Postgres(Arc::new(session)), Dialect::Postgres, purpose, is_shared))
            }
            #[cfg(feature = "mysql")]
            Server::MySql(target) => {
                let driver = Driver::MySql(Box::pin(target.connect_as(serves)).await?);
                let connection = Connection::spawn(driver, Dialect::MySql, purpose, false);
                connection.query("configure the connection", mysql::settings(purpose)).await?;
                if let Some(zone) = time_zone {
                    let set = connection.query("set the time zone", mysql::set_time_zone_sql(&zone)).await;
                    set.map_err(|error| if connection.is_closed() { error } else { invalid_time_zone(error) })?;
                }
                Ok(connection)
            }
        }
    }

    /// Connects to PostgreSQL, without verifying the server or configuring the session.
    pub async fn open_bare(url: &PostgresUrl) -> Result<Connection, SourceError> {
        let session = Box::pin(connect_bare(url)).await?;
        Ok(Connection::spawn(Driver::Postgres(Arc::new(session)), Dialect::Postgres, Purpose::Admin, false))
    }

    /// Uses a session that others may share, so each request must be a single statement.
    pub fn over(session: Arc<Session>) -> Connection {
        let is_shared = session.is_shared();
        Connection::spawn(Driver::Postgres(session), Dialect::Postgres, Purpose::Admin, is_shared)
    }

    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// The state connection that a relay in this process has open to the server. See the module `borrowed` for its limits.
    pub fn borrow_from_relay(server: &Server) -> Option<Connection> {
        let session = open_state_session(server.postgres_url()?)?;
        let driver = Driver::Borrowed(Arc::downgrade(&session));

        Some(Connection::spawn(driver, Dialect::Postgres, Purpose::Admin, session.is_shared()))
    }

    /// The PostgreSQL session, for the binary protocol. Use it only between requests. A borrowed connection has none.
    pub fn session(&self, action: &str) -> Result<Arc<Session>, SourceError> {
        self.session.upgrade().ok_or_else(|| lost(action))
    }

    /// Ends the session in the way that the protocol asks for, after the requests that were already made.
    pub async fn close(mut self) {
        // The task ends when the sender is dropped.
        self.requests = mpsc::unbounded_channel().0;
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, &mut self.task).await;
    }

    fn spawn(driver: Driver, dialect: Dialect, purpose: Purpose, is_shared: bool) -> Connection {
        let (requests, receiver) = mpsc::unbounded_channel();
        let plan = (dialect == Dialect::Postgres && purpose == Purpose::Relay && !is_shared).then(Mutex::default);
        let session = if let Driver::Postgres(session) = &driver { Arc::downgrade(session) } else { Weak::new() };
        let is_borrowed = matches!(driver, Driver::Borrowed(_));

        let task = tokio::spawn(drive(driver, receiver, purpose));
        Connection { requests, task, dialect, is_shared, plan, session, is_borrowed }
    }

    /// Attributes a rejected statement to a configuration key. An error of the connection stays as it is.
    pub fn blame(&self, error: SourceError, key: &str, hint: &str) -> SourceError {
        if self.is_closed() { error } else { attribute(error, key, hint) }
    }

    /// Whether the connection is lost. The task closes its channel before it reports that error.
    pub fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }

    /// Runs statements that are separated by semicolons, and returns the rows of all of them. `action` completes
    /// "could not ...". An error rolls back an open transaction.
    pub async fn query(&self, action: &'static str, sql: String) -> Result<Vec<Row>, SourceError> {
        Ok(self.request(action, vec![sql], Rows::default()).await?.rows)
    }

    /// Like `query`, for a single `SELECT` that is repeated many times a second with the same text.
    pub async fn poll(&self, action: &'static str, sql: String) -> Result<Vec<Row>, SourceError> {
        let Some(plan) = &self.plan else { return self.query(action, sql).await };

        let mut plan = plan.lock().await;
        let rows = self.query(action, plan.statements(sql)).await?;
        plan.confirm();
        Ok(rows)
    }

    /// Runs a query that returns exactly one row.
    pub async fn query_one(&self, action: &'static str, sql: String) -> Result<Row, SourceError> {
        let row = self.query(action, sql).await?.pop();
        row.ok_or_else(|| refused(format!("could not {action}: the row is missing; hint: run `postbox check`")))
    }

    /// Like `query`, but keeps at most `bytes_max` in memory. Also returns the size of all rows. The rows are `None` if
    /// there were several and they did not fit. With `is_strict`, a warning from MySQL or MariaDB that a function has
    /// failed, and has returned NULL or a cut value, is an error.
    pub async fn query_within(
        &self,
        action: &'static str,
        sql: String,
        bytes_max: usize,
        is_strict: bool,
    ) -> Result<(Option<Vec<Row>>, usize), SourceError> {
        let result = self.request(action, vec![sql], Rows::within(bytes_max, is_strict)).await?;
        let rows = if result.overflowed { None } else { Some(result.rows) };
        Ok((rows, result.bytes))
    }

    /// Runs statements in order, in one round trip unless they exceed MySQL's packet size.
    pub async fn batch(
        &self,
        action: &'static str,
        statements: impl IntoIterator<Item = String>,
    ) -> Result<Vec<Row>, SourceError> {
        // Half of the smallest default of max_allowed_packet.
        let part_max = if self.dialect == Dialect::MySql { 2 << 20 } else { usize::MAX };

        let mut parts: Vec<String> = Vec::new();
        for statement in statements {
            match parts.last_mut() {
                Some(part) if part.len() + statement.len() < part_max => part.extend([";\n", &statement]),
                _ => parts.push(statement),
            }
        }

        Ok(self.request(action, parts, Rows::default()).await?.rows)
    }

    /// Like `batch`, in one transaction.
    pub async fn transaction(&self, action: &'static str, statements: Vec<String>) -> Result<Vec<Row>, SourceError> {
        if self.is_borrowed {
            return self.batch(action, statements).await; // each of its requests is a transaction
        }

        self.batch(action, [vec!["BEGIN".into()], statements, vec!["COMMIT".into()]].into_iter().flatten()).await
    }

    /// Makes the server abandon each later query after `timeout`.
    pub async fn limit_queries(&self, timeout: Duration) -> Result<(), SourceError> {
        const ACTION: &str = "limit the query time";
        let millis = timeout.as_millis();

        if self.dialect == Dialect::Postgres {
            let session = self.session(ACTION)?;
            let setting = format!("statement_timeout = {millis}");
            return with_timeout(STATEMENT_TIMEOUT, ACTION, session.set(&[&setting])).await;
        }

        // Only MariaDB runs `/*M! .. */`, and only MySQL runs `/*!80000 .. */`. `autocommit` is already 1, and
        // gives either comment an assignment to follow.
        let seconds = timeout.as_secs_f64();
        let set_timeout = format!(
            "SET autocommit = 1 /*M! , max_statement_time = {seconds} */ /*!80000 , max_execution_time = {millis} */"
        );
        self.query(ACTION, set_timeout).await.map(drop)
    }

    /// The server's time, in microseconds since the Unix epoch.
    pub async fn now(&self) -> Result<i64, SourceError> {
        self.query_one("read the clock", format!("SELECT {}", self.dialect.now())).await?.int(0)
    }

    /// Hands a request to the connection's task, and waits for the reply.
    async fn request(&self, action: &'static str, parts: Vec<String>, rows: Rows) -> Result<Rows, SourceError> {
        let (reply, receiver) = oneshot::channel();
        let _ = self.requests.send(Request { action, parts, rows, reply }); // a failure drops `reply`

        receiver.await.unwrap_or_else(|_| Err(lost(action)))
    }
}

fn lost(action: &str) -> SourceError {
    let message = format!("could not {action}: the connection to the database was lost");
    SourceError::new(SourceErrorKind::Unavailable, message)
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}
