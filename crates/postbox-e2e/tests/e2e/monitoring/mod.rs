//! The relay's HTTP endpoints: `/metrics`, and `/readyz`, which reports why a stream has stalled. Other modules use the
//! helpers here to wait for a relay's readiness.
//!
//! In `/readyz`, a reason has its cause in `what` and its hint in `mend`. A heartbeat is an event that the relay publishes to
//! test delivery. The table `held` tracks the events that cannot be published yet. The table `cursor` has the relay's saved
//! positions, and a bin is a partition of the outbox.

mod alerts;
mod grafana;
mod observability;
mod stalls;

use crate::support::harness::{DEADLINE, Exited, Folder, Running, eventually, until};
use crate::support::site::{Server, Site};
use crate::webhook::request;
use postbox_testkit::services::free_port;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

/// Returns the relay's HTTP address from its log.
pub(crate) fn address(relay: &Running) -> String {
    let line = relay.stderr.wait_for("/metrics");
    line.split_once("http://").unwrap().1.split('/').next().unwrap().to_owned()
}

/// Sends a GET request, and returns the response's status, head and body.
pub(crate) fn get(address: &str, path: &str) -> (u16, String, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();

    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_owned(), body.to_owned())
}

/// Each series with its value.
pub(crate) fn metrics(address: &str) -> BTreeMap<String, f64> {
    let (status, head, body) = get(address, "/metrics");
    assert!(status == 200 && head.contains("content-type: text/plain; version=0.0.4"), "{head}");

    let samples = body.lines().filter(|line| !line.starts_with('#')).map(|line| line.rsplit_once(' ').unwrap());
    samples.map(|(series, value)| (series.to_owned(), value.parse().unwrap())).collect()
}

/// The labels of the metrics that the relay measures itself.
const RELAY_LABELS: &str = "{stream=\"main\",shard=\"0\",sink=\"stdout\"}";
/// The labels of the metrics that the relay reads from the database.
const DATABASE_LABELS: &str = "{stream=\"main\",shard=\"0\"}";

/// Returns the reasons in `/readyz`. A ready relay has none.
pub(crate) fn reasons(address: &str) -> Vec<Value> {
    let (status, _, body) = get(address, "/readyz");
    let answer: Value = serde_json::from_str(&body).unwrap();
    let reasons = answer["reasons"].as_array().unwrap().clone();

    let is_ready = reasons.is_empty();
    assert_eq!(status, if is_ready { 200 } else { 503 });
    assert_eq!(answer["ready"], is_ready);
    reasons
}

/// Waits until `/readyz` has this reason with these words. The words that describe the cause, rather than the fix, must
/// then be in every other view too.
pub(crate) fn not_ready(relay: &Running, reason: &str, words: &[&str]) {
    let address = address(relay);
    let mut last = Vec::new();
    let is_expected =
        |entry: &Value| entry["reason"] == reason && words.iter().all(|word| entry.to_string().contains(word));

    let deadline = std::time::Instant::now() + DEADLINE;
    while !last.iter().any(is_expected) {
        assert!(std::time::Instant::now() < deadline, "expected {reason} {words:?}, but got {last:?}");
        std::thread::park_timeout(std::time::Duration::from_millis(50));
        last = reasons(&address);
    }
    relay.stderr.wait_until(|lines| lines.iter().any(|line| line.contains("not ready") && line.contains(reason)));

    let description = last.iter().find(|entry| is_expected(entry)).unwrap()["what"].to_string();
    // A late heartbeat does not keep a stream from progressing.
    if reason != "heartbeat" {
        let cause = Vec::from_iter(words.iter().copied().filter(|word| description.contains(word)));
        assert_same_cause(relay, &cause);
    }
}

/// Waits until the log, `status`, `check` and a dashboard without a relay all have these words, and `check` fails.
fn assert_same_cause(relay: &Running, cause: &[&str]) {
    let folder = relay.folder.as_ref().unwrap();
    let dashboard = folder.start(&["dashboard", "--listen", "127.0.0.1:0"]);
    let line = dashboard.stderr.wait_for("dashboard: http://");
    let address = line.split_once("http://").unwrap().1.split('/').next().unwrap();

    let output = |exited: Exited| exited.stdout + &exited.stderr;
    let views: [(&str, &dyn Fn() -> Option<String>); 4] = [
        ("the log", &|| Some(relay.stderr.text())),
        ("status", &|| Some(output(folder.run(&["status"])))),
        ("check", &|| Some(folder.run(&["check"])).filter(|check| check.code == Some(3)).map(output)),
        ("the dashboard", &|| {
            Some(get(address, "/api/v1/overview").2.parse::<Value>().unwrap()["problems"].to_string())
        }),
    ];

    for (name, view) in views {
        let mut text = None;
        let names_cause = eventually(|| {
            text = view();
            text.as_ref().is_some_and(|text| text != "[]" && cause.iter().all(|word| text.contains(word)))
        });
        assert!(names_cause, "{name} does not name the cause {cause:?}: {text:?}");
    }
}

