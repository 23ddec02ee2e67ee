//! Follows "Replace Debezium" with the page's own listings, while an application writes: to postbox, and back.

use super::{Database, Record, Topics};
use crate::manual::guide::listings;
use crate::support::harness::{Folder, until};
use postbox_testkit::services::{Debezium, DebeziumSetup, Kafka};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

const PAGE: &str = "docs/sources/replace-debezium.md";
const KEYS: u64 = 7;
const ROWS_PER_TRANSACTION: u64 = 10;
/// How many further events each phase waits for.
const PHASE_EVENTS: usize = 500;

/// The page's code blocks in `language`, which must be exactly `N`.
fn blocks<const N: usize>(language: &str) -> [&'static str; N] {
    listings(postbox_testkit::page(PAGE), language).try_into().expect("the page has another number of code blocks")
}

/// Writes numbered events until `stop` is set. Each row is deleted at once, so only the WAL has it.
fn write(database: &Database, written: &AtomicU64, stop: &AtomicBool) {
    while !stop.load(SeqCst) {
        let first = written.load(SeqCst);
        database.execute(&format!(
            "INSERT INTO outbox
             SELECT gen_random_uuid(), 'order', n % {KEYS}, 'changed', to_jsonb(n)
             FROM generate_series({first}, {first} + {ROWS_PER_TRANSACTION} - 1) n;
             DELETE FROM outbox"
        ));
        written.fetch_add(ROWS_PER_TRANSACTION, SeqCst);
    }
}

/// Stops the writer also if the test fails, because the scope would otherwise wait forever.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// The event's number. The JSON converter wraps the payload in a JSON string, such as `"17"`.
fn number(record: &Record) -> u64 {
    serde_json::from_slice::<String>(record.value.as_ref().unwrap()).unwrap().parse().unwrap()
}

/// Waits for `PHASE_EVENTS` further records from Debezium (`true`) or from postbox (`false`).
fn wait_for_more(topics: &mut Topics, from_debezium: bool) {
    let count = |records: &[Record]| records.iter().filter(|record| record.from_debezium == from_debezium).count();
    let before = count(topics.read_to_end());
    assert!(topics.read_until(|records| count(records) >= before + PHASE_EVENTS), "from Debezium: {from_debezium}");
}

#[test]
fn full_tier_no_event_is_lost_across_the_takeover_and_back() {
    let [create_table, slot_is_active] = blocks("sql");
    let [import, prepare, stop_connector, start, status, list_unsent, resume_connector] = blocks("sh");
    let [connector] = blocks("json");
    let [worker] = blocks("properties");
    let [imported] = blocks("toml");

    let database = Database::start();
    let folder = Folder::new();
    let bootstrap = Kafka::shared().bootstrap();
    let port = database.server.port().to_string();
    let localize = |listing: &str| {
        listing.replace("5432", &port).replace("localhost:9092", &bootstrap).replace("localhost", "127.0.0.1")
    };

    database.execute(create_table);
    let mut topics = Topics::create(vec!["outbox.event.order".into()]);
    let debezium = Debezium::start(&DebeziumSetup::new(localize(worker), vec![localize(connector)])).unwrap();
    database.wait_for_streaming(&debezium, 1);

    let run = |command: &str| {
        let ended = folder.shell(&format!("set -e\n{}", command.replace("http://localhost:8083", &debezium.url())));
        assert_eq!(ended.code, Some(0), "{command}: {ended:?}");
        ended.stdout
    };
    let wait_for_free_slot = || until("the slot is free", || database.execute(slot_is_active) == [[Some("f".into())]]);

    let written = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| write(&database, &written, &stop));
        wait_for_more(&mut topics, true);

        std::fs::write(folder.file("worker.properties"), localize(worker)).unwrap();
        run(import);
        let settings = |text: &str| text.parse::<toml::Table>().unwrap();
        assert_eq!(settings(&run("cat postbox.toml")), settings(&localize(imported)));

        // `prepare` ends with `postbox check`, whose only failure must be that Debezium still uses the slot.
        let checked = folder.shell(prepare).stdout;
        let [expected] = blocks("text");
        let problems: Vec<&str> = checked.lines().filter(|line| line.starts_with("FAIL")).collect();
        assert!(matches!(problems[..], [only] if only.starts_with(expected.trim_end())), "{checked}");
        wait_for_more(&mut topics, true);

        run(stop_connector);
        wait_for_free_slot();
        run("postbox check");
        // This command never exits, so the test starts its equivalent in the background.
        assert_eq!(start, "postbox relay\n");
        let relay = folder.leading_relay();
        wait_for_more(&mut topics, false);
        assert!(run(status).contains("main"));

        // Debezium's stored offset must be behind the slot, as it is after a real period with postbox.
        let position = database.execute("SELECT pg_current_wal_lsn()")[0][0].clone().unwrap();
        let advanced = format!("SELECT 1 FROM pg_replication_slots WHERE confirmed_flush_lsn > '{position}'");
        until("postbox advances the slot", || !database.execute(&advanced).is_empty());

        relay.stop();
        run(list_unsent);
        wait_for_free_slot();
        run(resume_connector);
        wait_for_more(&mut topics, true);
    });

    let written = usize::try_from(written.into_inner()).unwrap();
    let arrived = |records: &[Record]| records.iter().map(number).collect::<BTreeSet<_>>().len();
    assert!(topics.read_until(|records| arrived(records) == written), "{} of {written}", arrived(&topics.records));
    assert_unchanged_and_ordered(&topics.records);
    println!("{written} events, {} duplicates", topics.records.len() - written);
}

