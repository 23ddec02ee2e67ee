//! A worker's calls of the queue's routines. Each has a deadline, and its connection is reused only after a success.

use super::HandlerError;
use super::protocol::{Lease, Outcome, QueueDatabase, Version};
use super::settings::Settings;
use ::sqlx::pool::PoolConnection;
use ::sqlx::{Error, Pool};
use std::io;
use std::time::Duration;

/// The time that `end_lease` may need to terminate a session that still holds the lease.
const SEIZING_MAX: Duration = Duration::from_secs(3);
/// The queue stores no more of an error.
const REASON_CHARS_MAX: usize = 4_000;

/// One consumer's queue, during one run of a worker.
pub(super) struct Queue<DB: QueueDatabase> {
    pool: Pool<DB>,
    pub(super) settings: Settings,
    /// The consumer's name as a literal.
    consumer: String,
    /// The run's id as a literal.
    worker: String,
    /// The options of `declare_consumer` as a literal, if the worker declares its consumer.
    declaration: Option<String>,
}

impl<DB: QueueDatabase> Queue<DB> {
    pub(super) fn new(pool: Pool<DB>, settings: Settings) -> Queue<DB> {
        let id = uuid::Uuid::now_v7();
        let consumer = DB::literal(&settings.consumer);
        let worker = DB::literal(&id.to_string());
        let declaration = settings.declaration.as_ref().map(|declaration| DB::literal(&declaration.to_json(id)));
        Queue { pool, settings, consumer, worker, declaration }
    }

    /// Sends nothing if the worker has no declaration.
    pub(super) async fn declare(&self) -> Result<(), Error> {
        let Some(options) = &self.declaration else { return Ok(()) };

        let call = format!("{}.declare_consumer({}, {options})", self.settings.schema, self.consumer);
        self.ask(DB::declare_sql(&call), self.settings.statement_timeout).await.map(drop)
    }

    pub(super) async fn dispatch(&self, held: &str, max: usize) -> Result<Vec<Lease>, Error> {
        let Queue { consumer, worker, settings: Settings { schema, name, concurrency, batch, .. }, .. } = self;
        let name = DB::literal(name);
        let held = DB::literal(held);

        let call = format!("{schema}.dispatch({consumer}, {worker}, {name}, {concurrency}, {held}, {max}, {batch})");
        self.lease(call, Version::Guarded).await
    }

    pub(super) async fn take(&self) -> Result<Vec<Lease>, Error> {
        let Settings { schema, batch, .. } = &self.settings;
        self.lease(format!("{schema}.take({}, {batch})", self.consumer), Version::First).await
    }

    pub(super) async fn end(&self, lease: &Lease, error: &HandlerError) -> Result<(), Error> {
        let schema = &self.settings.schema;
        let id = DB::literal(&lease.id);
        let reason = String::from_iter(error.to_string().chars().take(REASON_CHARS_MAX));
        let reason = DB::literal(&reason.replace('\0', "\\0"));
        let seconds = error.delay().unwrap_or_default().as_secs_f64();

        let own = DB::OWN_TRANSACTION;
        let sql = match (lease.version, error.outcome()) {
            (Version::First, Outcome::Deferred(_)) => format!("{own} SELECT {schema}.defer({id}, {seconds}, {reason})"),
            (Version::First, _) => format!("{own} SELECT {schema}.fail({id}, {reason})"),
            (_, outcome) => format!("CALL {schema}.end_lease({id}, '{}', {reason}, {seconds})", outcome.name()),
        };
        self.ask(sql, self.settings.statement_timeout.saturating_add(SEIZING_MAX)).await.map(drop)
    }

    pub(super) async fn is_lost(&self, lease: &Lease) -> Result<bool, Error> {
        let sql = format!("CALL {}.check_lease({})", self.settings.schema, DB::literal(&lease.id));
        self.ask(sql, self.settings.statement_timeout).await
    }

    pub(super) async fn is_drained(&self) -> Result<bool, Error> {
        let sql = format!("{} {}.is_drained({})", DB::CALL, self.settings.schema, self.consumer);
        self.ask(sql, self.settings.statement_timeout).await
    }

    /// The worker holds no lease any more.
    pub(super) async fn leave(&self) -> Result<(), Error> {
        let sql = format!("CALL {}.leave_queue({}, {}, '{{}}')", self.settings.schema, self.consumer, self.worker);
        self.ask(sql, self.settings.statement_timeout).await.map(drop)
    }

    pub(super) async fn borrow(&self) -> Result<Borrowed<DB>, Error> {
        let timeout = self.settings.statement_timeout;
        let connection =
            tokio::time::timeout(timeout, self.pool.acquire()).await.map_err(|_| Error::PoolTimedOut)??;
        Ok(Borrowed { connection: Some(connection), timeout })
    }

    async fn lease(&self, call: String, version: Version) -> Result<Vec<Lease>, Error> {
        let mut borrowed = self.borrow().await?;
        let rows = within(self.settings.statement_timeout, DB::lease(borrowed.connection(), call, version)).await?;
        borrowed.give_back();
        Ok(Lease::group(rows, version))
    }

    async fn ask(&self, sql: String, timeout: Duration) -> Result<bool, Error> {
        let mut borrowed = self.borrow().await?;
        let answer = within(timeout, DB::ask(borrowed.connection(), sql)).await?;
        borrowed.give_back();
        Ok(answer)
    }
}

/// A connection of the pool, which is closed unless it is given back.
pub(super) struct Borrowed<DB: QueueDatabase> {
    connection: Option<PoolConnection<DB>>,
    timeout: Duration,
}

impl<DB: QueueDatabase> Borrowed<DB> {
    pub(super) fn connection(&mut self) -> &mut DB::Connection {
        self.connection.as_mut().expect("the connection is present until it is given back")
    }

    /// sqlx pings a returning connection without a deadline, so a silent one would keep its place in the pool.
    pub(super) fn give_back(mut self) {
        if let Some(mut connection) = self.connection.take() {
            tokio::spawn(tokio::time::timeout(self.timeout, connection.return_to_pool()));
        }
    }
}

impl<DB: QueueDatabase> Drop for Borrowed<DB> {
    fn drop(&mut self) {
        drop(self.connection.take().map(PoolConnection::detach));
    }
}

pub(super) async fn within<T>(
    timeout: Duration,
    statement: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let silence = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no reply within {timeout:?}"));
    tokio::time::timeout(timeout, statement).await.map_err(silence)?
}
