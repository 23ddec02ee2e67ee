//! A hot aggregate and a stream's throttle, through the binary, against a receiver that takes 20 ms per request.
//!
//! A hot aggregate has a long backlog, which must be sent in order. The relay sets it aside as `waiting` rows in the table
//! `held`, to reach the events behind it.
//! It then claims those rows a few at a time, and each such claim is a share. The receiver here is the webhook's HTTP
//! server.

use crate::support::harness::until;
use crate::support::site::{Server, Site};
use crate::webhook::request;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Default)]
struct Requests {
    payloads: Vec<i64>,
    open: usize,
    open_max: usize,
}

/// Starts a receiver and points the stream at it. `stream` holds further keys of `[stream.main]`.
fn receiver(outbox: &Site, stream: &str) -> Arc<Mutex<Requests>> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    outbox.write_config(&format!(
        "[stream.main]\nsink = \"webhook\"\n{stream}\n[stream.main.webhook]\nurl = \"http://{}/\"\nallow_private = true\n\
         secret = \"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\"\n",
        listener.local_addr().unwrap()
    ));

    let requests = Arc::new(Mutex::new(Requests::default()));
    let shared = requests.clone();
    std::thread::spawn(move || {
        for mut connection in listener.incoming().map_while(Result::ok) {
            let requests = shared.clone();
            std::thread::spawn(move || {
                let payload = request(&connection).1.parse().unwrap();
                {
                    let mut requests = requests.lock().unwrap();
                    requests.payloads.push(payload);
                    requests.open += 1;
                    requests.open_max = requests.open_max.max(requests.open);
                }

                std::thread::sleep(Duration::from_millis(20)); // the schedule
                // The count drops before the response, which allows the relay to open its next request.
                requests.lock().unwrap().open -= 1;
                let _ = connection.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n");
            });
        }
    });
    requests
}

/// Inserts events with the payloads 1 to `count`. `aggregate` is a SQL expression of the payload `n`.
fn insert(outbox: &Site, count: usize, aggregate: &str) {
    // Only a PostgreSQL outbox has a `database`. SQLite stores JSON as text.
    let payload = if outbox.server.is_postgres() { "to_json(n)" } else { "CAST(n AS text)" };
    outbox.sql(&format!(
        "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count})
         INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', {aggregate}, 'order.changed', {payload}
         FROM numbers
         ORDER BY n"
    ));
}

fn a_hot_aggregate_holds_up_no_other(outbox: &Site) {
    let requests = receiver(outbox, "");
    // This is far more than the 8,192 events that a relay has in flight by default.
    insert(outbox, 20_000, "'hot'");
    // This event has another aggregate, and the payload 0.
    outbox.publish("order.placed");

    let relay = outbox.folder.leading_relay();
    let payloads = || requests.lock().unwrap().payloads.clone();
    until("the other event arrives", || payloads().contains(&0));
    let position = payloads().iter().position(|payload| *payload == 0).unwrap();
    // Without parking, about 12,000 hot events would have to be sent before the other one could be claimed.
    assert!(position < 2_000, "the other event arrived after {position} hot ones");

    until("the hot aggregate gets a second share of its held rows", || payloads().len() > position + 300);
    let log = relay.stderr.text();
    relay.stop();

    let hot: Vec<i64> = payloads().into_iter().filter(|payload| *payload != 0).collect();
    assert_eq!(hot, Vec::from_iter(1..=hot.len() as i64), "{log}");
    outbox.wait_for_status("waiting", 20_000 - hot.len() as u64);
}

#[cfg(feature = "postgres-tests")]
#[test]
fn a_hot_aggregate_on_postgres() {
    a_hot_aggregate_holds_up_no_other(&Site::outbox(Server::Postgres));
}

#[test]
fn a_hot_aggregate_on_sqlite() {
    a_hot_aggregate_holds_up_no_other(&Site::outbox(Server::Sqlite));
}

#[test]
fn concurrency_limits_open_requests() {
    let outbox = Site::outbox(Server::Sqlite);
    let requests = receiver(&outbox, "concurrency = 2\nrate_max = 500");
    insert(&outbox, 100, "n");

    let relay = outbox.folder.leading_relay();
    until("all events arrive", || requests.lock().unwrap().payloads.len() == 100);
    relay.stop();
    assert_eq!(requests.lock().unwrap().open_max, 2);

    for invalid in ["concurrency = 0", "rate_max = 0", "rate_max = nan"] {
        outbox.write_config(&format!("[stream.main]\n{invalid}"));
        outbox.folder.run(&["check"]).failed_with(2, &["the allowed range is"]);
    }
}
