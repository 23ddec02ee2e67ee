//! The DynamoDB source on DynamoDB Local, through the command line.
//!
//! The relay reads the table's change stream. It stores copies only of held events, which it cannot publish yet, such as dead
//! (permanently failed) ones. `once(folder, code, count)` runs `postbox relay --once`, and asserts its exit code and the
//! number of printed events. Code 3 means that events are left.

use crate::monitoring::{address, metrics, not_ready};
use crate::support::harness::{Folder, Running, until};
use crate::support::lease;
use postbox::Event;
use postbox::dynamodb::Outbox;
use postbox_testkit::brokers::aws;
use postbox_testkit::brokers::dynamodb::{DynamoDbLocal, transact};

/// Events of any other type are dead.
const ONLY_ORDERS: &str = "routes = [{ event_type = \"order.*\", topic = \"orders\" }]\n";

/// A service's outbox table, and the folder in which `postbox` runs.
struct DynamoSource {
    folder: Folder,
    table: String,
}

impl DynamoSource {
    /// `stream` has further TOML keys for the stream. The source must ignore `DATABASE_URL`, which names a server that does
    /// not exist.
    fn new(stream: &str) -> DynamoSource {
        let port = postbox_testkit::services::free_port().unwrap();
        let folder = Folder::new()
            .env("DATABASE_URL", &format!("mysql://127.0.0.1:{port}/other"))
            .env(lease::VARIABLE, lease::LONG);
        let folder = aws::environment().iter().fold(folder, |folder, (name, value)| folder.env(name, value));

        let shop = DynamoSource { folder, table: format!("outbox-{}", uuid::Uuid::now_v7()) };
        shop.configure("main", stream);
        shop
    }

    fn migrated(stream: &str) -> DynamoSource {
        let shop = DynamoSource::new(stream);
        shop.folder.ok(&["migrate"]);
        shop
    }

    /// See [`lease::SHORT`].
    fn with_short_lease(self) -> DynamoSource {
        DynamoSource { folder: self.folder.env(lease::VARIABLE, lease::SHORT), ..self }
    }

    fn configure(&self, name: &str, stream: &str) {
        let source = DynamoDbLocal::shared().unwrap().source_config(&self.table);
        let sink = if stream.contains("sink =") { "" } else { "sink = 'stdout'" };
        let config = format!("{source}[stream.{name}]\n{sink}\n{stream}");
        std::fs::write(self.folder.file("postbox.toml"), config).unwrap();
    }

    /// Returns the event's id.
    fn put(&self, outbox: &Outbox, event: &Event) -> String {
        let client = DynamoDbLocal::shared().unwrap().client();
        let put = outbox.put(event).unwrap();

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        assert!(runtime.block_on(transact(&client, vec![put])).unwrap());
        event.id().to_string()
    }

    fn publish(&self, aggregate: &str, kind: &str) -> String {
        self.put(&Outbox::item_per_aggregate(&self.table), &Event::new("order", aggregate, kind).json_text("[7]"))
    }

    fn wait_for(&self, count: &str, value: u64) {
        until(&format!("{count} is {value}"), || self.folder.status()[count] == value);
    }
}

/// Waits until the relay prints a line with `id`, and returns that line's index.
fn printed_position(relay: &Running, id: &str) -> usize {
    relay.stdout.wait_for(id);
    relay.stdout.all().iter().position(|line| line.contains(id)).unwrap()
}

#[test]
fn the_example_is_delivered_in_order() {
    let shop = DynamoSource::new("");
    let orders = DynamoSource::migrated(""); // any table with the key `pk` can hold the orders
    shop.folder.run_relay(&[]).failed_with(1, &["postbox migrate"]);
    assert!(shop.folder.run(&["check"]).stdout.contains("does not exist"));
    assert!(shop.folder.ok(&["migrate"]).stderr.contains("created"));
    assert!(shop.folder.ok(&["migrate"]).stderr.contains("nothing to do"));

    let example = postbox_testkit::target::examples().unwrap().join("dynamodb_orders");
    let mut example = std::process::Command::new(example);
    example.args([&orders.table, &shop.table, "42"]).env_clear().envs(aws::environment());
    example.env("AWS_REGION", aws::REGION).env("AWS_ENDPOINT_URL", DynamoDbLocal::shared().unwrap().endpoint());
    let output = example.output().expect("`cargo test` builds the example, unless a target is selected");
    assert!(output.status.success(), "{output:?}");
    assert!(!example.output().unwrap().status.success(), "the sequence numbers must increase");

    let relay = shop.folder.leading_relay();
    assert_eq!([printed_position(&relay, "order.placed"), printed_position(&relay, "order.paid")], [0, 1]);
    assert!(relay.stderr.text().contains(&format!("from dynamodb:{}", shop.table)));

    // With one item per aggregate, the example's second event has overwritten its first, so the table has one item.
    assert!(shop.folder.ok(&["check"]).stdout.contains("all 1 sampled items are keyed by their aggregate"));
    shop.put(&Outbox::item_per_event(&shop.table), &Event::new("order", "1", "order.placed"));
    assert!(shop.folder.ok(&["check"]).stdout.contains("1 of 2 sampled items are keyed by their event"));

    relay.stop();
    // The relay has used neither the default SQLite file nor `DATABASE_URL`.
    assert!(!shop.folder.file("postbox.db").exists());
    assert!(!shop.folder.ok(&["config", "print"]).stdout.contains("mysql"));
}

