//! A PostgreSQL write workload that makes the outbox as hard to read correctly as an application can.
//!
//! Concurrent writers use savepoints, exceptions, rollbacks, COPY, and prepared and long transactions, and take
//! transaction ids before row locks. Meanwhile the partitioning function keeps changing. A journal table records the
//! committed events, and [`Adversary::judge`] compares it with the events that a reader saw.

use postbox_engine::Rng;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use tokio_postgres::{Client, NoTls};

/// Number of writers that run short transactions. One more writer runs long transactions.
const SHORT_WRITERS: u32 = 7;

/// Transactions per short-transaction writer: 100, or `POSTBOX_ADVERSARIAL_TRANSACTIONS` for a longer run.
pub fn transactions() -> u32 {
    std::env::var("POSTBOX_ADVERSARIAL_TRANSACTIONS")
        .map_or(100, |n| n.parse().expect("POSTBOX_ADVERSARIAL_TRANSACTIONS must be a number"))
}

/// The test application. `app.agg` holds each aggregate's version, and `app.journal` has a row for each event.
const APP: &str = r"
CREATE SCHEMA app;
CREATE TABLE app.agg (id int PRIMARY KEY, v bigint NOT NULL DEFAULT 0);
CREATE TABLE app.journal (a text, v bigint);

-- The short transactions compete for aggregates 0 to 29. An aggregate from 1000 on has only one writer.
INSERT INTO app.agg SELECT generate_series(0, 29) UNION ALL SELECT generate_series(1000, 1040);

-- Locks aggregate k and writes one event.
CREATE FUNCTION app.step(k int) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  n bigint;
BEGIN
  UPDATE app.agg SET v = v + 1 WHERE id = k RETURNING v INTO n;
  INSERT INTO app.journal VALUES (k::text, n);
  INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type)
  VALUES ('a', k::text, n, 't');
END $$;

-- Writes four events in subtransactions. Exceptions roll back two of them.
CREATE FUNCTION app.nested(k int) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  BEGIN
    PERFORM app.step(k);
    BEGIN
      PERFORM app.step(k);
      RAISE EXCEPTION 'inner';
    EXCEPTION WHEN raise_exception THEN
      PERFORM app.step(k);
    END;
  EXCEPTION WHEN raise_exception THEN
    NULL;
  END;

  BEGIN
    PERFORM app.step(k);
    PERFORM 1 / 0;
  EXCEPTION WHEN division_by_zero THEN
    NULL;
  END;
END $$;

-- Writes n events in one statement.
CREATE FUNCTION app.bulk(k int, n int) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  last bigint;
BEGIN
  UPDATE app.agg SET v = v + n WHERE id = k RETURNING v INTO last;

  INSERT INTO app.journal
  SELECT k::text, g
  FROM generate_series(last - n + 1, last) g;

  INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type)
  SELECT 'a', k::text, g, 'b'
  FROM generate_series(last - n + 1, last) g;
END $$;

-- Writes one event in a slow statement, and locks the aggregate only afterwards.
CREATE FUNCTION app.late(k int) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  n bigint;
BEGIN
  SELECT v + 1 INTO n FROM app.agg WHERE id = k;

  INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type)
  SELECT 'a', k::text, n, 'l'
  FROM pg_sleep(0.3);

  UPDATE app.agg SET v = n WHERE id = k;
  INSERT INTO app.journal VALUES (k::text, n);
END $$;
";

/// An event as a reader saw it.
#[derive(Clone, Debug)]
pub struct Seen {
    pub id: String,
    pub aggregate_id: String,
    /// The aggregate's version.
    pub version: i64,
}

/// Counts of the delivery errors that [`Adversary::judge`] found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    /// Events that committed but were never seen.
    pub lost: usize,
    /// Events that were seen but never committed.
    pub phantom: usize,
    /// Repeated deliveries of an event.
    pub duplicated: usize,
    /// Events first seen after a later event of the same aggregate.
    pub reordered: usize,
}

/// A test application with its tables in schema `app`, writing to the outbox in schema `postbox`.
pub struct Adversary {
    url: String,
    client: Client,
}

impl Adversary {
    /// Creates the application's tables in a migrated database.
    ///
    /// # Panics
    /// If a statement fails. The other methods panic in the same case.
    pub async fn new(url: &str) -> Adversary {
        let client = client(url).await;
        client.batch_execute(APP).await.expect("cannot create the application schema");
        Adversary { url: url.into(), client }
    }

