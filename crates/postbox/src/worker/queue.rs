//! A worker's calls of the queue's routines. Each has a deadline, and its connection is reused only after a success.

use super::protocol::{Failure, Lease, QueueDatabase, Reply, Request, Verdict, undecodable};
use super::settings::Settings;
use ::sqlx::pool::PoolConnection;
use ::sqlx::{Error, Pool};
use std::io;
use std::time::Duration;
use tokio::time::sleep;

/// The time that `fail_lease` may need to terminate a session that still holds the lease.
const TERMINATION_MAX: Duration = Duration::from_secs(3);

/// Longer than most connections take to open, so that the pool still grows.
const IDLE_POLL: Duration = Duration::from_millis(250);

/// One consumer's queue, during one run of a worker.
pub(super) struct Queue<DB: QueueDatabase> {
    pool: Pool<DB>,
    pub(super) settings: Settings,
    /// The consumer's name as a literal.
    consumer: String,
    /// The run's id as a literal.
    worker: String,
    /// The options of `join_queue` as a literal.
    declaration: String,
}

impl<DB: QueueDatabase> Queue<DB> {
    pub(super) fn new(pool: Pool<DB>, settings: Settings) -> Queue<DB> {
        let id = uuid::Uuid::now_v7();
        let consumer = DB::literal(&settings.consumer);
        let worker = DB::literal(&id.to_string());
        let declaration = DB::literal(&settings.declaration.to_json(id, &settings.external, settings.timeout));
        Queue { pool, settings, consumer, worker, declaration }
    }

    pub(super) async fn declare(&self) -> Result<(), Error> {
        self.check_owner().await?;

        let Queue { consumer, declaration, settings, .. } = self;
        let claimant = DB::claimant_argument(settings.is_schema_set);
        let call = format!("{}.join_queue({consumer}, {declaration}{claimant})", settings.schema);

        self.query(DB::declare_sql(&call), self.settings.statement_timeout).await.map(drop)
    }

    /// Fails if the default schema belongs to another installation.
    async fn check_owner(&self) -> Result<(), Error> {
        let Some(sql) = DB::check_owner_sql(&self.consumer).filter(|_| !self.settings.is_schema_set) else {
            return Ok(());
        };

        // A failed login has the same error number as a dropped definer, so only the call's own error is judged.
        let mut borrowed = self.borrow().await?;
        let result = within(self.settings.statement_timeout, DB::query(borrowed.connection(), sql)).await;

        result.map(drop).or_else(DB::judge_owner_check)?;
        borrowed.give_back();
        Ok(())
    }

    /// Takes leases, and sends the worker's heartbeat.
    pub(super) async fn dispatch(&self, request: &Request) -> Result<Reply, Error> {
        let Queue { consumer, worker, settings, .. } = self;
        let Settings { schema, concurrency, statement_timeout, .. } = settings;
        let batch = settings.batch.unwrap_or(1);
        let name = DB::literal(&settings.name);
        let held = DB::literal(&request.held);
        let max = request.max;
        let report = DB::literal(&serde_json::to_string(&request.report).expect("a report is JSON"));

        let sql = format!(
            "CALL {schema}.dispatch_leases({consumer}, {worker}, {name}, {concurrency}, {held}, {max}, {batch}, {report})"
        );
        let mut borrowed = self.borrow().await?;
        let rows = within(*statement_timeout, DB::query(borrowed.connection(), DB::in_unicode(sql))).await?;
        let events = within(*statement_timeout, DB::leased(borrowed.connection(), schema, consumer, &rows)).await?;
        borrowed.give_back();

        // There is no status if the consumer was removed during the call. The next call reports that.
        let status = rows.first().map(|row| DB::text(row, "status")).transpose()?.flatten();
        let status = status.map(|json| serde_json::from_str(&json)).transpose().map_err(undecodable)?;

        Ok(Reply { leases: Lease::group(events), status: status.unwrap_or_default() })
    }

    /// Ends the transactions of frozen workers, on a server whose `dispatch_leases` cannot do that.
    pub(super) async fn end_frozen(&self) -> Result<(), Error> {
        let Some(routine) = DB::END_FROZEN else { return Ok(()) };

        let sql = format!("CALL {}.{routine}({})", self.settings.schema, self.consumer);
        self.query(sql, self.settings.statement_timeout).await.map(drop)
    }

