//! Status, checks and maintenance of a SQLite outbox. See [`crate::admin`](mod@crate::admin) for the types.
//!
//! Each function opens its own connection, and works with or without running relays. Each fails if the file or the
//! outbox does not exist, if this build cannot use the schema, or if SQLite reports an error.

pub(super) mod archive_replay;
pub(super) mod erase;
pub(super) mod indexes;
pub(super) mod interface;
pub(super) mod pause;
pub(super) mod repair;
pub(super) mod scan;

use crate::admin::leases::LeaseReport;
use crate::admin::{Activity, Finding, StreamActivity, StreamStatus, Trace};
use crate::outbox::sqlite::connection::error::{Failure, refused};
use crate::outbox::sqlite::connection::{Database, clock, millis};
use crate::outbox::sqlite::log::lease::{HALT_DETECTION_TIME, HAS_DEAD_EVENT};
use crate::outbox::sqlite::schema::{VERSION, require_intact, with_outbox};
use crate::shared::crashes::LeaseError;
use postbox::schema::SQLITE;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{Closed, SourceError, View};
use rusqlite::{Connection, OpenFlags, Row, Transaction, TransactionBehavior, params};
use std::path::Path;
use std::time::Duration;

/// Pending events are counted exactly up to this number, and estimated above it.
const EXACT_MAX: i64 = 10_000;

/// Returns the status of every stream that a relay has served.
pub async fn status(path: &Path, schema: &str) -> Result<Vec<StreamStatus>, SourceError> {
    with_outbox(path, schema, "read the status", |database, c| {
        let sql = "SELECT stream, owner, oldest_unpublished, pending, retry, waiting, delayed, dead, oldest_held, \
            oldest_dead,
            last_settled, last_error, replay, oldest_pending FROM \"postbox_lag\" ORDER BY stream";
        let mut statement = c.prepare(&database.sql(sql))?;
        let streams = statement.query_map([], stream_status)?.collect::<rusqlite::Result<Vec<_>>>()?;
        let count = |stream| count_pending(database, c, stream);
        streams.into_iter().map(count).collect()
    })
    .await
}