/// Waits until `/readyz` reports that the relay is ready.
pub(crate) fn ready(relay: &Running) {
    let address = address(relay);
    until("the relay is ready", || reasons(&address).is_empty());
}

#[test]
fn metrics_count_deliveries_and_agree_with_status() {
    let site = Site::migrated(Server::Postgres);
    let routes = "[stream.main]\nsink = \"stdout\"\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";
    site.write_config(routes);
    let relay = site.folder.leading_relay();
    ready(&relay);

    let address = address(&relay);
    assert_eq!(get(&address, "/livez").0, 200);
    assert_eq!(get(&address, "/").0, 404);
    let idle = metrics(&address);
    for (name, value) in [("leading_shards", 1.0), ("published_events_total", 0.0)] {
        assert_eq!(idle[&format!("postbox_{name}{RELAY_LABELS}")], value, "{name}");
    }
    assert_eq!(idle["postbox_ready_streams{stream=\"main\",sink=\"stdout\"}"], 1.0);

    // Of these events, 20 are published, one is delayed, and one becomes dead because no route matches its type.
    site.sql(
        "SELECT postbox.publish('order', n::text, 'order.placed', '1') FROM generate_series(1, 20) n; \
         SELECT postbox.publish('order', '1', 'order.due', '1', available_at => now() + interval '1 hour'); \
         SELECT postbox.publish('order', '2', 'unknown', '1')",
    );
    let relay_metric = |name: &str| metrics(&address)[&format!("postbox_{name}{RELAY_LABELS}")];
    until("all events are counted", || {
        relay_metric("published_events_total") == 20.0 && relay_metric("event_deaths_total") == 1.0
    });

    let now = metrics(&address);
    let histogram = |name: &str| {
        (now[&format!("postbox_{name}_count{RELAY_LABELS}")], now[&format!("postbox_{name}_sum{RELAY_LABELS}")])
    };
    let (send_count, _) = histogram("send_duration_seconds");
    let (poll_count, poll_seconds) = histogram("poll_duration_seconds");
    assert!(send_count > 0.0 && send_count == now[&format!("postbox_sent_batches_total{RELAY_LABELS}")], "{now:?}");
    assert!(poll_count > 0.0 && poll_seconds > 0.0, "{now:?}");

    // The relay was running when the events were written, so their mean latency is well below a minute.
    let (latency_count, latency_seconds) = histogram("publish_latency_seconds");
    assert_eq!(latency_count, 20.0);
    assert!(latency_seconds > 0.0 && latency_seconds < 20.0 * 60.0, "{latency_seconds}");

    // The metrics agree with `status` after the relay's next status query.
    let dead = || metrics(&address).get(&format!("postbox_dead_events{DATABASE_LABELS}")) == Some(&1.0);
    until("the metrics are refreshed", dead);
    let now = metrics(&address);
    let status = site.folder.status();
    for name in ["pending", "retry", "waiting", "delayed", "replay", "dead"] {
        assert_eq!(
            now[&format!("postbox_{name}_events{DATABASE_LABELS}")],
            status[name].as_f64().unwrap(),
            "{name}: {status}"
        );
    }
    assert_eq!(now[&format!("postbox_owned_shards{DATABASE_LABELS}")], 1.0);

    // A dead event's age counts from its creation, and a bin's from when the cursor passed it. Both become an hour or more.
    let old = "UPDATE postbox.held SET event_created_at = now() - interval '1 hour'; \
               UPDATE postbox.cursor SET at = at - interval '2 hours'";
    site.sql(old);
    for (metric, json) in
        [(format!("dead_age_seconds{DATABASE_LABELS}"), "oldest_dead_s"), ("bin_age_seconds".into(), "oldest_bin_s")]
    {
        let metric = || metrics(&address)[&format!("postbox_{metric}")];
        until("the age is exported", || metric() > 3_000.0);
        let status = site.folder.status()[json].as_f64().unwrap();
        assert!((status - metric()).abs() < 60.0, "{json}: {status} and {}", metric());
    }
    relay.stop();
}

