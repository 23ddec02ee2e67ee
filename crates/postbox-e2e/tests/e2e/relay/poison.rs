//! A poison event crashes the relay each time it is sent. The relay must isolate it, mark it as dead and deliver the rest.
//! The tests simulate the crash by killing the relay whenever the receiver gets that event.

use crate::support::harness::{DEADLINE, Folder, until};
use crate::support::site::{Server, Site};
use crate::webhook::request;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The path and body of each accepted request.
type Received = Arc<Mutex<BTreeSet<(String, String)>>>;

/// Starts a receiver that accepts every event but the poison event, for which it signals `poisoned` instead.
fn receiver(poisoned: Sender<()>) -> (u16, Received) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let received = Received::default();

    let all = received.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let poisoned = poisoned.clone();
            let all = all.clone();
            std::thread::spawn(move || {
                let (head, body) = request(&stream);
                if body == "\"poison\"" {
                    poisoned.send(()).unwrap();
                    let _ = (&stream).read(&mut [0]); // keeps the request open until the relay is killed
                    return;
                }

                let path = head.split(' ').nth(1).unwrap().to_owned();
                all.lock().unwrap().insert((path, body));
                let answer = b"HTTP/1.1 204 No Content\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                let _ = (&stream).write_all(answer); // the relay may have been killed
            });
        }
    });
    (port, received)
}

const EVENTS: usize = 200;

/// Writes half of the events, numbered from `from`.
fn write(site: &Site, from: usize) {
    let to = from + EVENTS / 2 - 1;
    let rows = if site.server.is_postgres() {
        format!("SELECT 'order', n::text, 'order.placed', n::text::json FROM generate_series({from}, {to}) n")
    } else {
        format!(
            "WITH RECURSIVE n (i) AS (SELECT {from} UNION ALL SELECT i + 1 FROM n WHERE i < {to})
             SELECT 'order', i, 'order.placed', i FROM n"
        )
    };

    site.sql(&format!("INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload) {rows}"));
}

/// Starts and kills relays until the poison event is dead. Returns the number of crashes.
fn crash_until_dead(folder: &Folder, poisoned: &Receiver<()>, poison: &str) -> usize {
    let deadline = Instant::now() + DEADLINE;
    for crashes in 0.. {
        let mut relay = folder.relay(&[]);
        while poisoned.recv_timeout(Duration::from_millis(200)).is_err() {
            let traces = folder.json(&["trace", poison, "--json"]);
            let trace = traces.as_array().unwrap().iter().find(|trace| trace["stream"] == "main").cloned();
            if let Some(trace) = trace.filter(|trace| trace["state"] == "dead") {
                let error = trace["error"].as_str().unwrap();
                assert!(error.contains("the relay ended 3 times without a clean shutdown"), "{error}");

                until("all others are published", || {
                    let status = folder.json(&["status", "--json"]);
                    status.as_array().unwrap().iter().all(|stream| stream["pending"] == 0 && stream["waiting"] == 0)
                });
                relay.stop();
                return crashes;
            }
            assert!(Instant::now() < deadline, "{traces}\n{}", relay.stderr.text());
        }

        relay.signal("KILL");
        relay.wait();
    }
    unreachable!()
}

/// The stream `audit` crashes with the same process, but none of its events may be blamed.
fn assert_poison_is_isolated(site: &Site) {
    let folder = &site.folder;
    let (poison_sender, poisoned) = channel();
    let (port, received) = receiver(poison_sender);
    let stream = |name: &str, routes: &str| {
        format!(
            "[stream.{name}]\nsink = \"webhook\"\nroutes = [{routes}]\n[stream.{name}.webhook]\n\
             url = \"http://127.0.0.1:{port}/{name}\"\nallow_private = true\n\
             secret = \"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\"\n"
        )
    };
    let all = "{ topic = \"t\" }";
    let config = [
        // Each killed relay's lease must expire before the next relay can start.
        "[relay]\nlease = \"1s\"\n[http]\nlisten = \"off\"\n".to_owned(),
        stream("main", all),
        stream("audit", &format!("{{ event_type = \"order.poison\", ignore = true }}, {all}")),
    ];
    std::fs::write(folder.file("postbox.toml"), config.concat()).unwrap();
    folder.ok(&["migrate"]);

    write(site, 1);
    let poison = folder.ok(&["publish", "order", "p", "order.poison", "\"poison\""]).stdout.trim().to_owned();
    write(site, 1 + EVENTS / 2);

    // After two crashes the relay claims small batches, and after three it sends single events. The event is dead once it
    // has been the only one in flight during three more.
    let crashes = crash_until_dead(folder, &poisoned, &poison);
    assert!(
        (6..=7).contains(&crashes),
        "{crashes} crashes; expected 2 with full batches, 1 with a small one, 3 isolated"
    );

    let received = received.lock().unwrap();
    for path in ["/main", "/audit"] {
        assert_eq!(received.iter().filter(|(at, _)| at == path).count(), EVENTS, "{path}");
    }

    let status = folder.json(&["status", "--json"]);
    let dead: u64 = status.as_array().unwrap().iter().map(|stream| stream["dead"].as_u64().unwrap()).sum();
    assert_eq!(dead, 1, "{status}");
}

#[test]
fn a_poison_event_is_isolated_on_sqlite_full_tier() {
    assert_poison_is_isolated(&Site::new(Server::Sqlite));
}

#[cfg(feature = "postgres-tests")]
#[test]
fn a_poison_event_is_isolated_on_postgresql_full_tier() {
    assert_poison_is_isolated(&Site::migrated(Server::Postgres));
}
