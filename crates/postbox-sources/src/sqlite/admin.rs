//! What people ask of a SQLite outbox: see [`crate::admin`](mod@crate::admin). Works while no relay runs, and disturbs none that does.

use super::connection::Database;
use super::error::{Failure, refused};
use super::repair::require_intact;
use crate::admin::{Finding, StreamStatus, Trace};
use postbox::schema::SQLITE;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{Closed, SourceError, View};
use rusqlite::{Connection, OpenFlags, Row, Transaction, TransactionBehavior, params};
use std::path::Path;
use std::time::Duration;

/// Pending events are counted one by one up to here.
const EXACT_MAX: i64 = 10_000;

/// One row per stream that a relay ever worked for.
pub async fn status(path: &Path, schema: &str) -> Result<Vec<StreamStatus>, SourceError> {
    ask(path, schema, "read the status", |database, c| {
        let sql = "SELECT stream, owner, oldest_unpublished, pending, retry, waiting, delayed, dead, oldest_held, oldest_dead,
            last_settled, last_error, replay, oldest_pending FROM \"postbox_lag\" ORDER BY stream";
        let mut statement = c.prepare(&database.sql(sql))?;
        let streams = statement.query_map([], stream_status)?.collect::<rusqlite::Result<Vec<_>>>()?;
        let count = |stream| count_pending(database, c, stream);
        streams.into_iter().map(count).collect()
    })
    .await
}

/// What became of an event, in each stream; empty when the log does not have it. Any spelling of the UUID will do.
pub async fn trace(path: &Path, schema: &str, event_id: &str) -> Result<Vec<Trace>, SourceError> {
    let event_id = uuid::Uuid::try_parse(event_id).map_or(event_id.to_owned(), |id| id.hyphenated().to_string());
    ask(path, schema, "trace the event", move |database, c| {
        let sql =
            "SELECT stream, state, written_at, sent_at, published_at, relay, attempts, error, operator FROM \"postbox_trace\"
            WHERE event_id = ?1 ORDER BY stream, replay";
        let mut statement = c.prepare(&database.sql(sql))?;
        let trace = |r: &Row<'_>| {
            Ok(Trace {
                stream: r.get::<_, Option<String>>(0)?.unwrap_or_default(),
                state: r.get(1)?,
                written_at: r.get(2)?,
                sent_at: r.get(3)?,
                published_at: r.get(4)?,
                relay: r.get(5)?,
                attempts: r.get(6)?,
                error: r.get(7)?,
                operator: r.get(8)?,
            })
        };
        Ok(statement.query_map([event_id], trace)?.collect::<rusqlite::Result<_>>()?)
    })
    .await
}

/// See [`crate::Watcher::round_trips`].
pub(crate) async fn round_trips(
    path: &Path,
    schema: &str,
    event_id: &str,
) -> Result<Vec<(String, Duration)>, SourceError> {
    let event_id = event_id.to_owned();
    ask(path, schema, "trace the event", move |database, c| {
        let sql = "SELECT stream, max((julianday(published_at) - julianday(written_at)) * 86400.0, 0.0) FROM \"postbox_trace\"
            WHERE event_id = ?1 AND published_at IS NOT NULL";
        let mut statement = c.prepare(&database.sql(sql))?;
        let took = |r: &Row<'_>| Ok((r.get(0)?, Duration::from_secs_f64(r.get(1)?)));
        Ok(statement.query_map([event_id], took)?.collect::<rusqlite::Result<_>>()?)
    })
    .await
}

/// Writes one event in a transaction of its own; when it returns, the event is on the disk.
pub async fn publish(path: &Path, schema: &str, event: &postbox::Event) -> Result<(), SourceError> {
    let (outbox, event) = (postbox::rusqlite::Outbox::new(schema), event.clone());
    ask(path, schema, "write the event", move |_, c| {
        c.pragma_update(None, "synchronous", "FULL")?;
        let tx = Transaction::new_unchecked(c, TransactionBehavior::Immediate)?;
        outbox.publish(&tx, &event).map_err(|e| refused(e.to_string()).caused_by(e))?;
        Ok(tx.commit()?)
    })
    .await
}

/// Looks at all that a relay needs of the file; changes nothing.
pub async fn check(path: &Path, schema: &str) -> Vec<Finding> {
    let (file, prefix) = (path.to_owned(), schema.to_owned());
    let checked = tokio::task::spawn_blocking(move || check_file(&file, &prefix)).await;
    checked.unwrap_or_else(|e| vec![bad(format!("{}: {e}", path.display()), None)])
}

