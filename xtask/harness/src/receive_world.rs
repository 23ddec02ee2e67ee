//! The environment for crash runs and benchmarks of a consumer: a PostgreSQL server with an outbox, a broker, and a second
//! server with the consumer's queue.
//!
//! A receiver process moves the messages from the broker into that queue. A worker then inserts one row for each event,
//! which is the event's effect.

use crate::audit::{Audit, Mismatch, Seen};
use crate::relay::Relay;
use crate::shell;
use crate::world::{PARTITIONS, Setup, TOPIC, connect, postbox, start_postgres};
use anyhow::Result;
use postbox_testkit::brokers::{self, Target};
use postbox_testkit::services::{Kafka, KafkaOptions, Postgres};
use std::path::{Path, PathBuf};
use tokio_postgres::Client;

/// With `queue`, the relay fills the consumer's queue itself.
pub(crate) const BROKERS: [&str; 8] = ["kafka", "rabbitmq", "amqp", "pubsub", "sqs", "nats", "redis", "queue"];

/// The table that a worker writes to.
pub(crate) const EFFECTS: &str = "CREATE TABLE effect (id bigserial, aggregate bigint, seq bigint, event_id uuid)";

pub(crate) struct ReceiveWorld {
    pub(crate) outbox_url: String,
    pub(crate) outbox: Client,
    pub(crate) consumer: Postgres,
    pub(crate) consumer_url: String,
    pub(crate) written: u64,
    binary: PathBuf,
    folder: tempfile::TempDir,
    /// The destination on any broker other than Kafka. `None` for `kafka` and `queue`.
    target: Option<Box<dyn Target>>,
    _kafka: Option<Kafka>,
    _publisher: Postgres,
}

impl ReceiveWorld {
    /// `setup.relay` has the lines for `[relay]`, and `policy` those for `[receive.billing]`.
    pub(crate) async fn start(binary: &Path, broker: &str, setup: Setup, policy: &str) -> Result<ReceiveWorld> {
        let publisher = start_postgres(setup)?;
        let consumer = start_postgres(setup)?;
        let outbox_url = publisher.create_database();
        let consumer_url = consumer.create_database();

        let mut kafka = None;
        let mut target = None;
        let (topic, options) = match broker {
            "queue" => (TOPIC.into(), String::new()),
            "kafka" => {
                let server =
                    kafka.insert(Kafka::start_with(&KafkaOptions { bench_jit: setup.bench, ..Default::default() })?);
                server.create_topic(TOPIC, PARTITIONS as u32, &[])?;
                (TOPIC.into(), format!("brokers = {:?}\n", server.bootstrap()))
            }
            _ => {
                let target = target.insert(brokers::target(broker).await?);
                (target.topic(), target.options())
            }
        };

        let relay = format!("[relay]\n{}\n", setup.relay);
        let stream = format!(
            "source.url = '{outbox_url}?sslmode=disable'\n{relay}\
             [stream.main]\nsink = '{broker}'\nroutes = [{{ topic = '{topic}' }}]\n[stream.main.{broker}]\n{options}"
        );
        let receive = format!(
            "[sources.billing]\nurl = '{consumer_url}?sslmode=disable'\n\
             [receive.billing]\nsource = 'billing'\nfrom = '{broker}'\ntopics = ['{topic}']\n{policy}\n\
             [receive.billing.{broker}]\n{options}"
        );

        let folder = tempfile::tempdir()?;
        let full_config = format!("{stream}{receive}");
        // The relay gets the consumer's section only if it fills the queue. Otherwise, it would also run the receiver.
        std::fs::write(folder.path().join("relay.toml"), if broker == "queue" { &full_config } else { &stream })?;
        std::fs::write(folder.path().join("postbox.toml"), &full_config)?;
        shell::output(postbox(binary, folder.path(), &["migrate"]))?;

        Ok(ReceiveWorld {
            outbox: connect(&outbox_url).await?,
            outbox_url,
            consumer,
            consumer_url,
            written: 0,
            binary: binary.into(),
            folder,
            target,
            _kafka: kafka,
            _publisher: publisher,
        })
    }

    pub(crate) fn relay(&self) -> Result<Relay> {
        self.spawn(&self.binary, &["relay", "--config", "relay.toml"])
    }

    pub(crate) fn receiver(&self) -> Result<Relay> {
        self.spawn(&self.binary, &["receive"])
    }

    /// Starts the harness's own binary as a worker. Despite its name, `Relay` holds any child process with its log.
    pub(crate) fn worker(&self) -> Result<Relay> {
        self.spawn(&std::env::current_exe()?, &["worker", &self.consumer_url])
    }

    /// Compares the effects with the outbox.
    pub(crate) async fn audit_effects(&self) -> Result<(Audit, Mismatch)> {
        let seen = |row: &tokio_postgres::Row| {
            let event_id = u128::from_str_radix(&row.get::<_, &str>(2).replace('-', ""), 16)?;
            anyhow::Ok(Seen { key: row.get::<_, i64>(0) as u64, seq: row.get::<_, i64>(1) as u64, event_id })
        };

        let mut audit = Audit::default();
        let consumer = connect(&self.consumer_url).await?;
        for row in consumer.query("SELECT aggregate, seq, event_id::text FROM effect ORDER BY id", &[]).await? {
            audit.record(seen(&row)?);
        }

        let sql = "SELECT aggregate_id::bigint, aggregate_seq, event_id::text FROM postbox.outbox";
        let committed = self.outbox.query(sql, &[]).await?.iter().map(seen).collect::<Result<Vec<_>>>()?;
        let mismatch = audit.against(committed.into_iter());
        Ok((audit, mismatch))
    }

    /// Starts a program that logs to a file named after its first argument.
    fn spawn(&self, program: &Path, args: &[&str]) -> Result<Relay> {
        let mut command = postbox(program, self.folder.path(), args);
        command.envs(self.target.iter().flat_map(|target| target.environment()));
        Relay::spawn(command, self.folder.path().join(format!("{}.log", args[0])))
    }

    /// Writes numbered events of about `size` bytes to the aggregates in turn. `aggregates` must be the same in every call.
    pub(crate) async fn write(&mut self, count: u64, aggregates: u64, size: usize) -> Result<()> {
        let sql = format!(
            "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, payload)
             SELECT 'order', (n % {aggregates})::text, n / {aggregates} + 1, 'order.changed', to_json(repeat('x', {size} - 2))
             FROM generate_series({}, {}) n ORDER BY n",
            self.written,
            self.written + count - 1
        );
        self.written += self.outbox.execute(&sql, &[]).await?;
        Ok(())
    }
}
