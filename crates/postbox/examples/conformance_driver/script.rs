//! The handler of `script`, which misuses its transaction on command, and that of `call`, which has none.
//!
//! `script` and `call` are event types. Their payload is a JSON array of commands, which the handler runs in order.
//! The suite in `clients/conformance` defines the commands for all libraries, and waits for the lines on stderr.

use futures_util::future::{BoxFuture, FutureExt, TryFutureExt};
use postbox::worker::{HandlerError, QueuedEvent};
use postbox::{Event, Outbox};
use sqlx::{Acquire, AssertSqlSafe, Database, Executor, MySql, Pool, Postgres, Transaction};
use std::time::{Duration, SystemTime};

/// Reports that the handler's future was dropped, which is how Rust cancels it.
struct Cancelled;

impl Drop for Cancelled {
    fn drop(&mut self) {
        eprintln!("handler cancelled");
    }
}

type Step<'a> = BoxFuture<'a, Result<(), HandlerError>>;

/// Publishes an event with the next sequence number of the aggregate `script/ID`. Each database has its own outbox type.
pub(crate) trait Forward: Database {
    fn forward<'a>(tx: &'a mut Transaction<'_, Self>, schema: &'a str, id: &'a str) -> Step<'a>;
}

impl Forward for Postgres {
    fn forward<'a>(tx: &'a mut Transaction<'_, Self>, schema: &'a str, id: &'a str) -> Step<'a> {
        Box::pin(async move {
            let outbox = Outbox::new(schema);
            let seq = outbox.next_seq(&mut *tx, "script", id).await?;
            outbox.publish(tx, &forwarded(id, seq)).await?;
            Ok(())
        })
    }
}

impl Forward for MySql {
    fn forward<'a>(tx: &'a mut Transaction<'_, Self>, schema: &'a str, id: &'a str) -> Step<'a> {
        Box::pin(async move {
            let outbox = postbox::mysql::Outbox::new(schema);
            let seq = outbox.next_seq(tx, "script", id).await?;
            outbox.publish(tx, &forwarded(id, seq)).await?;
            Ok(())
        })
    }
}

fn forwarded(id: &str, seq: i64) -> Event {
    Event::new("script", id, "forwarded").aggregate_seq(seq)
}

/// What the commands need beside the handler's transaction.
pub(crate) struct Scripts<DB: Database> {
    pub(crate) pool: Pool<DB>,
    pub(crate) schema: String,
}

impl<DB: Forward> Scripts<DB>
where
    for<'c> &'c mut DB::Connection: Executor<'c>,
{
    pub(crate) async fn run(&self, tx: &mut Transaction<'_, DB>, event: &QueuedEvent) -> Result<(), HandlerError> {
        for line in event.json::<Vec<String>>()? {
            let (command, sql) = line.split_once(' ').unwrap_or((&line, ""));
            match command {
                "sql" => execute(tx, sql).await?,
                "swallow" => {
                    let _ = execute(tx, sql).await;
                }
                "commit" | "rollback" => execute(tx, command).await?, // the methods need to own the transaction
                "nest" | "undo" => {
                    let mut nested = tx.begin().await?;
                    execute(&mut nested, sql).await?;
                    // `undo` drops the nested transaction, which rolls it back.
                    if command == "nest" {
                        nested.commit().await?;
                    }
                }
                "serializable" => execute(tx, &format!("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; {sql}")).await?,
                "describe" => {
                    let millis = event.published_at.duration_since(SystemTime::UNIX_EPOCH)?.as_millis();
                    let values = format!("'{}', '{millis} {}'", event.event_id, event.is_backfill);
                    execute(tx, &format!("INSERT INTO effect (event_id, detail) VALUES ({values})")).await?;
                }
                "publish" => DB::forward(tx, &self.schema, sql).await?,
                "elsewhere" => {
                    let mut other = self.pool.begin().await?;
                    DB::forward(&mut other, &self.schema, sql).await?;
                    other.commit().await?;
                }
                // In other languages, `late` uses the transaction from a task that outlives the handler. That does not compile
                // in Rust, so this only prints the line that the suite expects.
                "late" => eprintln!("late work ended"),
                // The commands after `first` run only on the first attempt. A retry succeeds here.
                "first" if event.attempts > 0 => break,
                _ => step(command, sql).await?,
            }
        }
        Ok(())
    }
}

pub(crate) async fn call(event: QueuedEvent) -> Result<(), HandlerError> {
    eprintln!("call {};", event.event_id);
    run_without_transaction(&event).await
}

pub(crate) async fn run_without_transaction(event: &QueuedEvent) -> Result<(), HandlerError> {
    for line in event.json::<Vec<String>>()? {
        match line.split_once(' ').unwrap_or((&line, "")) {
            ("first", _) if event.attempts > 0 => break,
            (command, argument) => step(command, argument).await?,
        }
    }
    Ok(())
}

/// Runs a command that needs no transaction.
async fn step(command: &str, argument: &str) -> Result<(), HandlerError> {
    match command {
        // Both commands block until the worker cancels the handler. Only `wait` reports the cancellation.
        "hang" => std::future::pending().await,
        "wait" => {
            let _report = Cancelled;
            std::future::pending::<()>().await;
        }
        "until" => {
            while !std::fs::exists(argument)? {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        "first" => {}
        "fail" => return Err("it failed".into()),
        "later" => return Err(HandlerError::later(Duration::from_secs_f64(argument.parse()?), "it is too early")),
        "pause" => return Err(HandlerError::pause_consumer(Duration::from_secs_f64(argument.parse()?), "it is down")),
        "exit" => panic!("the handler ends its thread"),
        "permanent" => return Err(HandlerError::permanent("it failed")),
        _ => panic!("unknown command {command}"),
    }
    Ok(())
}

/// Boxed, because the compiler cannot otherwise prove that the generic future is `Send`.
pub(crate) fn execute<'a, DB: Database>(tx: &'a mut Transaction<'_, DB>, sql: &str) -> BoxFuture<'a, sqlx::Result<()>>
where
    for<'c> &'c mut DB::Connection: Executor<'c>,
{
    (&mut **tx).execute(AssertSqlSafe(sql.to_owned())).map_ok(drop).boxed()
}
