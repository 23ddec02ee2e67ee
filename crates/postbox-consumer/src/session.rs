//! A worker's dedicated database connection.
//!
//! sqlx uses a round trip each for BEGIN and COMMIT, and one round trip costs about 10% of a short transaction. So sqlx
//! sees a single transaction that never ends, and this module sends the real BEGIN and COMMIT together with statements
//! that are needed anyway.

use crate::{Error, Tx};
use postbox::{EventId, InOrder, Inbox};
use sqlx::{AssertSqlSafe, Executor, PgPool};
use std::time::{Duration, Instant};

/// Public only for tests. Do not use it in applications.
#[doc(hidden)]
pub struct Session {
    tx: Tx<'static>,
    begin: String,
    prepare: String,
    execute: String,
    inbox: Inbox,
    /// How many more events are accepted in a separate round trip, in which a duplicate raises no error.
    slow_path_events: u32,
    /// When the last transaction ended.
    last_used: Instant,
}

/// How many events take the slow path after a duplicate. Duplicates arrive in bursts, for example after a rebalance.
const SLOW_PATH_EVENTS: u32 = 1_000;
/// A session that was idle for longer is replaced, because the network may have dropped it silently.
const IDLE_MAX: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

// The SQLSTATEs that a session handles itself.
const UNIQUE_VIOLATION: &str = "23505";
const UNKNOWN_PREPARED_STATEMENT: &str = "26000";
const DUPLICATE_PREPARED_STATEMENT: &str = "42P05";

/// Returns the SQL that begins a transaction. It uses `SET LOCAL`, because a pooler may share the session.
/// The timeout is clamped, because 0 would disable it, and PostgreSQL accepts only a 32-bit number.
pub(crate) fn begin(effect_timeout: Duration) -> String {
    format!("BEGIN; SET LOCAL statement_timeout = {}", effect_timeout.as_millis().clamp(1, 1_000_000_000))
}

fn has_sqlstate(error: &sqlx::Error, state: &str) -> bool {
    error.as_database_error().and_then(|error| error.code()).as_deref() == Some(state)
}

/// Creates a separate pool with the options of `pool`. The application's connections may carry a leaked transaction,
/// because sqlx leaves one open when a future is dropped during `BEGIN`.
pub(crate) fn dedicated_pool(pool: &PgPool, connections: u32) -> PgPool {
    let options = pool.options().clone().min_connections(0).max_connections(connections);
    options.connect_lazy_with(pool.connect_options().as_ref().clone())
}

impl Session {
    /// Opens a session on a new connection, with the options of `pool`.
    pub async fn open(pool: &PgPool, inbox: &Inbox, effect_timeout: Duration) -> Result<Session, sqlx::Error> {
        let mut tx = dedicated_pool(pool, 1).begin().await?;
        // This ends the transaction on the server, while sqlx still considers it open.
        tx.execute("COMMIT").await?;

        let (name, prepare) = inbox.prepare_statement();
        match tx.execute(AssertSqlSafe(&*prepare)).await {
            // A pooler's server session may already have the prepared statement.
            Err(error) if !has_sqlstate(&error, DUPLICATE_PREPARED_STATEMENT) => return Err(error),
            _ => {}
        }

        let begin = begin(effect_timeout);
        let execute = format!("EXECUTE {name}");
        Ok(Session {
            tx,
            begin,
            prepare,
            execute,
            inbox: inbox.clone(),
            slow_path_events: 0,
            last_used: Instant::now(),
        })
    }

    pub fn tx(&mut self) -> &mut Tx<'static> {
        &mut self.tx
    }

    pub async fn begin(&mut self) -> Result<(), sqlx::Error> {
        self.tx.execute(AssertSqlSafe(&*self.begin)).await.map(drop)
    }

    /// Begins a transaction with a short lock timeout. Batches lock rows in arbitrary order and can deadlock.
    /// PostgreSQL takes a second to detect that and might abort the application's transaction, so the batch gives up
    /// first.
    pub(crate) async fn begin_batch(&mut self) -> Result<(), sqlx::Error> {
        self.tx.execute(AssertSqlSafe(format!("{}; SET LOCAL lock_timeout = '100ms'", self.begin))).await.map(drop)
    }

    /// Begins a transaction and records the event's id in the inbox. For a duplicate, rolls back and returns `false`.
    pub async fn accept(&mut self, event_id: EventId) -> Result<bool, Error> {
        let is_new = if self.slow_path_events > 0 {
            self.slow_path_events -= 1;
            self.begin().await?;
            self.inbox.accept(&mut self.tx, event_id).await?
        } else {
            self.begin_and_accept(event_id).await?
        };

        if is_new {
            // For about one id in a thousand, this deletes some expired inbox rows. The event's own row stays.
            self.inbox.expire(&mut self.tx, event_id).await?;
        } else {
            self.slow_path_events = SLOW_PATH_EVENTS;
            self.roll_back().await?;
        }
        Ok(is_new)
    }

    /// The fast path: one round trip. PostgreSQL logs a duplicate as a unique violation.
    async fn begin_and_accept(&mut self, event_id: EventId) -> Result<bool, sqlx::Error> {
        // Several statements in one query cannot have parameters. The id is a UUID, so it needs no escaping.
        let begin = format!("{}; {} ('{event_id}')", self.begin, self.execute);
        let mut accepted = self.tx.execute(AssertSqlSafe(&*begin)).await;
        if accepted.as_ref().is_err_and(|error| has_sqlstate(error, UNKNOWN_PREPARED_STATEMENT)) {
            // A pooler has switched to a server session that lacks the prepared statement.
            let prepare = format!("ROLLBACK; {}; {begin}", self.prepare);
            accepted = self.tx.execute(AssertSqlSafe(prepare)).await;
        }

        // This path bypasses `Inbox::accept`, so it updates the inbox's counters itself.
        match accepted {
            Err(error) if has_sqlstate(&error, UNIQUE_VIOLATION) => {
                self.inbox.count(InOrder::Duplicate, 1);
                Ok(false)
            }
            accepted => {
                accepted?;
                self.inbox.count(InOrder::Apply, 1);
                Ok(true)
            }
        }
    }

    pub(crate) fn is_fresh(&self) -> bool {
        self.last_used.elapsed() < IDLE_MAX
    }

    /// Commits. The extra statement fails if the handler ignored a database error, where a bare COMMIT would silently
    /// roll back.
    pub async fn commit(&mut self) -> Result<(), sqlx::Error> {
        self.tx.execute("SET CONSTRAINTS ALL IMMEDIATE; COMMIT").await?;
        self.last_used = Instant::now();
        Ok(())
    }

    /// Rolls back. Dropping the session during a transaction also rolls back immediately.
    pub async fn roll_back(&mut self) -> Result<(), sqlx::Error> {
        self.tx.execute("ROLLBACK").await?;
        self.last_used = Instant::now();
        Ok(())
    }

    /// Closes the session between transactions. The BEGIN matches the ROLLBACK that sqlx sends, which would otherwise
    /// cause a server warning.
    pub async fn close(mut self) {
        let closed = async {
            self.tx.execute("BEGIN").await?;
            self.tx.rollback().await
        };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, closed).await; // an unreachable server needs no clean close
    }
}