fn check_file(path: &Path, schema: &str) -> Vec<Finding> {
    let database = match Database::open_unchecked(path, schema, OpenFlags::empty()) {
        Ok(database) => database,
        Err(e) => return vec![bad(e.to_string(), None)], // it names its remedy
    };
    let shown = path.display();
    let mut findings = vec![good(format!("{shown}: opened, SQLite {}", rusqlite::version()))];
    let looked = database.attempt("check it", |c| {
        let found = require_intact(&database, &SQLITE[0])?;
        if found == 0 {
            findings.push(bad(format!("{shown}: there is no outbox"), Some("postbox migrate")));
            return Ok(());
        }
        findings.push(good(format!("tables {schema}_*: version {found}")));
        let mode: String = c.query_row("PRAGMA journal_mode", [], |r| r.get(0))?;
        findings.push(if mode == "wal" {
            good("journal_mode: wal")
        } else {
            bad(format!("journal_mode: {mode}; readers and writers block each other"), Some("postbox migrate"))
        });
        c.execute_batch("BEGIN IMMEDIATE; ROLLBACK")?;
        findings.push(good(format!("{shown}: may be written")));
        for (stream, wrong) in streams_ahead(&database, c, schema)? {
            findings.push(match wrong {
                None => good(format!("stream {stream}: its cursor lies within the outbox")),
                Some(_) => bad(
                    format!("stream {stream}: its cursor is beyond the newest event; the outbox was made anew"),
                    Some("postbox rebase"),
                ),
            });
        }
        SQLITE[1..].iter().try_for_each(|part| require_intact(&database, part).map(drop))
    });
    if let Err(e) = looked {
        findings.push(bad(e.to_string(), None));
    }
    findings
}

