//! `cargo x bench counted`: counts PostgreSQL's instructions for each step from `publish` to a closed lease. Unlike CPU time,
//! the count does not depend on what else the machine does.
//!
//! One session plays the application and its worker, with prepared statements. A real relay fills the queue. Each figure
//! is the lower quartile of its samples, which leaves out a session's first plans and the occasional expiry.

mod callgrind;

use super::{Scale, line};
use crate::relay::Relay;
use crate::world::{connect, postbox};
use crate::{builds, shell};
use anyhow::{Context, Result, ensure};
use callgrind::CountedServer;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, Statement};

/// A lone event, and a batch.
const SIZES: [u64; 2] = [1, 16];
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);
const WORKER: &str = "00000000-0000-0000-0000-000000000001";

const TEXTBOOK_TABLE: &str = "CREATE TABLE textbook (
      id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload json,
      published_at timestamptz);
    CREATE INDEX ON textbook (id) WHERE published_at IS NULL";
const TEXTBOOK_INSERT: &str = "INSERT INTO textbook (aggregate_type, aggregate_id, event_type, payload)
    VALUES ('order', $1, 'order.placed', $2::text::json)";
const PUBLISH: &str = "SELECT postbox.publish('order', $1::text, 'order.placed', $2::text::json)";
const DISPATCH: &str = "CALL postbox.dispatch_leases('billing', $1, 'counted', 32, '{}', 32, 1, '{}')";

/// Each of the relay's steps, and the server's functions by which its round trip is recognized.
const RELAY_STEPS: [(&str, [&str; 2]); 3] = [
    ("poll", ["pg_current_snapshot", "uuid_send"]),
    ("queue_store", ["Async_Notify", "heap_insert"]),
    ("checkpoint", ["pg_current_xact_id", "heap_lock_tuple"]),
];

struct Bench {
    counted: CountedServer,
    client: Client,
    pid: i32,
    statements: BTreeMap<&'static str, Statement>,
    payload: String,
    /// The instructions per event, by step and by the size of the batch.
    samples: BTreeMap<(&'static str, u64), Vec<u64>>,
}

pub(super) async fn run(scale: Scale) -> Result<()> {
    // The server's work does not depend on how the relay was built.
    let binary = builds::full_relay(true)?;
    let counted = CountedServer::start()?;
    let url = counted.server.admin_url();

    let folder = tempfile::tempdir()?;
    let command = |args: &[&str]| {
        let mut command = postbox(&binary, folder.path(), args);
        command.env("DATABASE_URL", &url);
        command
    };
    shell::output(command(&["setup"]))?;

    let mut bench = Bench::new(counted, &url, scale.size).await?;
    let relay = Relay::spawn(command(&["relay"]), folder.path().join("relay.log"))?;

    for size in SIZES {
        for _ in 0..scale.rounds.unwrap_or(if scale.small { 2 } else { 16 }) {
            Box::pin(bench.round(size)).await.with_context(|| relay.log_tail())?;
        }
    }
    relay.stop()?;

    for ((step, size), samples) in &mut bench.samples {
        samples.sort_unstable();
        let thousands = (samples[samples.len() / 4] + 500) / 1_000;

        let figures = vec![
            ("scenario", "counted".into()),
            ("step", (*step).into()),
            ("batch", (*size).into()),
            ("thousand_instructions_per_event", thousands.into()),
        ];
        println!("{}", line(&figures));
    }
    Ok(())
}

impl Bench {
    async fn new(counted: CountedServer, url: &str, payload_bytes: usize) -> Result<Bench> {
        let client = connect(url).await?;
        let pid = client.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);

        let options = format!(r#"{{"worker": "{WORKER}", "event_types": ["order.placed"], "timeout_ms": 60000}}"#);
        client.execute("SELECT postbox.declare_consumer('billing', $1)", &[&options]).await?;
        client.batch_execute(TEXTBOOK_TABLE).await?;

        let payload = format!("\"{}\"", "x".repeat(payload_bytes));
        let mut bench = Bench { counted, client, pid, statements: BTreeMap::new(), payload, samples: BTreeMap::new() };
        bench.count(DISPATCH, &[&WORKER]).await?;
        Ok(bench)
    }