/// A backlog is not a stall as long as the relay makes progress.
#[test]
fn a_slow_destination_keeps_the_relay_ready_full_tier() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            request(&stream);
            std::thread::sleep(std::time::Duration::from_millis(250)); // the schedule: 240 answers take two stall timeouts
            stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").unwrap();
        }
    });

    let site = Site::migrated(Server::Postgres);
    let config = format!(
        "[stream.main]\nsink = \"webhook\"\n[stream.main.webhook]\nurl = \"{url}\"\nallow_private = true\n\
         secret = \"whsec_c2VjcmV0LWtleS1vZi10aGlzLXRlc3Q=\"\n"
    );
    site.write_config(&config);
    site.sql("SELECT postbox.publish('order', '1', 'order.changed', '1') FROM generate_series(1, 240)");

    let relay = site.folder.leading_relay();
    let address = address(&relay);
    let published =
        || metrics(&address)["postbox_published_events_total{stream=\"main\",shard=\"0\",sink=\"webhook\"}"];
    until("all are published", || published() == 240.0);
    assert!(!relay.stderr.text().contains("not ready"), "{}", relay.stderr.text());
    relay.stop();
}

#[test]
fn only_the_default_port_has_a_fallback() {
    let folders = [(); 3].map(|()| Folder::new());
    let relays: Vec<Running> = folders.iter().map(Folder::leading_relay).collect();
    let mut addresses: Vec<String> = relays.iter().map(address).collect();
    for relay in &relays {
        ready(relay);
    }
    assert!(addresses.iter().all(|address| address.starts_with("127.0.0.1:")), "{addresses:?}");
    addresses.sort();
    addresses.dedup();
    assert_eq!(addresses.len(), 3, "{addresses:?}");

    let taken = format!("127.0.0.1:{}", free_port().unwrap());
    let holder = TcpListener::bind(&taken).unwrap();
    let folder = Folder::new().env("POSTBOX__HTTP__LISTEN", &taken);
    folder.run_relay(&[]).failed_with(1, &["http.listen", &taken, "hint: "]);
    assert!(!folder.file("postbox.db").exists(), "no file is created");
    drop(holder);
    assert_eq!(address(&folder.leading_relay()), taken);

    let folder = Folder::new().env("POSTBOX__HTTP__LISTEN", "off");
    let silent = folder.leading_relay();
    assert!(!silent.stderr.text().contains("http://"), "{}", silent.stderr.text());

    Folder::new()
        .env("POSTBOX__HTTP__LISTEN", ":80")
        .run_relay(&[])
        .failed_with(2, &["POSTBOX__HTTP__LISTEN", "127.0.0.1:7678"]);
}

#[test]
fn a_standby_is_ready() {
    let folder = Site::migrated(Server::Postgres).folder;
    let first = folder.leading_relay();
    let second = folder.relay(&[]);
    ready(&second);

    let leads =
        |relay: &Running| metrics(&address(relay)).get(&format!("postbox_leading_shards{RELAY_LABELS}")).copied();
    // The standby has never held the shard, so it has no series for it.
    assert_eq!((leads(&first), leads(&second)), (Some(1.0), None));
    first.stop();
    second.stop();
}

#[test]
fn revoked_privileges_are_reported_full_tier() {
    let site = Site::migrated(Server::Postgres);
    let database = &site.database;
    let relay = format!("relay_{database}");
    site.sql(&site.folder.ok(&["migrate", "--print", "--roles", &format!("writer_{database},{relay}")]).stdout);
    site.sql(&format!("ALTER ROLE {relay} LOGIN"));
    let port = site.postgres().port();
    let running = Folder::new().env("DATABASE_URL", &format!("postgres://{relay}@127.0.0.1:{port}/{database}"));
    let running = running.leading_relay();
    ready(&running);

    site.sql(&format!("REVOKE INSERT ON postbox.cursor FROM {relay}"));
    // An idle relay does not write its cursor, so it needs an event to notice the missing privilege.
    site.folder.ok(&["publish", "order", "1", "order.placed", "1"]);
    not_ready(&running, "database", &["INSERT on", "cursor", "--roles"]);

    site.sql(&format!("GRANT INSERT ON postbox.cursor TO {relay}"));
    ready(&running);
    until("the event is settled", || site.folder.status()["pending"] == 0);
    running.stop();
}

#[test]
fn dropped_tables_are_reported_full_tier() {
    let site = Site::migrated(Server::Postgres);
    let relay = site.folder.leading_relay();
    ready(&relay);

    site.sql("DROP SCHEMA postbox CASCADE");
    not_ready(&relay, "database", &["the outbox does not exist", "\"mend\":\"postbox migrate\""]);

    site.folder.ok(&["migrate"]);
    ready(&relay);
    let id = site.folder.ok(&["publish", "order", "1", "order.placed", "1"]).stdout;
    relay.stdout.wait_for(id.trim());
    relay.stop();
}