#[test]
fn a_standby_takes_over_and_status_follows() {
    // The standby waits for the killed relay's lease to expire.
    let shop = DynamoSource::migrated("").with_short_lease();
    let first = shop.folder.leading_relay();
    let standby = shop.folder.relay(&[]);
    standby.stderr.wait_for("standing by");

    first.stdout.wait_for(&shop.publish("1", "order.placed"));
    shop.wait_for("pending", 0);

    first.signal("KILL");
    assert_eq!(printed_position(&standby, &shop.publish("1", "order.paid")), 0);
    standby.stop();

    shop.publish("1", "order.shipped");
    let status = shop.folder.status();
    assert_eq!(status["pending"], 1);
    assert_eq!(status["pending_is_estimate"], true);
    assert!(status["owner"].is_null() && status["oldest_pending_s"].is_number(), "{status}");

    // `retire` refuses a stream that is still configured.
    shop.configure("renamed", "");
    shop.folder.ok(&["retire", "main", "--yes"]);
    assert!(shop.folder.status().is_null());
}

#[test]
fn dead_events_can_be_inspected_retried_and_discarded() {
    // The running relay notices a discard at its next renewal.
    let shop = DynamoSource::migrated(&format!("dead = \"block\"\ndead_topic = \"letters\"\n{ONLY_ORDERS}"))
        .with_short_lease();
    let folder = &shop.folder;
    let relay = folder.leading_relay();

    let [dead, behind] = ["invoice.sent", "order.paid"].map(|kind| shop.publish("1", kind));
    let [unwanted, freed] = ["invoice.void", "order.paid"].map(|kind| shop.publish("2", kind));
    // The printed line is the dead letter, not the event itself.
    assert!(relay.stdout.wait_for(&dead).contains("dead-reason"));
    shop.wait_for("waiting", 2);
    until("the metric counts both", || {
        metrics(&address(&relay)).iter().any(|(name, value)| name.starts_with("postbox_dead_events") && *value == 2.0)
    });

    assert_eq!(folder.json(&["events", "list", "--state", "dead", "--type", "*.sent", "--json"])[0]["event_id"], dead);
    assert!(folder.ok(&["events", "list"]).stderr.contains("only events that it has stored"));
    assert_eq!(folder.json(&["events", "show", &dead, "--json"])["payload"], "[7]");
    assert_eq!(folder.json(&["trace", &behind, "--json"])[0]["state"], "waiting");

    folder.ok(&["events", "discard", &unwanted, "--yes"]);
    relay.stdout.wait_for(&freed);
    assert_eq!(folder.json(&["events", "log", "--json"])[0]["verb"], "discard");
    relay.stop();

    folder.run(&["trace", &freed]).failed_with(1, &["is unknown", "only held events"]);
    folder.run(&["events", "list", "--state", "published"]).failed_with(1, &["only held events"]);
    folder.run(&["events", "replay", &freed, "--yes"]).failed_with(1, &["replay is not supported"]);

    // Without `ONLY_ORDERS`, the dead event has a route.
    shop.configure("main", "dead = \"block\"\n");
    folder.ok(&["events", "retry", "--yes"]);
    let relay = folder.leading_relay();
    assert!(printed_position(&relay, &dead) < printed_position(&relay, &behind));
    relay.stop();
}