/// The connector has no `plugin.name`, so it uses decoderbufs. The test does what the hints of `postbox check` say.
#[test]
fn full_tier_no_event_is_lost_across_the_change_from_decoderbufs() {
    let [create_table, _] = blocks("sql");
    let [connector] = blocks("json");
    let [worker] = blocks("properties");

    let database = Database::start();
    let folder = Folder::new();
    // This removes `plugin.name`, and puts a topic in its place, because the test above uses the same broker.
    let connector = connector
        .replace(r#""plugin.name": "pgoutput""#, r#""transforms.outbox.route.topic.replacement": "decoderbufs""#)
        .replace("5432", &database.server.port().to_string())
        .replace("localhost", "127.0.0.1");
    // The change must wait until Debezium confirms a position, which by default takes up to a minute.
    let worker = worker.replace("localhost:9092", &Kafka::shared().bootstrap()) + "offset.flush.interval.ms=500";

    database.execute(create_table);
    let mut topics = Topics::create(vec!["decoderbufs".into()]);
    std::fs::write(folder.file("connector.json"), &connector).unwrap();
    std::fs::write(folder.file("worker.properties"), &worker).unwrap();
    let debezium = Debezium::start(&DebeziumSetup::new(worker, vec![connector])).unwrap();
    database.wait_for_streaming(&debezium, 1);

    let written = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| write(&database, &written, &stop));
        wait_for_more(&mut topics, true);

        let imported = folder.ok(&["import", "debezium", "connector.json", "worker.properties"]);
        std::fs::write(folder.file("postbox.toml"), imported.stdout).unwrap();
        folder.ok(&["migrate"]);

        // postbox cannot read a decoderbufs slot, so the hint's SQL creates a new one. Debezium must keep running until it
        // has confirmed a newer event, so that the two slots overlap.
        let check = || folder.run(&["check"]).stdout;
        let checked = check();
        let (_, suggested_sql) = checked.lines().find_map(|line| line.split_once("and run ")).unwrap();
        database.execute(suggested_sql);
        until("Debezium may be stopped", || check().contains("so stop it now"));
        drop(debezium);
        until("the stream may start", || folder.run(&["check"]).code == Some(0));

        let relay = folder.leading_relay();
        wait_for_more(&mut topics, false);
        stop.store(true, SeqCst);
        let arrived = |records: &[Record]| records.iter().map(number).collect::<BTreeSet<_>>().len() as u64;
        assert!(topics.read_until(|records| arrived(records) >= written.load(SeqCst)));
        relay.stop();
    });

    assert_unchanged_and_ordered(&topics.records);
}

/// Checks that each key stays in one partition, that first deliveries are in order, and that a duplicate is identical.
fn assert_unchanged_and_ordered(records: &[Record]) {
    let mut content_by_number = BTreeMap::new();
    let mut latest_by_key = BTreeMap::<u64, &Record>::new();

    for record in records {
        let content = (&record.key, &record.value, &record.headers);
        if let Some(earlier) = content_by_number.insert(number(record), content) {
            assert_eq!(earlier, content);
        } else if let Some(previous) = latest_by_key.insert(number(record) % KEYS, record) {
            assert_eq!(record.partition, previous.partition);
            assert_eq!(number(record), number(previous) + KEYS);
        }
    }
}