    /// Ends a failed lease. The routine decides what becomes of its events, given the failure's kind, its SQLSTATE (`code`)
    /// and MySQL's error `number`.
    pub(super) async fn fail(&self, lease: &Lease, failure: &Failure) -> Result<Verdict, Error> {
        let schema = &self.settings.schema;
        let id = DB::literal(&lease.id);
        let kind = failure.kind.name();
        let code = DB::literal(&failure.code);
        let reason = DB::literal(&failure.reason);
        let seconds = failure.kind.delay().unwrap_or_default().as_secs_f64();

        let sql = format!("CALL {schema}.fail_lease({id}, '{kind}', {code}, {}, {reason}, {seconds})", failure.number);
        let timeout = self.settings.statement_timeout.saturating_add(TERMINATION_MAX);
        let row = self.query(sql, timeout).await?.pop().ok_or(Error::RowNotFound)?;

        Ok(Verdict {
            outcome: DB::text(&row, "outcome")?.unwrap_or_default(),
            note: DB::text(&row, "note")?,
            is_dead: DB::boolean(&row, "is_dead")?,
        })
    }

    /// Returns all of the worker's leases to the queue, apart from those that are `done`.
    ///
    /// Those have succeeded without a transaction, but could not be reported. Returning them would repeat their handlers
    /// at once.
    pub(super) async fn leave(&self, done: &[String]) -> Result<(), Error> {
        // `held` maps each lease to the milliseconds for which it has run. A null would mean that it has not begun.
        let held = serde_json::Value::from_iter(done.iter().map(|lease| (lease, 0)));
        let held = DB::literal(&held.to_string());

        let sql = format!("CALL {}.leave_queue({}, {}, {held})", self.settings.schema, self.consumer, self.worker);
        self.query(sql, self.settings.statement_timeout).await.map(drop)
    }

    pub(super) async fn borrow(&self) -> Result<Borrowed<DB>, Error> {
        let timeout = self.settings.statement_timeout;
        let connection = tokio::select! {
            biased; // the usual way comes first, and either connection beats the deadline
            acquired = self.pool.acquire() => acquired?,
            idle = self.next_idle() => idle,
            () = sleep(timeout) => return Err(Error::PoolTimedOut),
        };
        Ok(Borrowed { connection: Some(connection), timeout })
    }

    /// While the server refuses further connections, `Pool::acquire` keeps connecting, and ignores those that become idle.
    async fn next_idle(&self) -> PoolConnection<DB> {
        loop {
            sleep(IDLE_POLL).await;
            if let Some(connection) = self.pool.try_acquire() {
                return connection;
            }
        }
    }

    async fn query(&self, sql: String, timeout: Duration) -> Result<Vec<DB::Row>, Error> {
        let mut borrowed = self.borrow().await?;
        let rows = within(timeout, DB::query(borrowed.connection(), sql)).await?;
        borrowed.give_back();
        Ok(rows)
    }
}

/// A connection of the pool, which is closed unless it is given back. After a timeout or a cancellation, it may still have a
/// running statement or an open transaction.
pub(super) struct Borrowed<DB: QueueDatabase> {
    connection: Option<PoolConnection<DB>>,
    timeout: Duration,
}

impl<DB: QueueDatabase> Borrowed<DB> {
    pub(super) fn connection(&mut self) -> &mut DB::Connection {
        self.connection.as_mut().expect("the connection is present until it is given back")
    }

    /// Returns the connection to the pool. sqlx pings it first and sets no deadline, so without the timeout an unresponsive
    /// connection would count against the pool's limit forever.
    pub(super) fn give_back(mut self) {
        if let Some(mut connection) = self.connection.take() {
            tokio::spawn(tokio::time::timeout(self.timeout, connection.return_to_pool()));
        }
    }
}

impl<DB: QueueDatabase> Drop for Borrowed<DB> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            drop(connection.detach());
        }
    }
}

/// Awaits a statement, and reports a timeout as an I/O error.
pub(super) async fn within<T>(
    timeout: Duration,
    statement: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no reply within {timeout:?}"));
    tokio::time::timeout(timeout, statement).await.map_err(timed_out)?
}
