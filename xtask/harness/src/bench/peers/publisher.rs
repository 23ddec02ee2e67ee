//! The publishers that `cargo x bench peers` compares: their tables, and how each one starts.
//!
//! Each of them is called a peer. The textbook loop locks a batch of pending rows, sends them and marks them.

use crate::relay::Relay;
use crate::source_world::{Deployment, Source, SourceWorld, Textbook};
use crate::world::PARTITIONS;
use anyhow::{Result, ensure};
use postbox_testkit::services::{DebeziumSetup, free_port};
use std::time::{Duration, Instant};

const CONNECTOR: &str = include_str!("debezium.properties");
/// The default of a minute would repeat up to a minute of events after a crash.
const OFFSET_FLUSH_MS: u32 = 1_000;
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// A JVM exits with 128 plus the signal's number.
const JVM_EXIT_ON_SIGTERM: i32 = 128 + 15;

/// Keeps the textbook loop's queries from being planned for an empty table.
const PUBLISHED_ROWS: &str =
    "INSERT INTO app.outbox_events (aggregate_type, aggregate_id, event_type, payload, published_at)
    SELECT 'order', n, 'order.placed', to_jsonb(repeat('x', 500)), now()
    FROM generate_series(1, 30000) n;
    ANALYZE app.outbox_events";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(in crate::bench) enum Peer {
    /// postbox on its own outbox.
    Log,
    /// The same with the textbook loop's latency: `poll_interval` is 500 ms.
    SlowLog,
    /// postbox on Debezium's table.
    Wal,
    Debezium,
    Textbook,
    /// postbox on the textbook loop's table.
    Table,
    /// postbox on logical messages.
    Messages,
}

impl Peer {
    pub(super) const ALL: [Peer; 7] =
        [Peer::Log, Peer::SlowLog, Peer::Wal, Peer::Debezium, Peer::Textbook, Peer::Table, Peer::Messages];