    /// Runs all writers to completion, then sets `written`.
    pub async fn write(&self, transactions: u32, written: Arc<AtomicBool>) {
        let resizer = tokio::spawn(resize(client(&self.url).await, written.clone()));
        let short_done = Arc::new(AtomicBool::new(false));
        let long = tokio::spawn(Writer::new(0, &self.url).await.run_long_transactions(short_done.clone()));
        let mut short = Vec::new();
        for number in 1..=SHORT_WRITERS {
            short.push(tokio::spawn(Writer::new(number, &self.url).await.run_short_transactions(transactions)));
        }

        for writer in short {
            writer.await.expect("a short-transaction writer panicked");
        }
        short_done.store(true, Relaxed);
        long.await.expect("the long-transaction writer panicked");

        written.store(true, Relaxed);
        resizer.await.expect("the task that resizes partitions panicked");
    }

    /// How many events were committed so far.
    pub async fn committed(&self) -> usize {
        let row =
            self.client.query_one("SELECT count(*) FROM app.journal", &[]).await.expect("cannot read the journal");
        usize::try_from(row.get::<_, i64>(0)).expect("a count is never negative")
    }

    /// Compares the events in `seen` with the journal of committed events.
    pub async fn judge(&self, seen: &[Seen]) -> Judgement {
        let rows = self.client.query("SELECT a, v FROM app.journal", &[]).await.expect("cannot read the journal");
        let journal: HashSet<(String, i64)> = rows.iter().map(|r| (r.get(0), r.get(1))).collect();

        let mut ids = HashSet::new();
        let mut last_versions = HashMap::new();
        let mut judgement = Judgement::default();
        for event in seen {
            if !ids.insert(&event.id) {
                judgement.duplicated += 1;
                continue;
            }

            let previous = last_versions.insert(&event.aggregate_id, event.version);
            if previous.is_some_and(|previous| previous >= event.version) {
                judgement.reordered += 1;
            }
        }

        let seen: HashSet<_> = seen.iter().map(|event| (event.aggregate_id.clone(), event.version)).collect();
        judgement.lost = journal.difference(&seen).count();
        judgement.phantom = seen.difference(&journal).count();
        judgement
    }
}

async fn client(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.expect("cannot connect to PostgreSQL");
    tokio::spawn(connection);
    client
}

/// One writing connection. Writer 0 keeps each transaction open for seconds, so an old transaction id is usually
/// active.
struct Writer {
    number: u32,
    client: Client,
    rng: Rng,
}

impl Writer {
    async fn new(number: u32, url: &str) -> Writer {
        Writer { number, client: client(url).await, rng: Rng::new(u64::from(number)) }
    }

    async fn run_long_transactions(mut self, short_done: Arc<AtomicBool>) {
        for n in 0.. {
            self.long_transaction(n).await;
            if short_done.load(Relaxed) {
                break;
            }
        }
    }

    async fn run_short_transactions(mut self, transactions: u32) {
        for n in 0..transactions {
            self.short_transaction(n).await;
        }
    }

    async fn sql(&self, sql: &str) {
        self.client.batch_execute(sql).await.unwrap_or_else(|e| panic!("writer {}: {sql}: {e:?}", self.number));
    }

    async fn pause(&mut self, ms_max: u64) {
        let ms = self.rng.below(ms_max);
        self.sql(&format!("SELECT pg_sleep({ms} / 1000.0)")).await;
    }

    /// Uses aggregates of its own, so that its row locks do not block the short transactions.
    async fn long_transaction(&mut self, n: u32) {
        self.sql(&format!("BEGIN; SELECT app.step({})", 1000 + n % 3)).await;
        for _ in 0..3 {
            self.sql("SELECT app.step(1003); SELECT app.bulk(1004, 30); SELECT pg_sleep(0.6)").await;
        }
        self.sql("COMMIT").await;
    }