/// Returns an event's delivery state in each stream, or nothing if the event is not in the outbox. Accepts any UUID
/// format.
pub async fn trace(path: &Path, schema: &str, event_id: &str) -> Result<Vec<Trace>, SourceError> {
    let event_id = uuid::Uuid::try_parse(event_id).map_or(event_id.to_owned(), |id| id.hyphenated().to_string());
    with_outbox(path, schema, "trace the event", move |database, c| {
        let sql = "SELECT stream, state, written_at, sent_at, published_at, relay, attempts, error, operator \
             FROM \"postbox_trace\"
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
pub(crate) async fn latencies(
    path: &Path,
    schema: &str,
    event_id: &str,
) -> Result<Vec<(String, Duration)>, SourceError> {
    let event_id = event_id.to_owned();
    with_outbox(path, schema, "trace the event", move |database, c| {
        let sql = "SELECT stream, max((julianday(published_at) - julianday(written_at)) * 86400.0, 0.0) \
            FROM \"postbox_trace\"
            WHERE event_id = ?1 AND published_at IS NOT NULL";
        let mut statement = c.prepare(&database.sql(sql))?;
        let took = |r: &Row<'_>| Ok((r.get(0)?, Duration::from_secs_f64(r.get(1)?)));
        Ok(statement.query_map([event_id], took)?.collect::<rusqlite::Result<_>>()?)
    })
    .await
}

/// The progress in the cursor rows that are newer than `position`, which is a time in milliseconds.
pub(super) async fn activity(path: &Path, schema: &str, position: Option<i64>) -> Result<Activity, SourceError> {
    with_outbox(path, schema, "read the recent progress", move |database, c| {
        let now = clock(database, c)?;
        let sql = "SELECT l.stream, max(c.last_id) - coalesce((SELECT p.last_id FROM \"postbox_cursor\" p \
            WHERE p.stream = l.stream
              AND (p.at <= ?1 OR p.epoch < 0) ORDER BY p.last_id DESC LIMIT 1), 0),
            CAST(avg(c.at - (SELECT created_at FROM \"postbox_outbox\" o WHERE o.id = c.last_id)) AS INTEGER)
            FROM \"postbox_lease\" l CROSS JOIN \"postbox_cursor\" c ON c.stream = l.stream AND c.at > ?1 \
            AND c.at <= ?2 AND c.epoch >= 0
            GROUP BY l.stream";
        let stream = |row: &Row<'_>| {
            let events = row.get::<_, i64>(1)?.max(0) as u64;
            let latency = row.get::<_, Option<i64>>(2)?.map(millis);
            Ok(StreamActivity { stream: row.get(0)?, events, latency })
        };
        let mut statement = c.prepare(&database.sql(sql))?;
        let streams = statement.query_map(params![position, now], stream)?.collect::<rusqlite::Result<_>>()?;
        Ok(Activity { position: now, streams })
    })
    .await
}

/// Writes one event in its own transaction. The event is durable when the call returns.
pub async fn publish(path: &Path, schema: &str, event: &postbox::Event) -> Result<(), SourceError> {
    let outbox = postbox::rusqlite::Outbox::new(schema);
    let event = event.clone();
    with_outbox(path, schema, "write the event", move |_, c| {
        c.pragma_update(None, "synchronous", "FULL")?;
        let tx = Transaction::new_unchecked(c, TransactionBehavior::Immediate)?;
        outbox.publish(&tx, &event).map_err(|e| refused(e.to_string()).caused_by(e))?;
        Ok(tx.commit()?)
    })
    .await
}

/// Checks that a relay can use the file, without changing it. Errors are returned as findings.
pub async fn check(path: &Path, schema: &str) -> Vec<Finding> {
    let file = path.to_owned();
    let prefix = schema.to_owned();
    let checked = tokio::task::spawn_blocking(move || check_file(&file, &prefix)).await;
    checked.unwrap_or_else(|e| vec![bad(format!("{}: {e}", path.display()), None)])
}

fn check_file(path: &Path, schema: &str) -> Vec<Finding> {
    let database = match Database::open_unchecked(path, schema, OpenFlags::empty()) {
        Ok(database) => database,
        Err(e) => return vec![bad(e.to_string(), None)], // the message includes the hint
    };
    let shown = path.display();
    let mut findings = vec![good(format!("{shown}: opened, SQLite {}", rusqlite::version()))];
    let checked = database.run("check the database", |c| {
        let found = require_intact(&database, &SQLITE[0])?;
        if found == 0 {
            findings.push(bad(format!("{shown}: the outbox does not exist"), Some("postbox migrate")));
            return Ok(());
        }
        findings.push(good(format!("tables {schema}_*: version {found}")));
        if found < VERSION {
            findings.push(Finding {
                remedy: Some("upgrade all relays, then run: postbox migrate".into()),
                ..good(format!("outbox: pausing and the history of attempts need version {VERSION}"))
            });
        }
        let mode: String = c.query_row("PRAGMA journal_mode", [], |r| r.get(0))?;
        findings.push(if mode == "wal" {
            good("journal_mode: wal")
        } else {
            bad(format!("journal_mode: {mode}; readers and writers block each other"), Some("postbox migrate"))
        });
        c.execute_batch("BEGIN IMMEDIATE; ROLLBACK")?;
        findings.push(good(format!("{shown}: writable")));
        for (stream, reset_sql) in streams_ahead(&database, c, schema)? {
            findings.push(match reset_sql {
                None => good(format!("stream {stream}: the cursor is valid")),
                Some(_) => bad(
                    format!("stream {stream}: the cursor is beyond the newest event; the outbox was recreated"),
                    Some("postbox rebase"),
                ),
            });
        }
        SQLITE[1..].iter().try_for_each(|part| require_intact(&database, part).map(drop))
    });
    if let Err(e) = checked {
        findings.push(bad(e.to_string(), None));
    }
    findings
}

/// Polls a stream that halts on dead events. No relay may serve it while it has one. The lease then has no owner, and
/// its `until` column serves as the halted relay's heartbeat for [`retire`].
pub(crate) async fn poll_halted(path: &Path, schema: &str, stream: &str) -> Result<View, SourceError> {
    let stream = stream.to_owned();
    let dead = with_outbox(path, schema, "check for dead events", move |database, c| {
        let sql = format!(
            "SELECT {HAS_DEAD_EVENT}, EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE stream = ?1 AND owner IS NULL \
             AND coalesce(until, 0) < {{now}} + ?2 / 2)"
        );
        let parameters = (&stream, HEARTBEAT_TTL.as_millis() as i64);
        let (dead, heartbeat_due) =
            c.prepare(&database.sql(&sql))?.query_row(parameters, |r| Ok((r.get(0)?, r.get(1)?)))?;
        if dead && heartbeat_due {
            let sql = "UPDATE \"postbox_lease\" SET until = {now} + ?2 WHERE stream = ?1 AND owner IS NULL";
            c.prepare(&database.sql(sql))?.execute(parameters)?;
        }
        Ok(dead)
    });
    let view = View { lives: HALT_DETECTION_TIME, ..View::alone() };
    Ok(if dead.await? { View { owners: vec![], closed: Some(Closed::Halted), ..view } } else { view })
}

/// Clears the heartbeat of a halted relay that is shutting down.
pub(crate) async fn clear_heartbeat(path: &Path, schema: &str, stream: &str) -> Result<(), SourceError> {
    let stream = stream.to_owned();
    with_outbox(path, schema, "leave the stream", move |database, c| {
        let sql = "UPDATE \"postbox_lease\" SET until = NULL WHERE stream = ?1 AND owner IS NULL";
        c.prepare(&database.sql(sql))?.execute([stream])?;
        Ok(())
    })
    .await
}

/// How long the heartbeat of a halted relay stays valid.
const HEARTBEAT_TTL: Duration = Duration::from_secs(3);

/// Deletes a stream's state and returns 0. If the stream has held events, deletes nothing and returns their number.
///
/// # Errors
/// A running relay, active or halted, has the stream in its configuration and would recreate it.
pub(crate) async fn retire(path: &Path, schema: &str, stream: &str) -> Result<u64, SourceError> {
    let stream = stream.to_owned();
    tokio::time::sleep(HALT_DETECTION_TIME).await; // lets a relay that has just halted write its heartbeat
    with_outbox(path, schema, "retire the stream", move |database, c| {
        let tx = Transaction::new_unchecked(c, TransactionBehavior::Immediate)?;
        let lives = "SELECT EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE stream = ?1 AND until > {now})";
        if tx.query_row(&database.sql(lives), [&stream], |r| r.get(0))? {
            return Err(refused(format!("stream {stream} is in use by a running relay")).into());
        }
        let held = "SELECT count(*) FROM \"postbox_held\" WHERE stream = ?1 AND replay = 0 \
            AND state IN ('retry', 'waiting', 'dead', 'delayed')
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

/// Resets every stream whose cursor is ahead of the outbox, as happens when the outbox is recreated. Returns the
/// pending events summed over those streams, or `None` if no stream needed a reset.
pub async fn rebase(path: &Path, schema: &str) -> Result<Option<u64>, SourceError> {
    let name = schema.to_owned();
    with_outbox(path, schema, "reset the cursors", move |database, c| {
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

/// Lists the streams, each with the SQL that resets it if its cursor is ahead of the outbox.
fn streams_ahead(database: &Database, c: &Connection, schema: &str) -> Result<Vec<(String, Option<String>)>, Failure> {
    let sql = "SELECT stream, max(last_id) > (SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = ?1)
        FROM \"postbox_cursor\" GROUP BY stream";
    let mut statement = c.prepare(&database.sql(sql))?;
    let rows = statement.query_map([format!("{schema}_outbox")], |r| Ok((r.get(0)?, r.get(1)?)))?;
    let mut streams = Vec::new();
    for row in rows {
        let (stream, ahead): (String, bool) = row?;
        let remedy = database.reset_stream_sql(&stream);
        streams.push((stream, ahead.then_some(remedy)));
    }
    Ok(streams)
}

pub(super) async fn lease_errors(path: &Path, schema: &str) -> Result<Vec<LeaseReport>, SourceError> {
    with_outbox(path, schema, "read the leases", |database, c| {
        let sql = format!("SELECT stream, error FROM \"postbox_lease\" WHERE {}", LeaseError::Delivery.predicate());
        let mut statement = c.prepare(&database.sql(&sql))?;
        let reports = statement.query_map([], |r| {
            Ok(LeaseReport { stream: r.get(0)?, shard: 0, error: r.get(1)?, is_failed_start: false })
        })?;
        Ok(reports.collect::<rusqlite::Result<_>>()?)
    })
    .await
}

fn stream_status(r: &Row<'_>) -> rusqlite::Result<StreamStatus> {
    let age = |column: usize| -> rusqlite::Result<Option<Duration>> {
        Ok(r.get::<_, Option<f64>>(column)?.map(|seconds| Duration::from_secs_f64(seconds.max(0.0))))
    };
    Ok(StreamStatus {
        stream: r.get(0)?,
        shard: 0, // SQLite has one writer, so a stream has one shard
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

/// Replaces the view's estimate, which is based on ids, with an exact count if the backlog is small.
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

fn good(what: impl Into<String>) -> Finding {
    Finding { ok: true, what: what.into(), remedy: None }
}

fn bad(what: impl Into<String>, remedy: Option<&str>) -> Finding {
    Finding { ok: false, what: what.into(), remedy: remedy.map(Into::into) }
}
