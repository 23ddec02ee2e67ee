//! A worker's own connection. The driver sends BEGIN and COMMIT each in a message of its own, and a message more is a tenth of a short
//! transaction. So the driver is told of one transaction that never ends; those that the server has are begun and ended here, in messages
//! that also say what must be said anyway.

use crate::{Error, Tx};
use postbox::{EventId, InOrder, Inbox};
use sqlx::{AssertSqlSafe, Executor, PgPool};
use std::time::{Duration, Instant};

/// For figures of what a transaction costs; not for use.
#[doc(hidden)]
pub struct Session {
    tx: Tx<'static>,
    begin: String,
    prepare: String,
    execute: String,
    inbox: Inbox,
    /// For so many events the inbox is asked in a message of its own.
    careful: u32,
    /// The end of its last transaction.
    used: Instant,
}

/// Duplicates come in crowds, as after a change of partitions.
const CAREFUL: u32 = 1_000;
/// A session that was silent for longer may have been forgotten on the way, and answer nothing.
const FRESH: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// For this transaction alone: a pooler may give the session to others.
pub(crate) fn begin(effect_timeout: Duration) -> String {
    format!("BEGIN; SET LOCAL statement_timeout = {}", effect_timeout.as_millis().clamp(1, 1_000_000_000))
}

fn is(error: &sqlx::Error, state: &str) -> bool {
    error.as_database_error().and_then(|error| error.code()).as_deref() == Some(state)
}

/// Connections made as the pool makes its own, beside them. Those of the application may have a transaction open that nobody knows of: the driver
/// leaves it there when who begins one is dropped meanwhile.
pub(crate) fn own(pool: &PgPool, connections: u32) -> PgPool {
    let options = pool.options().clone().min_connections(0).max_connections(connections);
    options.connect_lazy_with(pool.connect_options().as_ref().clone())
}

impl Session {
    /// On a connection of its own.
    pub async fn open(pool: &PgPool, inbox: &Inbox, effect_timeout: Duration) -> Result<Session, sqlx::Error> {
        let mut tx = own(pool, 1).begin().await?;
        tx.execute("COMMIT").await?;
        let (name, prepare) = inbox.prepare_statement();
        match tx.execute(AssertSqlSafe(&*prepare)).await {
            Err(error) if !is(&error, "42P05") => return Err(error), // not where a pooler's session has it
            _ => {}
        }
        let (begin, execute) = (begin(effect_timeout), format!("EXECUTE {name}"));
        Ok(Session { tx, begin, prepare, execute, inbox: inbox.clone(), careful: 0, used: Instant::now() })
    }

    pub fn tx(&mut self) -> &mut Tx<'static> {
        &mut self.tx
    }

    pub async fn begin(&mut self) -> Result<(), sqlx::Error> {
        self.tx.execute(AssertSqlSafe(&*self.begin)).await.map(drop)
    }

    /// For several events. They lock rows in any order, and the server would take a second to find each deadlock, and might end the
    /// application's own transaction for it: so a batch gives way long before.
    pub(crate) async fn begin_batch(&mut self) -> Result<(), sqlx::Error> {
        self.tx.execute(AssertSqlSafe(format!("{}; SET LOCAL lock_timeout = '100ms'", self.begin))).await.map(drop)
    }

    /// Begins a transaction with the event accepted. False: it is a duplicate, and there is no transaction.
    pub async fn accept(&mut self, event_id: EventId) -> Result<bool, Error> {
        let is_new = if self.careful > 0 {
            self.careful -= 1;
            self.begin().await?;
            self.inbox.accept(&mut self.tx, event_id).await?
        } else {
            self.begin_with(event_id).await?
        };
        if is_new {
            self.inbox.expire(&mut self.tx, event_id).await?;
        } else {
            self.careful = CAREFUL;
            self.roll_back().await?;
        }
        Ok(is_new)
    }

    /// In one message. The server takes a duplicate for an error, and writes it into its log.
    async fn begin_with(&mut self, event_id: EventId) -> Result<bool, sqlx::Error> {
        let begin = format!("{}; {} ('{event_id}')", self.begin, self.execute);
        let mut accepted = self.tx.execute(AssertSqlSafe(&*begin)).await;
        if accepted.as_ref().is_err_and(|error| is(error, "26000")) {
            // Another session of a pooler.
            let prepare = format!("ROLLBACK; {}; {begin}", self.prepare);
            accepted = self.tx.execute(AssertSqlSafe(prepare)).await;
        }
        match accepted {
            Err(error) if is(&error, "23505") => {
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
        self.used.elapsed() < FRESH
    }

    /// Fails where an effect went on after an error of the database: COMMIT alone would be a ROLLBACK without a word.
    pub async fn commit(&mut self) -> Result<(), sqlx::Error> {
        self.tx.execute("SET CONSTRAINTS ALL IMMEDIATE; COMMIT").await?;
        self.used = Instant::now();
        Ok(())
    }

    /// Dropped in the middle of a transaction, the session rolls it back as well, at once.
    pub async fn roll_back(&mut self) -> Result<(), sqlx::Error> {
        self.tx.execute("ROLLBACK").await?;
        self.used = Instant::now();
        Ok(())
    }

    /// Between two transactions. Else the driver would end the one that it knows of, and the server warn of it.
    pub async fn close(mut self) {
        let closed = async {
            self.tx.execute("BEGIN").await?;
            self.tx.rollback().await
        };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, closed).await; // where the server is away, it has ended it
    }
}