    /// Carries `size` events of different aggregates from their commit to their closed leases.
    async fn round(&mut self, size: u64) -> Result<()> {
        self.write("textbook_insert", "textbook_commit", TEXTBOOK_INSERT, 1).await?;

        self.counted.take(|pid| pid != self.pid)?;
        self.write("publish", "commit", PUBLISH, size).await?;
        self.count_relay(size).await?;

        let leases = self.dispatch("dispatch_taking", size).await?;
        ensure!(leases.len() as u64 == size, "the worker got {} of {size} events", leases.len());

        for lease in leases {
            self.client.batch_execute("BEGIN").await?;
            let (_, begin) = self.count("SELECT postbox.begin_lease($1)", &[&lease]).await?;
            let (_, finish) = self.count("SELECT postbox.finish_lease($1)", &[&lease]).await?;
            self.client.batch_execute("COMMIT").await?;
            self.record("begin_and_finish", size, (begin + finish) * size);
        }

        self.dispatch("dispatch_closing", size).await?;
        let left: i64 = self.client.query_one("SELECT count(*) FROM postbox.queue", &[]).await?.get(0);
        ensure!(left == 0, "{left} applied events are still in the queue");

        self.dispatch("dispatch_empty", 1).await.map(drop)
    }

    /// Writes one transaction. Only a lone event's commit is recorded.
    async fn write(
        &mut self,
        step: &'static str,
        commit_step: &'static str,
        sql: &'static str,
        size: u64,
    ) -> Result<()> {
        let payload = self.payload.clone();
        let mut written = 0;

        self.client.batch_execute("BEGIN").await?;
        for aggregate in 0..size {
            written += self.count(sql, &[&aggregate.to_string(), &payload]).await?.1;
        }
        let (_, committed) = self.count("COMMIT", &[]).await?;

        self.record(step, size, written);
        if size == 1 {
            self.record(commit_step, size, committed);
        }
        Ok(())
    }

    /// Waits until the relay has taken each of its steps, and records them.
    async fn count_relay(&mut self, size: u64) -> Result<()> {
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        let mut missing = RELAY_STEPS.to_vec();

        while !missing.is_empty() {
            ensure!(Instant::now() < deadline, "the relay has not taken these steps: {missing:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;

            for trip in self.counted.take(|pid| pid != self.pid)? {
                let matches = |(_, functions): &(&str, [&str; 2])| functions.iter().all(|name| trip.has_run(name));
                if let Some(place) = missing.iter().position(matches) {
                    self.record(missing.remove(place).0, size, trip.instructions);
                }
            }
        }
        Ok(())
    }

    /// Makes a call that is no heartbeat, and returns its leases.
    async fn dispatch(&mut self, step: &'static str, size: u64) -> Result<Vec<String>> {
        // A real worker's last heartbeat would be this recent, and callgrind slows the server down.
        let renew = "UPDATE postbox.queue_worker SET seen_at = now();
            UPDATE postbox.queue_lease SET ended_at = now() WHERE ended_at IS NOT NULL";
        self.client.batch_execute(renew).await?;

        let (rows, instructions) = self.count(DISPATCH, &[&WORKER]).await?;
        self.record(step, size, instructions);

        let events: Vec<Value> = serde_json::from_str(rows[0].get("events"))?;
        Ok(events.iter().filter_map(|event| event["lease"].as_str()).map(String::from).collect())
    }

    /// Runs a prepared statement, and returns its rows and its instructions.
    async fn count(&mut self, sql: &'static str, values: &[&(dyn ToSql + Sync)]) -> Result<(Vec<Row>, u64)> {
        if !self.statements.contains_key(sql) {
            self.statements.insert(sql, self.client.prepare(sql).await?);
        }

        self.counted.take(|pid| pid == self.pid)?;
        let rows = self.client.query(&self.statements[sql], values).await?;
        let trips = self.counted.take(|pid| pid == self.pid)?;

        ensure!(trips.len() == 1, "callgrind has written {} files for one round trip", trips.len());
        Ok((rows, trips[0].instructions))
    }

    fn record(&mut self, step: &'static str, size: u64, instructions: u64) {
        self.samples.entry((step, size)).or_default().push(instructions / size);
    }
}
