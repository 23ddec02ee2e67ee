//! The environment for crash runs and benchmarks of one sink: PostgreSQL with an outbox, and a destination on the sink's
//! test server.
//!
//! A sink is the relay's connector for one broker, and a destination is a queue, topic or table there.

use crate::audit::{Audit, Seen};
use crate::relay::Relay;
use crate::shell;
use crate::world::{connect, postbox};
use anyhow::{Context, Result, ensure};
use postbox_testkit::brokers::{self, Target};
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio_postgres::Client;

/// The sinks that this environment supports. Kafka has its own, larger one.
pub(crate) const SINKS: [&str; 9] =
    ["rabbitmq", "amqp", "pubsub", "sqs", "sns", "eventbridge", "nats", "redis", "postgres"];
/// Long enough for a backlog to drain into an emulator on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// The AWS emulators are about a hundred times slower than real servers, so they get fewer events.
pub(crate) fn is_emulated(sink: &str) -> bool {
    ["sqs", "sns", "eventbridge"].contains(&sink)
}

pub(crate) struct SinkWorld {
    pub(crate) target: Box<dyn Target>,
    pub(crate) written: u64,
    client: Client,
    binary: PathBuf,
    folder: tempfile::TempDir,
    _postgres: Postgres,
}

impl SinkWorld {
    /// `relay` holds the lines for `[relay]`.
    pub(crate) async fn start(binary: &Path, sink: &str, relay: &str) -> Result<SinkWorld> {
        let postgres = Postgres::start_with(PgVersion::installed(), &PgOptions { fsync: true, extra: Vec::new() })?;
        let url = postgres.create_database();
        let target = brokers::target(sink).await?;
        let folder = tempfile::tempdir()?;

        let config = format!(
            "[source]\nurl = \"{url}?sslmode=disable\"\n[relay]\n{relay}\n\
             [stream.main]\nsink = \"{sink}\"\nroutes = [{{ topic = {:?} }}]\n[stream.main.{sink}]\n{}\n",
            target.topic(),
            target.options()
        );
        std::fs::write(folder.path().join("postbox.toml"), config)?;
        shell::output(postbox(binary, folder.path(), &["migrate"]))?;

        Ok(SinkWorld {
            target,
            written: 0,
            client: connect(&url).await?,
            binary: binary.into(),
            folder,
            _postgres: postgres,
        })
    }

    pub(crate) fn relay(&self) -> Result<Relay> {
        let mut command = postbox(&self.binary, self.folder.path(), &["relay"]);
        command.envs(self.target.environment());
        Relay::spawn(command, self.folder.path().join("relay.log"))
    }

    /// Writes events of about `size` bytes to the aggregates in turn. `aggregates` must be the same in every call.
    pub(crate) async fn write(&mut self, count: u64, aggregates: u64, size: usize) -> Result<()> {
        let first = self.written;
        let last = self.written + count - 1;
        // The JSON around the padding takes about 24 bytes.
        let sql = format!(
            "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload) \
             SELECT 'order', (n % {aggregates})::text, 'order.changed', \
                    json_build_object('seq', n / {aggregates} + 1, 'pad', repeat('x', {size} - 24)) \
             FROM generate_series({first}, {last}) n ORDER BY n"
        );
        self.written += self.client.execute(&sql, &[]).await?;
        Ok(())
    }

    /// The events that the relays have recorded as published. Cheap enough to poll.
    pub(crate) async fn published(&self) -> Result<u64> {
        // The cursor is the relay's saved position. `held` tracks the events that it has passed without publishing them.
        // Only `write` inserts events, so the ids count from 1 without gaps. A held row that is `done` has been published
        // since.
        let sql = "SELECT (SELECT coalesce(max(max_id), 0) FROM postbox.cursor) \
                   - (SELECT count(*) FROM postbox.held WHERE state <> 'done')";
        Ok(self.client.query_typed_one(sql, &[]).await?.get::<_, i64>(0).max(0) as u64)
    }

    pub(crate) async fn wait_for_published(&self, count: u64, relay: &mut Relay) -> Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.published().await? < count {
            relay.alive()?;
            ensure!(Instant::now() < deadline, "fewer than {count} events were published:\n{}", relay.log_tail());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Reads the destination, and compares it with the outbox. Returns the audit and the number of lost events.
    pub(crate) async fn audit(&self) -> Result<(Audit, u64)> {
        let mut audit = Audit::default();
        for message in self.target.received().await? {
            let payload: serde_json::Value = serde_json::from_slice(&message.body.context("no body")?)?;
            let seq = payload["seq"].as_u64().context("no sequence number")?;
            audit.record(Seen { key: message.key.parse()?, seq, event_id: u128::from_be_bytes(message.event_id) });
        }

        let sql = "SELECT aggregate_id, payload->>'seq', replace(event_id::text, '-', '') FROM postbox.outbox";
        let mut committed = Vec::new();
        for row in self.client.query(sql, &[]).await? {
            let [key, seq, id]: [&str; 3] = [0, 1, 2].map(|column| row.get(column));
            committed.push(Seen { key: key.parse()?, seq: seq.parse()?, event_id: u128::from_str_radix(id, 16)? });
        }

        let mismatch = audit.against(committed.into_iter());
        ensure!(mismatch.phantom == 0, "{} events were delivered but never committed", mismatch.phantom);
        Ok((audit, mismatch.lost))
    }
}