    /// The field with this peer's results.
    pub(super) fn key(self) -> &'static str {
        match self {
            Peer::Log => "log",
            Peer::SlowLog => "slow_log",
            Peer::Wal => "wal",
            Peer::Debezium => "debezium",
            Peer::Textbook => "textbook",
            Peer::Table => "table",
            Peer::Messages => "messages",
        }
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Peer::Log => "postbox",
            Peer::SlowLog => "postbox, 500 ms",
            Peer::Wal => "postbox, WAL source",
            Peer::Debezium => "Debezium",
            Peer::Textbook => "Textbook loop",
            Peer::Table => "postbox, existing table",
            Peer::Messages => "postbox, logical messages",
        }
    }

    pub(super) fn is_postbox(self) -> bool {
        !matches!(self, Peer::Debezium | Peer::Textbook)
    }

    fn source(self) -> Source {
        match self {
            Peer::Log | Peer::SlowLog => Source::LOG,
            Peer::Wal | Peer::Debezium => Source::WAL,
            Peer::Textbook | Peer::Table => Source::TABLE,
            Peer::Messages => Source::WAL_MESSAGES,
        }
    }

    /// A statement that writes one event. `key` and `payload` are SQL expressions of type text.
    fn statement(self, key: &str, payload: &str) -> String {
        let insert = |table: &str, columns: &str, json: &str| {
            format!(
                "INSERT INTO {table} ({columns}, payload) VALUES ('order', {key}, 'order.placed', {payload}::{json})"
            )
        };
        let columns = "aggregate_type, aggregate_id, event_type";

        match self {
            Peer::Log | Peer::SlowLog => insert("postbox.outbox", columns, "json"),
            Peer::Wal | Peer::Debezium => insert("app.outbox_events", "aggregatetype, aggregateid, type", "jsonb"),
            Peer::Textbook | Peer::Table => insert("app.outbox_events", columns, "jsonb"),
            Peer::Messages => format!(
                "SELECT pg_logical_emit_message(true, 'outbox', json_build_object('id', gen_random_uuid(), 'aggregate_type', \
                 'order', 'aggregate_id', {key}, 'type', 'order.placed', 'payload', {payload}::json)::text)"
            ),
        }
    }

    /// Takes the same parameters as [`crate::load::INSERT`].
    pub(super) fn insert(self) -> String {
        // The parameters are the key, the sequence number and the payload. No column takes the second, but PostgreSQL
        // cannot infer the type of an unused parameter, so the CASE mentions it.
        self.statement("CASE WHEN $2::bigint > 0 THEN $1::text END", "$3::text")
    }

    /// A statement that writes one event with a payload of about `size` bytes. `key` and `seq` are SQL expressions.
    pub(super) fn write_sql(self, key: &str, seq: &str, size: usize) -> String {
        let padding = "x".repeat(size.saturating_sub(r#"{"seq": 1, "fill": ""}"#.len()));
        self.statement(&format!("({key})::text"), &format!(r#"concat('{{"seq": ', {seq}, ', "fill": "{padding}"}}')"#))
    }

    /// The unmeasured time under load after a start. A JVM needs it to compile its hot paths.
    pub(super) fn warm_up(self) -> Duration {
        Duration::from_secs(if self == Peer::Debezium { 20 } else { 4 })
    }
}

pub(super) struct Publishers {
    pub(super) world: SourceWorld,
    pub(super) textbook: Textbook,
}

impl Publishers {
    /// Creates the peer's empty table and topic.
    pub(super) async fn deploy(&mut self, peer: Peer, partitions: i32) -> Result<Deployment> {
        let mut deployment = self.world.deploy(peer.source(), partitions).await?;
        if peer == Peer::Debezium {
            // A slot sees only later writes, so it must exist now for events that are written before Debezium starts.
            create_slot(&mut deployment, "debezium").await?;
        }
        Ok(deployment)
    }

    pub(super) fn start(&self, peer: Peer, deployment: &Deployment, topic: &str) -> Result<Relay> {
        match peer {
            Peer::Log | Peer::Wal | Peer::Table | Peer::Messages => deployment.relay("relay"),
            Peer::SlowLog => deployment.relay_with("POSTBOX__SOURCE__POLL_INTERVAL=500ms", "relay"),
            Peer::Debezium => start_debezium(deployment, topic),
            Peer::Textbook => deployment.textbook(&self.textbook),
        }
    }

    /// Deploys and starts the peer. If it reads the WAL, waits until it does.
    pub(super) async fn running(&mut self, peer: Peer) -> Result<(Deployment, Relay)> {
        self.running_on(peer, PARTITIONS).await
    }

    /// Like `running`, with another number of partitions.
    pub(super) async fn running_on(&mut self, peer: Peer, partitions: i32) -> Result<(Deployment, Relay)> {
        let mut deployment = self.deploy(peer, partitions).await?;
        if peer.source() == Source::TABLE {
            deployment.session.execute(PUBLISHED_ROWS).await?;
        }

        let process = self.start(peer, &deployment, &deployment.topic)?;
        let deadline = Instant::now() + START_TIMEOUT;
        let readers = "SELECT count(*) FROM pg_replication_slots WHERE active";
        let reads_wal = [Source::WAL, Source::WAL_MESSAGES].contains(&peer.source());
        while reads_wal && deployment.session.number(readers).await? == 0 {
            ensure!(Instant::now() < deadline, "the slot has no reader:\n{}", process.log_tail());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok((deployment, process))
    }
}

pub(super) async fn create_slot(deployment: &mut Deployment, name: &str) -> Result<()> {
    let sql = format!("SELECT count(*) FROM pg_create_logical_replication_slot('{name}', 'pgoutput')");
    deployment.session.execute(&sql).await
}

fn start_debezium(deployment: &Deployment, topic: &str) -> Result<Relay> {
    let worker = format!(
        "bootstrap.servers={}\nkey.converter={1}\nvalue.converter={1}\noffset.flush.interval.ms={OFFSET_FLUSH_MS}",
        deployment.bootstrap, "org.apache.kafka.connect.storage.StringConverter"
    );
    let port = deployment.url.parse::<tokio_postgres::Config>()?.get_ports()[0];
    let connector = format!("{CONNECTOR}database.port={port}\ntransforms.outbox.route.topic.replacement={topic}\n");
    let mut setup = DebeziumSetup::new(worker, vec![connector]);
    setup.jvm_options = ["-Xmx1g", "-XX:+UseParallelGC"].map(Into::into).into();

    let command = setup.command(deployment.folder.path(), free_port()?)?;
    let mut jvm =
        deployment.spawn(command[0].as_ref(), &Vec::from_iter(command[1..].iter().map(String::as_str)), "debezium")?;
    jvm.clean_exit = JVM_EXIT_ON_SIGTERM;
    Ok(jvm)
}
