//! Load generators for benchmarks and soak runs. They write numbered events, one per transaction.
//!
//! Event `n` has aggregate `n % KEYS` and sequence number `n / KEYS + 1`. Event numbers are dealt round-robin to the
//! writers, so each aggregate has a single writer. The expected deliveries are therefore known without querying the
//! database.

use crate::audit::Seen;
use crate::world::{World, connect};
use anyhow::{Context, Result};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The number of aggregates. It must be a multiple of every writer count in use.
pub(crate) const KEYS: u64 = 9_600;

pub(crate) const INSERT: &str = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, payload, headers)
    VALUES ('order', $1, $2, 'order.placed', $3::text::json, '{\"correlation_id\": \"7c9e6679-7425-40de-944b-e07fc1f90ae7\"}')";

/// Returns the key and sequence number of event `n`.
pub(crate) fn place(n: u64) -> Seen {
    Seen { key: n % KEYS, seq: n / KEYS + 1, event_id: 0 }
}

/// Returns the number of an event. This is the inverse of `place`.
pub(crate) fn number(seen: Seen) -> u64 {
    (seen.seq - 1) * KEYS + seen.key
}

/// Builds a JSON payload of `bytes` bytes that contains the sequence number.
pub(crate) fn payload(seq: u64, bytes: usize) -> String {
    let head = format!("{{\"seq\":{seq},\"fill\":\"");
    let width = bytes.saturating_sub(head.len() + 2);
    format!("{head}{:x<width$}\"}}", "")
}

/// The number of events that each writer has committed.
#[derive(Clone)]
pub(crate) struct Written(Arc<Vec<AtomicU64>>);

impl Written {
    pub(crate) fn new(writers: usize) -> Written {
        Written(Arc::new((0..writers).map(|_| AtomicU64::new(0)).collect()))
    }
    pub(crate) fn writers(&self) -> usize {
        self.0.len()
    }
    pub(crate) fn events(&self) -> u64 {
        self.0.iter().map(|n| n.load(Relaxed)).sum()
    }
    /// The number of this writer's next event.
    pub(crate) fn next(&self, writer: usize) -> u64 {
        writer as u64 + self.0[writer].load(Relaxed) * self.writers() as u64
    }
    pub(crate) fn committed(&self, writer: usize) {
        self.0[writer].fetch_add(1, Relaxed);
    }
    /// The committed events, all of which must be delivered.
    pub(crate) fn truth(&self) -> impl Iterator<Item = Seen> {
        let writers = self.writers() as u64;
        (0..writers).flat_map(move |w| (0..self.0[w as usize].load(Relaxed)).map(move |i| place(w + i * writers)))
    }
}

/// Writes in a closed loop for `time`, with one connection per writer. Returns events per second.
pub(crate) async fn write_for(world: &World, written: &Written, size: usize, time: Duration) -> Result<f64> {
    let (before, start, mut tasks) = (written.events(), Instant::now(), JoinSet::new());
    for writer in 0..written.writers() {
        let (url, written) = (world.url().to_owned(), written.clone());
        tasks.spawn(async move {
            let client = connect(&url).await?;
            let insert = client.prepare(INSERT).await?;
            while start.elapsed() < time {
                let event = place(written.next(writer));
                let (id, text) = (event.key.to_string(), payload(event.seq, size));
                client.execute(&insert, &[&id, &(event.seq as i64), &text]).await?;
                written.committed(writer);
            }
            Ok::<(), anyhow::Error>(())
        });
    }
    all(tasks).await?;
    Ok((written.events() - before) as f64 / start.elapsed().as_secs_f64())
}