    async fn short_transaction(&mut self, n: u32) {
        // `mode` decides the end: 10% roll back, 10% are prepared first, and the rest commit.
        let mode = self.rng.below(100);
        self.sql("BEGIN").await;
        if self.rng.below(100) < 30 {
            self.sql("SELECT pg_current_xact_id()").await; // take the transaction id before the row lock
            self.pause(10).await;
        }

        let mut keys: Vec<u64> = (0..=self.rng.below(3)).map(|_| self.rng.below(30)).collect();
        keys.sort_unstable(); // a common lock order avoids deadlocks
        for key in keys {
            self.write_events(key).await;
        }
        if self.rng.below(100) < 20 {
            self.pause(50).await;
        }

        // The name of a prepared transaction must be unique across all databases of a server.
        static PREPARED: AtomicUsize = AtomicUsize::new(0);
        let name = format!("w{}_{n}_{}", self.number, PREPARED.fetch_add(1, Relaxed));
        match mode {
            0..10 => self.sql("ROLLBACK").await,
            10..20 => {
                self.sql(&format!("PREPARE TRANSACTION '{name}'")).await;
                self.pause(if mode < 12 { 1500 } else { 50 }).await;
                let end = if self.rng.below(100) < 80 { "COMMIT" } else { "ROLLBACK" };
                self.sql(&format!("{end} PREPARED '{name}'")).await;
            }
            _ => self.sql("COMMIT").await,
        }
    }

    async fn write_events(&mut self, key: u64) {
        let step = format!("SELECT app.step({key})");
        match self.rng.below(100) {
            0..10 => self.sql(&format!("SAVEPOINT s; {step}; ROLLBACK TO SAVEPOINT s; {step}")).await,
            10..20 => self.sql(&format!("SAVEPOINT s; {step}; RELEASE SAVEPOINT s")).await,
            20..30 => self.sql(&format!("SAVEPOINT s; {step}")).await,
            30..40 => self.sql(&format!("SELECT app.nested({key})")).await,
            // Overflows PostgreSQL's cache of 64 subtransactions per session.
            40..42 => self.sql(&format!("SAVEPOINT o; {step}; ").repeat(70)).await,
            42..45 => self.sql(&format!("SELECT app.bulk({key}, 200)")).await,
            45..47 => self.copy(key, 100).await,
            // `app.late` reads the version without a lock, so each writer needs an aggregate of its own for it.
            47..48 => self.sql(&format!("SELECT app.late({})", 1010 + self.number)).await,
            _ => self.sql(&step).await,
        }
    }

    async fn copy(&self, key: u64, n: i64) {
        let sql = format!("UPDATE app.agg SET v = v + {n} WHERE id = {key} RETURNING v");
        let last: i64 = self.client.query_one(&sql, &[]).await.expect("cannot update the aggregate").get(0);

        let rows: String = (last - n + 1..=last).map(|v| format!("a\t{key}\t{v}\tc\n")).collect();
        let copy = "COPY postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type) FROM STDIN";
        let sink = self.client.copy_in::<_, bytes::Bytes>(copy).await.expect("cannot start COPY");
        let mut sink = std::pin::pin!(sink);
        futures_util::SinkExt::send(&mut sink, bytes::Bytes::from(rows)).await.expect("cannot send COPY data");
        sink.finish().await.expect("cannot finish COPY");

        self.sql(&format!(
            "INSERT INTO app.journal SELECT '{key}', g FROM generate_series({last} - {n} + 1, {last}) g"
        ))
        .await;
    }
}

/// Sets the minimum retention, so that partitions can expire during the run. Then keeps replacing `bin()`, which chooses one
/// of the outbox's six partitions for a new row. The choice changes every 500 ms, every 1,500 ms, or at random.
async fn resize(client: Client, written: Arc<AtomicBool>) {
    const ROUNDS_PER_DEFINITION: u32 = 3;

    let retention = "CREATE OR REPLACE FUNCTION postbox.retention_seconds() RETURNS bigint
                     LANGUAGE sql STABLE PARALLEL SAFE
                     RETURN 1";
    client.batch_execute(retention).await.expect("cannot replace retention_seconds()");

    let mut round: u32 = 0;
    while !written.load(Relaxed) {
        let (volatility, bin) = match (round / ROUNDS_PER_DEFINITION) % 3 {
            0 => ("STABLE", "(date_part('epoch', now()) * 1000)::bigint / 500 % 6"),
            1 => ("STABLE", "(date_part('epoch', now()) * 1000)::bigint / 1500 % 6"),
            _ => ("VOLATILE", "floor(random() * 6)"),
        };
        let sql = format!(
            "CREATE OR REPLACE FUNCTION postbox.bin() RETURNS smallint
             LANGUAGE sql {volatility}
             AS $$SELECT ({bin})::smallint$$;
             SELECT pg_sleep(1)"
        );
        client.batch_execute(&sql).await.expect("cannot replace bin()");
        round += 1;
    }
}
