//! Load generators for the benchmarks. They write numbered events, one per transaction.
//!
//! Event `n` has aggregate `n % KEYS` and sequence number `n / KEYS + 1`. Event numbers are dealt round-robin to the
//! writers, so each aggregate has a single writer. The expected deliveries are therefore known without querying the
//! database.

use crate::audit::Seen;
use crate::world::{World, connect};
use anyhow::{Context, Result};
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The number of aggregates. It must be a multiple of every writer count in use.
pub(crate) const KEYS: u64 = 9_600;

pub(crate) const INSERT: &str =
    "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, payload, headers)
    VALUES ('order', $1, $2, 'order.placed', $3::text::json, '{\"correlation_id\": \"7c9e6679-7425-40de-944b-e07fc1f90ae7\"}')";

/// Returns the key and sequence number of event `n`. The database generates the event's id, so the audit accepts any.
pub(crate) fn nth_event(n: u64) -> Seen {
    Seen { key: n % KEYS, seq: n / KEYS + 1, event_id: Seen::ANY_ID }
}

/// Returns the number of an event. This is the inverse of `nth_event`.
pub(crate) fn number(seen: Seen) -> u64 {
    (seen.seq - 1) * KEYS + seen.key
}

/// Builds a JSON payload of `bytes` bytes that contains the sequence number.
pub(crate) fn payload(seq: u64, bytes: usize) -> String {
    let head = format!("{{\"seq\":{seq},\"fill\":\"");
    // The closing quote and brace take two bytes.
    let width = bytes.saturating_sub(head.len() + 2);
    format!("{head}{:x<width$}\"}}", "")
}

/// Writes `events` at `rate` per second from `begin`, on a schedule that ignores response times (an open loop). Calls
/// `committed` with the number of each committed event. `target` is the database's URL, and a statement with the same
/// parameters as [`INSERT`].
pub(crate) fn write_steadily(
    target: (&str, &str),
    writers: u64,
    events: Range<u64>,
    rate: u64,
    size: usize,
    begin: Instant,
    committed: impl Fn(u64) + Clone + Send + 'static,
) -> JoinSet<Result<()>> {
    let first = events.start;
    let due = move |n: u64| begin + Duration::from_nanos((n - first) * 1_000_000_000 / rate);
    write_when_due(target, writers, events, size, due, committed)
}

/// Like [`write_steadily`], with a time for each event.
pub(crate) fn write_when_due(
    (url, insert): (&str, &str),
    writers: u64,
    events: Range<u64>,
    size: usize,
    due: impl Fn(u64) -> Instant + Clone + Send + 'static,
    committed: impl Fn(u64) + Clone + Send + 'static,
) -> JoinSet<Result<()>> {
    assert!(KEYS.is_multiple_of(writers), "each aggregate must have a single writer");

    let mut tasks = JoinSet::new();
    for writer in 0..writers {
        let url = url.to_owned();
        let insert = insert.to_owned();
        let committed = committed.clone();
        let events = events.clone();
        let due = due.clone();
        tasks.spawn(async move {
            let client = connect(&url).await?;
            let insert = client.prepare(&insert).await?;

            for n in (events.start + writer..events.end).step_by(writers as usize) {
                tokio::time::sleep_until(due(n).into()).await;
                let event = nth_event(n);
                client
                    .execute(&insert, &[&event.key.to_string(), &(event.seq as i64), &payload(event.seq, size)])
                    .await?;
                committed(n);
            }
            Ok::<(), anyhow::Error>(())
        });
    }
    tasks
}

/// Waits for all writers. The first error cancels the others.
pub(crate) async fn all(mut tasks: JoinSet<Result<()>>) -> Result<()> {
    while let Some(done) = tasks.join_next().await {
        done.context("a writer panicked")??;
    }
    Ok(())
}

/// Repeats `nth_event` and `payload` in SQL. It is a procedure, because a function cannot commit. `past` is exclusive.
const FILL: &str = "CREATE SCHEMA IF NOT EXISTS app;
CREATE OR REPLACE PROCEDURE app.fill(first bigint, past bigint, step bigint, size integer) LANGUAGE plpgsql AS $$
DECLARE head text;
BEGIN
  FOR n IN first .. past - 1 BY step LOOP
    head := '{\"seq\":' || n / {keys} + 1 || ',\"fill\":\"';
    INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, payload, headers)
      VALUES ('order', (n % {keys})::text, n / {keys} + 1, 'order.placed',
        (head || repeat('x', size - length(head) - 2) || '\"}')::json,
        jsonb_build_object('correlation_id', md5(n::text)::uuid));
    COMMIT;
  END LOOP;
END $$";

/// Fills the outbox with events `first..end`, one per transaction, from two server-side loops. With
/// `synchronous_commit = off`, the rows are the same as those of ordinary transactions, without the hour that two
/// million durable commits would take.
pub(crate) async fn fill(world: &World, first: u64, end: u64, size: usize) -> Result<()> {
    world.connect().await?.batch_execute(&FILL.replace("{keys}", &KEYS.to_string())).await?;

    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for writer in 0..2 {
        let client = world.connect().await?;
        let call = format!("CALL app.fill({}, {end}, 2, {size})", first + writer);
        tasks.spawn(async move {
            client.batch_execute("SET synchronous_commit = off").await?;
            Ok(client.batch_execute(&call).await?)
        });
    }
    all(tasks).await?;

    eprintln!(
        "{} events of {size} B written, one per transaction, in {:.0} s",
        end - first,
        start.elapsed().as_secs_f64()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_numbers_round_trip() {
        for n in [0, 1, KEYS - 1, KEYS, 3 * KEYS + 17] {
            assert_eq!(number(nth_event(n)), n);
        }
    }

    #[test]
    fn a_payload_has_its_size() {
        assert_eq!(payload(17, 500).len(), 500);
        assert!(payload(17, 500).starts_with("{\"seq\":17,"));
    }
}
