//! Tests postbox against the real Debezium: the records that both send, and the takeover of Debezium's slot.

mod cases;
mod differential;
mod takeover;

use crate::support::harness::{DEADLINE, eventually};
use postbox_testkit::services::{Debezium, Kafka, PgOptions, PgVersion, Postgres};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Headers, Message};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::time::{Duration, Instant};

/// With several partitions, the tests also compare which one each record goes to.
const PARTITIONS: i32 = 5;

/// A server of the test's own, because creating a slot waits for every open transaction on the server.
struct Database {
    server: Postgres,
}

impl Database {
    fn start() -> Database {
        // The differential test needs a slot for each case, and a copy of each slot. PostgreSQL allows only ten by default.
        let extra = ["max_replication_slots", "max_wal_senders"].map(|name| (name.into(), "64".into())).into();
        let server =
            Postgres::start_with(PgVersion::installed(), &PgOptions { extra, ..PgOptions::default() }).unwrap();
        server.execute("postgres", "CREATE DATABASE shop").unwrap();
        Database { server }
    }

    fn execute(&self, sql: &str) -> Vec<Vec<Option<String>>> {
        self.server.execute("shop", sql).unwrap()
    }

    /// The connector options that reach this database.
    fn connector_properties(&self) -> String {
        format!(
            "connector.class=io.debezium.connector.postgresql.PostgresConnector\nplugin.name=pgoutput\n\
             database.hostname=127.0.0.1\ndatabase.port={}\ndatabase.user=postgres\ndatabase.password=postgres\n\
             database.dbname=shop\ntable.include.list=public.outbox\nsnapshot.mode=no_data\npoll.interval.ms=50\n",
            self.server.port()
        )
    }

    /// Waits until Debezium streams from this many slots.
    fn wait_for_streaming(&self, debezium: &Debezium, slots: usize) {
        let sql = "SELECT 1 FROM pg_stat_replication WHERE state <> 'startup'";
        assert!(eventually(|| self.execute(sql).len() == slots), "{}", debezium.log());
    }
}

#[derive(Clone, PartialEq)]
struct Record {
    topic: String,
    partition: i32,
    timestamp_ms: Option<i64>,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    /// Without Debezium's context headers.
    headers: Vec<(String, Option<Vec<u8>>)>,
    /// Whether the record had Debezium's context headers, which postbox never sends.
    from_debezium: bool,
}

impl Record {
    /// The header `id`, which is always the first.
    fn id(&self) -> String {
        String::from_utf8_lossy(self.headers[0].1.as_deref().unwrap_or_default()).into_owned()
    }
}

/// Creates topics, and collects their records.
struct Topics {
    consumer: BaseConsumer,
    /// Queries end offsets. On the consumer's connection, each query would wait for a pending fetch.
    offsets: BaseConsumer,
    names: Vec<String>,
    records: Vec<Record>,
}

impl Topics {
    fn create(names: Vec<String>) -> Topics {
        let mut client = ClientConfig::new();
        client.set("bootstrap.servers", Kafka::shared().bootstrap()).set("group.id", "none");
        let consumer: BaseConsumer = client.create().unwrap();

        let mut partitions = TopicPartitionList::new();
        for name in &names {
            // Some records take a timestamp of years ago from their row, so the default retention would delete them.
            Kafka::shared().create_topic(name, PARTITIONS.cast_unsigned(), &[("retention.ms", "-1")]).unwrap();
            for partition in 0..PARTITIONS {
                partitions.add_partition_offset(name, partition, Offset::Beginning).unwrap();
            }
        }
        consumer.assign(&partitions).unwrap();

        Topics { consumer, offsets: client.create().unwrap(), names, records: Vec::new() }
    }

    /// Reads until the records are as wanted. Returns false at the deadline.
    fn read_until(&mut self, wanted: impl Fn(&[Record]) -> bool) -> bool {
        let deadline = Instant::now() + DEADLINE;
        while !wanted(&self.records) {
            if Instant::now() > deadline {
                return false;
            }

            let poll_end = Instant::now() + Duration::from_millis(100);
            while let Some(Ok(message)) = self.consumer.poll(poll_end.saturating_duration_since(Instant::now())) {
                let headers = message.headers().into_iter().flat_map(|headers| headers.iter());
                let (context, headers): (Vec<_>, Vec<_>) = headers
                    .map(|header| (header.key.to_owned(), header.value.map(Vec::from)))
                    .partition(|(name, _)| name.starts_with("__debezium.context."));
                self.records.push(Record {
                    topic: message.topic().into(),
                    partition: message.partition(),
                    timestamp_ms: message.timestamp().to_millis(),
                    key: message.key().map(Vec::from),
                    value: message.payload().map(Vec::from),
                    headers,
                    from_debezium: !context.is_empty(),
                });
            }
        }
        true
    }

    /// Reads everything that the topics hold now.
    fn read_to_end(&mut self) -> &[Record] {
        let end = |name, partition| self.offsets.fetch_watermarks(name, partition, DEADLINE).unwrap().1;
        let total: i64 = self.names.iter().map(|name| (0..PARTITIONS).map(|n| end(name, n)).sum::<i64>()).sum();
        assert!(self.read_until(|records| records.len() >= total.try_into().unwrap()));
        &self.records
    }
}