#[test]
fn an_unavailable_or_silent_destination_is_reported_full_tier() {
    let port = free_port().unwrap();
    let config = format!(
        "[stream.main]\nsink = \"webhook\"\n[stream.main.webhook]\nurl = \"http://127.0.0.1:{port}/secret\"\n\
         allow_private = true\n\
         timeout = \"9m\"\nsecret = \"whsec_c2VjcmV0LWtleS1vZi10aGlzLXRlc3Q=\"\n[relay]\nsend_timeout = \"10m\"\n"
    );
    let folder = Folder::with_config(&config);
    let relay = folder.leading_relay();
    ready(&relay);

    // The receiver accepts the connection and never responds.
    let receiver = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    folder.ok(&["publish", "order", "1", "order.placed", "1"]);
    let (request, _) = receiver.accept().unwrap();
    not_ready(&relay, "silent", &["has not responded", "postbox check"]);

    drop(request);
    drop(receiver);
    let destination = format!("127.0.0.1:{port}");
    not_ready(&relay, "destination", &[&destination, "postbox check"]);
    // The URL's path, here `/secret`, may be a credential and must not be shown.
    assert!(reasons(&address(&relay)).iter().all(|reason| !reason.to_string().contains("secret")));

    let receiver = TcpListener::bind(&destination).unwrap();
    std::thread::spawn(move || {
        for mut stream in receiver.incoming().map_while(Result::ok) {
            let _ = stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n");
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let _ = stream.read_to_end(&mut Vec::new()); // closing with unread data could discard the response
        }
    });
    ready(&relay);
    relay.stop();
}

/// An unavailable destination of a route delays only its own events, and uses no attempts. Here, all events go to it.
#[test]
fn an_unavailable_receiver_of_a_route_is_reported_full_tier() {
    let port = free_port().unwrap();
    let folder = Folder::with_config(&format!(
        "[stream.main]\nsink = \"webhook\"\nroutes = [{{ topic = \"http://127.0.0.1:{port}/\" }}]\n\
         [stream.main.webhook]\nallow_private = true\n\
         secret = \"whsec_c2VjcmV0LWtleS1vZi10aGlzLXRlc3Q=\"\n"
    ));

    let relay = folder.leading_relay();
    for aggregate in ["1", "2"] {
        folder.ok(&["publish", "order", aggregate, "order.placed", "1"]);
    }
    not_ready(&relay, "destination", &[&port.to_string(), "without using up attempts"]);
    relay.stop();
}

#[test]
fn heartbeats_are_measured_or_reported_missing_full_tier() {
    // An outbox on PostgreSQL, and one on SQLite.
    for folder in [Site::migrated(Server::Postgres).folder, Folder::new()] {
        let folder = folder.env("POSTBOX__HEARTBEAT__EVERY", "1s");
        let relay = folder.leading_relay();
        relay.stdout.wait_for("postbox.heartbeat");
        let address = address(&relay);
        let series = "postbox_heartbeat_duration_seconds{stream=\"main\",sink=\"stdout\"}";
        until("the heartbeat's duration is exported", || {
            metrics(&address).get(series).is_some_and(|took| (0.0..60.0).contains(took))
        });
        relay.stop();
    }

    let without_route =
        "[heartbeat]\nevery = \"1s\"\n[stream.main]\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";
    let folder = Folder::with_config(without_route);
    let relay = folder.leading_relay();
    not_ready(&relay, "heartbeat", &["was not delivered"]);
    relay.stop();
}

/// Nothing validates the `aggregate_seq` of a plain INSERT, so the relay is the first to notice.
#[test]
fn sequence_gaps_and_regressions_are_reported() {
    let site = Site::migrated(Server::Postgres);
    for seq in [1, 2, 5, 5, 4] {
        let write = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, payload)";
        site.sql(&format!("{write} VALUES ('order', '42', {seq}, 'order.paid', '{{}}')"));
    }

    let relay = site.folder.leading_relay();
    relay.stdout.wait_until(|lines| lines.len() == 5);
    assert!(relay.stderr.wait_for("aggregate_seq did not increase").contains("aggregate=\"order/42\""));

    let exported = metrics(&address(&relay));
    let count = |name: &str| exported[&format!("postbox_sequence_{name}_total{RELAY_LABELS}")];
    // 2 to 5 is a gap. The second 5 and the 4 are returns: they do not increase.
    assert_eq!((count("gaps"), count("returns")), (1.0, 2.0));
    relay.stop();
}