#[test]
fn an_oversized_event_halts_the_stream_and_keeps_its_payload() {
    let shop = DynamoSource::migrated("dead = \"halt\"\nevent_bytes_max = \"1KB\"\n");
    let relay = shop.folder.leading_relay();

    let event = Event::new("order", "1", "order.placed").json(&"x".repeat(5_000)).unwrap();
    let large = shop.put(&Outbox::item_per_event(&shop.table), &event);
    // Waits until `/readyz` gives this reason, with these words.
    not_ready(&relay, "halted", &["postbox events"]);
    until("the lease is free", || shop.folder.status()["owner"].is_null());

    let later = shop.publish("2", "order.placed");
    assert_eq!(shop.folder.status()["pending"], 1);
    shop.folder.ok(&["events", "discard", &large, "--yes"]);
    relay.stdout.wait_for(&later);
    relay.stop();

    shop.configure("main", "");
    shop.folder.ok(&["events", "retry", &large, "--state", "discarded", "--yes"]);
    assert!(shop.folder.leading_relay().stdout.wait_for(&large).len() > 5_000);
}

#[test]
fn unsupported_settings_are_refused() {
    let cases = [
        ("SOURCE__URL", "sqlite:shop.db", "source.url does not apply"),
        ("SOURCE__ARCHIVE", ".", "source.archive does not apply"),
        ("STREAM__MAIN__SHARDS", "2", "has only one shard"),
        ("SOURCE__DYNAMODB__STATE_TABLE", "a#b", "state_table is \"a#b\""),
        ("SOURCE__DYNAMODB__POLL_INTERVAL", "1ms", "poll_interval"),
    ];
    for (key, value, problem) in cases {
        DynamoSource::new("").folder.env(&format!("POSTBOX__{key}"), value).run_relay(&[]).failed_with(2, &[problem]);
    }
}

#[test]
fn an_operator_finds_and_repairs_an_event() {
    let receiver = crate::commands::on_call::Receiver::start();
    // A pause takes effect at the next renewal.
    let shop = DynamoSource::migrated(&receiver.stream_keys()).with_short_lease();

    // `play` has the assertions: it finds a dead event, pauses the stream, retries the event and resumes.
    crate::commands::on_call::play(&shop.folder, &receiver, |aggregate, payload, correlation_id| {
        let event =
            Event::new("order", aggregate, "order.placed").json_text(payload).header("correlation_id", correlation_id);
        shop.put(&Outbox::item_per_aggregate(&shop.table), &event);
    });
}

#[test]
fn the_dashboard_repairs_an_event() {
    let receiver = crate::commands::on_call::Receiver::start();
    let shop = DynamoSource::migrated(&receiver.stream_keys()).with_short_lease();

    crate::dashboard::sources::repair_stream(&shop.folder, &receiver, |payload| {
        let event = Event::new("order", "1", "order.placed").json_text(payload);
        shop.put(&Outbox::item_per_aggregate(&shop.table), &event);
    });
}

/// Replication can merge two writes of one item, which loses an event unless each event has an item of its own.
/// DynamoDB Local has no global tables, so a proxy adds a replica to its description of each table.
#[test]
fn check_warns_about_a_global_table() {
    use axum::http::HeaderMap;

    let shop = DynamoSource::migrated("");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    assert!(!shop.folder.ok(&["check"]).stdout.contains("replicas"));

    let forward = async |headers: HeaderMap, body: String| {
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let response =
            client.post(DynamoDbLocal::shared().unwrap().endpoint()).headers(headers).body(body).send().await.unwrap();
        let status = response.status();
        let text = response.text().await.unwrap();
        (status, text.replace(r#""Table":{"#, r#""Table":{"Replicas":[{"RegionName":"us-east-1"}],"#))
    };

    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    runtime.spawn(axum::serve(listener, axum::Router::new().fallback(forward)).into_future());

    let check = shop.folder.env("POSTBOX__SOURCE__DYNAMODB__ENDPOINT", &endpoint).ok(&["check"]).stdout;
    assert!(check.contains("has replicas") && check.contains("item_per_event"), "{check}");
}

#[test]
fn a_single_run_delivers_and_an_erasure_removes_the_copies() {
    let shop = DynamoSource::migrated(&format!("{ONLY_ORDERS}dead = 'block'"));
    for (aggregate, kind) in [("1", "unroutable"), ("1", "order.placed"), ("2", "order.placed")] {
        shop.publish(aggregate, kind);
    }
    crate::relay::once::once(&shop.folder, 3, 1);

    // Asserts that erasing fails without `--discard`, and that it leaves no stored event with it.
    crate::commands::erase::erase_unpublished(&shop.folder, "order/1");
    assert_eq!(shop.folder.json(&["events", "list", "--json"]), serde_json::json!([]));

    shop.publish("1", "order.paid");
    crate::relay::once::once(&shop.folder, 0, 1);
}
