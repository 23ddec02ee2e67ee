//! Tests of the receivers, which move messages from a broker into a consumer's queue. This file has their fixture.
//!
//! Kafka, NATS and Redis are logs: they keep their messages, and the receiver stores its position in the database. The other
//! brokers are queues, which delete what is acknowledged. A gap is a dead event of the type `postbox.gap`, with which a
//! receiver reports that it may have missed messages.

mod backup;
mod clients;
mod dashboard;
mod foreign;
mod kafka_crate;
mod load;
mod order;
mod positions;
mod repeats;
mod seeded;
mod sizes;
mod suite;
mod trimming;

use super::QueueSite;
use crate::monitoring::ready;
use crate::support::harness::until;
use crate::support::site::Server;
use postbox_testkit::brokers::{self, Foreign, Target};
use postbox_testkit::services::Kafka;
use std::fmt::Debug;
use tokio::runtime::Runtime;

/// Defines a test `FUNCTION::BROKER` for each listed broker, or for all of them. The function gets the broker's name.
macro_rules! on_brokers {
    ($test:ident: $($broker:ident)*) => {
        mod $test {$(
            #[test]
            fn $broker() {
                super::$test(stringify!($broker));
            }
        )*}
    };
    ($test:ident) => {
        on_brokers!($test: amqp kafka nats pubsub rabbitmq redis sqs);
    };
}
use on_brokers;

/// A new topic, and a site whose stream writes to it and whose consumer reads it.
///
/// A `QueueSite` has an outbox in SQLite, and a database with the queue of the consumer `billing`.
struct Scene {
    site: QueueSite,
    sink: &'static str,
    topic: String,
    /// The connector's settings, as TOML.
    options: String,
    /// The destination on the broker, or `None` on Kafka.
    target: Option<Box<dyn Target>>,
    runtime: Runtime,
}

impl Scene {
    /// Uses PostgreSQL. `consumer` has further keys of `[receive.billing]`.
    fn new(sink: &'static str, consumer: &str) -> Scene {
        Scene::on(Server::Postgres, sink, consumer)
    }

    fn on(server: Server, sink: &'static str, consumer: &str) -> Scene {
        let runtime = Runtime::new().unwrap();
        let target = (sink != "kafka").then(|| runtime.block_on(brokers::target(sink)).unwrap());
        Scene::assemble(server, sink, consumer, target, runtime)
    }

    /// Uses the destination that `create` returns, which may have other settings or be on another server.
    fn at<T: Target + 'static, E: Debug>(
        sink: &'static str,
        consumer: &str,
        create: impl Future<Output = Result<T, E>>,
    ) -> Scene {
        let runtime = Runtime::new().unwrap();
        let target = Box::new(runtime.block_on(create).unwrap());
        Scene::assemble(Server::Postgres, sink, consumer, Some(target), runtime)
    }

    fn assemble(
        server: Server,
        sink: &'static str,
        consumer: &str,
        target: Option<Box<dyn Target>>,
        runtime: Runtime,
    ) -> Scene {
        let (topic, options) = target.as_ref().map_or_else(kafka_topic, |target| (target.topic(), target.options()));
        // `direct` configures a site without a broker, and `configure` replaces that configuration below.
        let mut site = QueueSite::direct(server, "");
        for (name, value) in target.iter().flat_map(|target| target.environment()) {
            site.folder.set_env(name, &value);
        }

        let scene = Scene { site, sink, topic, options, target, runtime };
        scene.configure(&scene.topic, consumer);
        scene
    }

    /// Writes `postbox.toml`, in which the consumer reads `topic`, and `relay.toml`.
    fn configure(&self, topic: &str, consumer: &str) {
        let Scene { sink, options, .. } = self;
        // SNS and EventBridge cannot be read, so the consumer reads the SQS queue to which they deliver.
        let from = if ["sns", "eventbridge"].contains(sink) { "sqs" } else { sink };
        // The tests share one Kafka broker, where they would all use the default group, `billing`.
        let group = if *sink == "kafka" { format!("group = '{}'\n", self.topic) } else { String::new() };
        // `lease` is the lease of a worker, which must not expire while a test holds events.
        self.site.configure(
            &format!("sink = '{sink}'\nroutes = [{{ topic = '{}' }}]\n[stream.main.{sink}]\n{options}", self.topic),
            &format!(
                "from = '{from}'\ntopics = ['{topic}']\nlease = '1h'\n{group}{consumer}\n[receive.billing.{from}]\n{options}"
            ),
        );

        // `relay.toml` has the same stream without the consumer, so that its relay starts no receiver.
        let config = std::fs::read_to_string(self.site.folder.file("postbox.toml")).unwrap();
        let (source, rest) = config.split_once("[sources.billing]").unwrap();
        let (_, rest) = rest.split_once("[stream.main]").unwrap();
        let (stream, _) = rest.split_once("[receive.billing]").unwrap();
        std::fs::write(self.site.folder.file("relay.toml"), format!("{source}[stream.main]{stream}")).unwrap();
    }

    /// Runs a relay until it has sent all of the outbox's events to the broker.
    fn relay(&self) {
        let folder = &self.site.folder;
        let relay = folder.relay(&["--config", "relay.toml"]);
        relay.stderr.wait_for("lease acquired");

        until("the outbox is drained", || {
            let status = &folder.json(&["status", "--json", "--config", "relay.toml"])[0];
            ["pending", "replay", "retry", "dead"].iter().all(|count| status[count] == 0)
        });
        relay.stop();
    }

    /// Sends events such as `a1 a2 b1` through the outbox to the broker.
    fn send(&self, names: &str) {
        self.site.publish(names);
        self.relay();
    }

    /// Runs a receiver until exactly these events are applied.
    fn receives(&self, names: &str) {
        let receiver = self.site.receiver();
        assert_eq!(self.site.apply(names.split(' ').count()), names);
        ready(&receiver);
        receiver.stop();

        // A worker finds no further event, such as a duplicate.
        assert_eq!(self.site.take(1).events, "");
    }

    /// The errors of the gap events, oldest first.
    fn gaps(&self) -> Vec<String> {
        self.site.sql("SELECT error FROM postbox.queue WHERE event_type = 'postbox.gap' ORDER BY id").concat()
    }

    fn check(&self) -> String {
        self.site.folder.ok(&["check"]).stdout
    }
}

/// Creates a topic with three partitions. Returns its name and the connector's settings.
fn kafka_topic() -> (String, String) {
    let topic = crate::kafka::topic_name();
    // The tests in `sizes` send messages of 16 MiB.
    Kafka::shared().create_topic(&topic, 3, &[("max.message.bytes", "20000000")]).unwrap();
    (topic, format!("brokers = '{}'\n", Kafka::shared().bootstrap()))
}

/// Returns names of events of the aggregate `a`, such as `a1 a2 a3`.
fn numbered(numbers: std::ops::RangeInclusive<u32>) -> String {
    Vec::from_iter(numbers.map(|number| format!("a{number}"))).join(" ")
}

/// Another producer's message, without an id. The name is its type, and the name's letter is its aggregate.
fn anonymous(name: &str) -> Foreign {
    let key = &name[..1];
    Foreign { key: key.into(), body: "{}".into(), ..Foreign::default() }
        .header("type", name)
        .header("aggregate_id", key)
}

/// Like [`anonymous`], but the name is also the message's id.
fn foreign(name: &str) -> Foreign {
    anonymous(name).header("message_id", name)
}