/// Writes `events` at `rate` per second from `begin`, on a schedule that ignores response times (an open loop). Calls
/// `committed` with the number of each committed event. `insert` takes the same parameters as [`INSERT`].
pub(crate) fn write_steadily(
    (url, insert): (&str, &'static str),
    writers: u64,
    events: Range<u64>,
    rate: u64,
    size: usize,
    begin: Instant,
    committed: impl Fn(u64) + Clone + Send + 'static,
) -> JoinSet<Result<()>> {
    assert!(KEYS.is_multiple_of(writers), "each aggregate must have a single writer");
    let mut tasks = JoinSet::new();
    for writer in 0..writers {
        let (url, committed, events) = (url.to_owned(), committed.clone(), events.clone());
        tasks.spawn(async move {
            let client = connect(&url).await?;
            let insert = client.prepare(insert).await?;
            for n in (events.start + writer..events.end).step_by(writers as usize) {
                let due = begin + Duration::from_nanos((n - events.start) * 1_000_000_000 / rate);
                tokio::time::sleep_until(due.into()).await;
                let event = place(n);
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

/// How a backlog is distributed over aggregates. The variants use disjoint aggregates, each with a single writer.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Spread {
    /// Round-robin over `KEYS` aggregates.
    Even,
    /// Every second event belongs to one hot aggregate. The rest are spread evenly.
    Hot,
    /// A million aggregates.
    Wide,
}

impl Spread {
    const HOT: u64 = 2 * KEYS;
    const WIDE: u64 = 1_000_000;

    pub(crate) fn place(self, n: u64) -> Seen {
        let (key, seq) = match self {
            Spread::Even => return place(n),
            Spread::Hot if n.is_multiple_of(2) => (Spread::HOT, n / 2),
            Spread::Hot => (KEYS + n / 2 % KEYS, n / 2 / KEYS),
            Spread::Wide => (Spread::HOT + 1 + n % Spread::WIDE, n / Spread::WIDE),
        };
        Seen { key, seq: seq + 1, event_id: 0 }
    }

    /// The SQL equivalent of `place`: expressions for the aggregate and its count of earlier events.
    fn sql(self) -> (String, String) {
        match self {
            Spread::Even => (format!("n % {KEYS}"), format!("n / {KEYS}")),
            Spread::Hot => (
                format!("CASE n % 2 WHEN 0 THEN {} ELSE {KEYS} + n / 2 % {KEYS} END", Spread::HOT),
                format!("CASE n % 2 WHEN 0 THEN n / 2 ELSE n / 2 / {KEYS} END"),
            ),
            Spread::Wide => (format!("{} + n % {}", Spread::HOT + 1, Spread::WIDE), format!("n / {}", Spread::WIDE)),
        }
    }
}

const FILL: &str = "CREATE SCHEMA IF NOT EXISTS app;
CREATE OR REPLACE PROCEDURE app.fill(first bigint, past bigint, step bigint, size integer) LANGUAGE plpgsql AS $$
DECLARE head text;
BEGIN
  FOR n IN first .. past - 1 BY step LOOP
    head := '{\"seq\":' || {seq} + 1 || ',\"fill\":\"';
    INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, payload, headers)
      VALUES ('order', ({key})::text, {seq} + 1, 'order.placed', (head || repeat('x', size - length(head) - 2) || '\"}')::json,
        jsonb_build_object('correlation_id', md5(n::text)::uuid));
    COMMIT;
  END LOOP;
END $$";

/// Fills the outbox with events `first..past`, one per transaction, from two server-side loops. With
/// `synchronous_commit = off`, the rows are the same as those of ordinary transactions, without the hour that two
/// million durable commits would take.
pub(crate) async fn fill(world: &World, spread: Spread, first: u64, past: u64, size: usize) -> Result<()> {
    let (key, seq) = spread.sql();
    world.connect().await?.batch_execute(&FILL.replace("{key}", &key).replace("{seq}", &seq)).await?;
    let (start, mut tasks) = (Instant::now(), JoinSet::new());
    for writer in 0..2 {
        let client = world.connect().await?;
        let call = format!("CALL app.fill({}, {past}, 2, {size})", first + writer);
        tasks.spawn(async move {
            client.batch_execute("SET synchronous_commit = off").await?;
            Ok(client.batch_execute(&call).await?)
        });
    }
    all(tasks).await?;
    eprintln!(
        "{} events of {size} B written, one per transaction, in {:.0} s",
        past - first,
        start.elapsed().as_secs_f64()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_events_of_a_backlog_have_one_place() {
        let all = [Spread::Even, Spread::Hot, Spread::Wide].map(|spread| (0..50_000).map(move |n| spread.place(n)));
        let mut places: Vec<_> = all.into_iter().flatten().map(|seen| (seen.key, seen.seq)).collect();
        places.sort_unstable();
        assert!(places.windows(2).all(|two| two[0] != two[1]));
    }

    #[test]
    fn numbers_and_places_agree() {
        for n in [0, 1, KEYS - 1, KEYS, 3 * KEYS + 17] {
            assert_eq!(number(place(n)), n);
        }
    }

    #[test]
    fn a_payload_has_its_size() {
        assert_eq!(payload(17, 500).len(), 500);
        assert!(payload(17, 500).starts_with("{\"seq\":17,"));
    }

    #[test]
    fn the_truth_is_what_was_committed() {
        let written = Written::new(2);
        assert_eq!((written.next(0), written.next(1)), (0, 1));
        written.committed(1);
        assert_eq!((written.next(1), written.events()), (3, 1));
        assert_eq!(written.truth().collect::<Vec<_>>(), [place(1)]);
    }
}
