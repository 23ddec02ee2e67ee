//! Presets with the real libraries: a library writes the outbox, postbox relays it, and the library reads the result.
//!
//! Each library has a program in `tests/presets`. Its mode `write` prints one JSON line for each message that it has
//! committed. Its mode `read` prints one for each message that its handler receives, until the test kills it.
//!
//! A preset is the built-in column mapping for one library's table.

use crate::kafka;
use crate::support::harness::{Folder, Running, until};
use crate::support::site::{Server, Site};
use crate::support::{lease, toolchains};
use crate::table::messages;
use postbox_testkit::services::Kafka;
use serde_json::{Value, json};
use std::process::Stdio;

/// Each program commits this many messages, after it has rolled back another one.
const COMMITTED: usize = 2;

/// A built copy of a library's program, with an empty database.
struct Library {
    preset: &'static str,
    folder: Folder,
    /// The command that starts the program, without the mode.
    program: &'static str,
    environment: Vec<(&'static str, String)>,
    /// The keys of `[stream.main]`.
    stream: String,
}

impl Library {
    fn build(preset: &'static str, build: &str, program: &'static str) -> Library {
        let site = Site::new(Server::Postgres);
        let source = format!("{}/tests/presets/{preset}", env!("CARGO_MANIFEST_DIR"));
        toolchains::run(toolchains::shell(&format!("cp -R '{source}/.' .\n{build}")).current_dir(site.folder.path()));

        Library {
            preset,
            folder: site.folder.env(lease::VARIABLE, lease::LONG),
            program,
            environment: vec![("DATABASE_URL", site.url)],
            stream: "sink = 'stdout'".into(),
        }
    }

    /// Creates a topic and returns its name. Only the program gets the name, so postbox must find it in the rows.
    fn use_kafka(&mut self) -> String {
        let broker = Kafka::shared();
        let topic = kafka::topic_name();
        broker.create_topic(&topic, 3, &[]).unwrap();

        self.environment.extend([("BROKER", broker.bootstrap()), ("TOPIC", topic.clone())]);
        self.stream = format!("sink = 'kafka'\nkafka.brokers = '{}'", broker.bootstrap());
        topic
    }

    fn start(&self, mode: &str) -> Running {
        // `exec` replaces the shell, so that killing this process ends the program itself.
        let mut shell = toolchains::shell(&format!("exec {} {mode}", self.program));
        shell.current_dir(self.folder.path()).envs(self.environment.iter().cloned());
        Running::new(shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    }

    /// Lets the library create its table and write. Returns the committed messages.
    fn write(&self) -> Vec<Value> {
        let mut writer = self.start("write");
        assert_eq!(writer.wait(), 0, "{}", writer.stdout.text());
        messages(&writer, COMMITTED)
    }

    /// Runs a relay with nothing but the preset, until no row is pending. Returns what the relay printed.
    fn relay(&self, source_type: &str) -> Vec<Value> {
        let Library { preset, folder, stream, .. } = self;
        let source = format!("source.type = '{source_type}'\nsource.{source_type}.preset = '{preset}'");
        std::fs::write(folder.file("postbox.toml"), format!("{source}\n[stream.main]\n{stream}")).unwrap();
        folder.ok(&["migrate"]);
        folder.ok(&["check"]);

        let relay = folder.leading_relay();
        let status = || folder.status();
        until("no row is pending", || status()["pending"] == 0);
        assert_eq!(status()["dead"], 0, "{}", relay.stderr.text());

        let printed = relay.stdout.clone();
        relay.stop();
        printed.all().iter().map(|line| line.parse().unwrap()).collect()
    }

    /// Returns the messages as the library's handler received them.
    fn read(&self) -> Vec<Value> {
        messages(&self.start("read"), COMMITTED)
    }
}

#[test]
fn full_tier_watermill_reads_what_its_forwarder_publisher_wrote() {
    let mut library = Library::build("watermill", "GOWORK=off go build -buildvcs=false -o program .", "./program");
    let topic = library.use_kafka();
    let written = library.write();
    library.relay("event_store");

    // Watermill's messages have no key, and so no order across partitions.
    let read = library.read();
    for message in &written {
        let received = read.iter().find(|received| received["uuid"] == message["uuid"]);
        let received = received.unwrap_or_else(|| panic!("{message} is not among {read:#?}"));
        assert_eq!(received["topic"], topic);
        assert_eq!(received["payload"], message["payload"]);
        // postbox's own headers become further metadata.
        for (name, value) in message["metadata"].as_object().unwrap() {
            assert_eq!(received["metadata"][name], *value, "{name}");
        }
    }
    // The loop above would also pass if the program had written no metadata.
    assert_eq!(written[0]["metadata"]["name"], "OrderPlaced");
}

#[test]
fn full_tier_pg_transactional_outbox_handles_our_bodies_in_its_inbox() {
    let library = Library::build("pg-transactional-outbox", "npm install --ignore-scripts", "node program.js");
    let written = library.write();

    // A file stands in for the broker: the program's `read` mode puts these bodies into the library's inbox.
    let bodies: Vec<String> = library.relay("table").iter().map(|message| message["payload"].to_string()).collect();
    assert_eq!(bodies.len(), COMMITTED, "{bodies:#?}");
    std::fs::write(library.folder.file("bodies.jsonl"), bodies.join("\n")).unwrap();

    let read = library.read();
    assert_eq!(read, written);
    assert_eq!(read[0]["payload"], json!({ "customer": "Zoë \"Z\"", "total": 10 }));
}

#[test]
fn full_tier_eventuate_tram_dispatches_the_domain_events_that_it_wrote() {
    let build = "mvn --batch-mode --quiet compile dependency:copy-dependencies";
    let program = "java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'target/classes:target/dependency/*' Program";
    let mut library = Library::build("eventuate-tram", build, program);
    // Without this variable, Eventuate's id generator needs a network card.
    library.environment.push(("EVENTUATE_MAC_ADDRESS", "1".into()));
    let topic = library.use_kafka();

    let written = library.write();
    library.relay("table");

    let read = library.read();
    assert_eq!(read, written);
    // Eventuate sends a domain event to the topic that its aggregate type names.
    assert_eq!(read[0]["aggregateType"], topic);
    assert_eq!(read[0]["event"], json!({ "customer": "Zoë \"Z\"", "total": 10 }));
}