/// An event of stream ?1 is dead, and still there.
pub(super) const DEAD: &str =
    "EXISTS (SELECT 1 FROM \"postbox_held\" h WHERE stream = ?1 AND state = 'dead' AND replay = 0
    AND EXISTS (SELECT 1 FROM \"postbox_outbox\" o WHERE o.id = h.id))";

/// Of a stream that halts: nobody may serve it while one of its events is dead. Its lease has no owner then, and tells by its end
/// that a relay lives: see [`retire`].
pub(crate) async fn look(path: &Path, schema: &str, stream: &str) -> Result<View, SourceError> {
    let stream = stream.to_owned();
    let dead = ask(path, schema, "look for dead events", move |database, c| {
        let sql = format!(
            "SELECT {DEAD}, EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE stream = ?1 AND owner IS NULL AND coalesce(until, 0) < {{now}} + ?2 / 2)"
        );
        let asked = (&stream, LIVES.as_millis() as i64);
        let (dead, untold) = c.prepare(&database.sql(&sql))?.query_row(asked, |r| Ok((r.get(0)?, r.get(1)?)))?;
        if dead && untold {
            let sql = "UPDATE \"postbox_lease\" SET until = {now} + ?2 WHERE stream = ?1 AND owner IS NULL";
            c.prepare(&database.sql(sql))?.execute(asked)?;
        }
        Ok(dead)
    });
    let view = View { lives: HALTS_WITHIN, ..View::alone() };
    Ok(if dead.await? { View { owners: vec![], closed: Some(Closed::Halted), ..view } } else { view })
}

/// A relay that halts lives no more.
pub(crate) async fn leave(path: &Path, schema: &str, stream: &str) -> Result<(), SourceError> {
    let stream = stream.to_owned();
    ask(path, schema, "leave the stream", move |database, c| {
        let sql = "UPDATE \"postbox_lease\" SET until = NULL WHERE stream = ?1 AND owner IS NULL";
        c.prepare(&database.sql(sql))?.execute([stream])?;
        Ok(())
    })
    .await
}

/// How often it looks is half of that.
pub(super) const HALTS_WITHIN: Duration = Duration::from_secs(1);
/// How long a relay that halts counts as living without another look.
const LIVES: Duration = Duration::from_secs(3);

/// Forgets a stream that no living relay has in its configuration, whether it has the lease or halts: such a one would begin the
/// stream anew.
pub(crate) async fn retire(path: &Path, schema: &str, stream: &str) -> Result<u64, SourceError> {
    let stream = stream.to_owned();
    tokio::time::sleep(HALTS_WITHIN).await; // one that has just halted says by then that it lives
    ask(path, schema, "retire the stream", move |database, c| {
        let tx = Transaction::new_unchecked(c, TransactionBehavior::Immediate)?;
        let lives = "SELECT EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE stream = ?1 AND until > {now})";
        if tx.query_row(&database.sql(lives), [&stream], |r| r.get(0))? {
            return Err(refused(format!("a relay lives and has stream {stream}")).into());
        }
        let held = "SELECT count(*) FROM \"postbox_held\" WHERE stream = ?1 AND replay = 0 AND state IN ('retry', 'waiting', 'dead', 'delayed')
            AND EXISTS (SELECT 1 FROM \"postbox_outbox\" o WHERE o.id = \"postbox_held\".id)";
        let held: i64 = tx.query_row(&database.sql(held), [&stream], |r| r.get(0))?;
        if held > 0 {
            return Ok(held.unsigned_abs());
        }
        for table in ["lease", "held", "cursor"] {
            tx.execute(&database.sql(&format!("DELETE FROM \"postbox_{table}\" WHERE stream = ?1")), [&stream])?;
        }
        tx.commit()?;
        Ok(0)
    })
    .await
}

/// Begins each stream anew whose cursor has passed events that this outbox never had; how many events wait for them then.
pub async fn rebase(path: &Path, schema: &str) -> Result<Option<u64>, SourceError> {
    let name = schema.to_owned();
    ask(path, schema, "mend the cursors", move |database, c| {
        let ahead: Vec<String> = streams_ahead(database, c, &name)?.into_iter().filter_map(|(_, sql)| sql).collect();
        if ahead.is_empty() {
            return Ok(None);
        }
        c.execute_batch(&format!("BEGIN IMMEDIATE; {}", ahead.join("; ")))?;
        failpoint::pass(Failpoint::Rebasing)?;
        c.execute_batch("COMMIT")?;
        let sql = database.sql("SELECT count(*) FROM \"postbox_outbox\"");
        let events: i64 = c.query_row(&sql, [], |r| r.get(0))?;
        Ok(Some(events.unsigned_abs() * ahead.len() as u64))
    })
    .await
}

/// Each stream, and the statement that mends its cursor where that has passed events never written.
fn streams_ahead(database: &Database, c: &Connection, schema: &str) -> Result<Vec<(String, Option<String>)>, Failure> {
    let sql = "SELECT stream, max(last_id) > (SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = ?1)
        FROM \"postbox_cursor\" GROUP BY stream";
    let mut statement = c.prepare(&database.sql(sql))?;
    let rows = statement.query_map([format!("{schema}_outbox")], |r| Ok((r.get(0)?, r.get(1)?)))?;
    let mut streams = Vec::new();
    for row in rows {
        let (stream, ahead): (String, bool) = row?;
        let remedy = database.restart_statement(&stream);
        streams.push((stream, ahead.then_some(remedy)));
    }
    Ok(streams)
}

fn stream_status(r: &Row<'_>) -> rusqlite::Result<StreamStatus> {
    let age = |column: usize| -> rusqlite::Result<Option<Duration>> {
        Ok(r.get::<_, Option<f64>>(column)?.map(|seconds| Duration::from_secs_f64(seconds.max(0.0))))
    };
    Ok(StreamStatus {
        stream: r.get(0)?,
        shard: 0, // one writer at a time needs no more
        owner: r.get(1)?,
        oldest_unpublished: age(2)?,
        pending: r.get::<_, i64>(3)?.max(0) as u64,
        pending_is_estimate: true,
        retry: r.get::<_, i64>(4)? as u64,
        waiting: r.get::<_, i64>(5)? as u64,
        delayed: r.get::<_, i64>(6)? as u64,
        dead: r.get::<_, i64>(7)? as u64,
        oldest_held: age(8)?,
        oldest_dead: age(9)?,
        last_settled: age(10)?,
        oldest_bin: None,
        last_error: r.get(11)?,
        replay: r.get::<_, i64>(12)? as u64,
        oldest_pending: age(13)?,
    })
}

/// The view estimates by ids; few events are counted.
fn count_pending(database: &Database, c: &Connection, stream: StreamStatus) -> Result<StreamStatus, Failure> {
    let sql = "SELECT count(*) FROM (SELECT 1 FROM \"postbox_outbox\" o WHERE o.id > coalesce(
        (SELECT max(c.last_id) FROM \"postbox_cursor\" c WHERE c.stream = ?1), 0) LIMIT ?2 + 1)";
    let counted: i64 = c.query_row(&database.sql(sql), params![stream.stream, EXACT_MAX], |r| r.get(0))?;
    Ok(if counted > EXACT_MAX {
        stream
    } else {
        StreamStatus { pending: counted as u64, pending_is_estimate: false, ..stream }
    })
}

/// One question, on a connection of its own, off the async threads.
pub(super) async fn ask<T: Send + 'static>(
    path: &Path,
    schema: &str,
    doing: &'static str,
    question: impl FnOnce(&Database, &Connection) -> Result<T, Failure> + Send + 'static,
) -> Result<T, SourceError> {
    let (path, schema) = (path.to_owned(), schema.to_owned());
    let answered = tokio::task::spawn_blocking(move || {
        let database = Database::open(&path, &schema)?;
        database.attempt(doing, |c| question(&database, c))
    });
    answered.await.expect("the question does not panic")
}

fn good(what: impl Into<String>) -> Finding {
    Finding { ok: true, what: what.into(), remedy: None }
}

fn bad(what: impl Into<String>, remedy: Option<&str>) -> Finding {
    Finding { ok: false, what: what.into(), remedy: remedy.map(Into::into) }
}
