//! An event whose handling ends the process. Here its receiver kills the relay, as a full memory does or a fault in a C library.

use crate::support::harness::{DEADLINE, Folder, until};
use crate::support::postgres::{execute, migrated};
use crate::webhook::request;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Bodies that were received and answered, by path.
type Received = Arc<Mutex<BTreeSet<(String, String)>>>;

/// Answers all but the poison, which it tells of instead.
fn receiver(poisoned: Sender<()>) -> (u16, Received) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let (port, received) = (listener.local_addr().unwrap().port(), Received::default());
    let all = received.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let (poisoned, all) = (poisoned.clone(), all.clone());
            std::thread::spawn(move || {
                let (head, body) = request(&stream);
                if body == "\"poison\"" {
                    poisoned.send(()).unwrap();
                    let _ = (&stream).read(&mut [0]); // no answer comes as long as the relay waits for one
                    return;
                }
                let path = head.split(' ').nth(1).unwrap().to_owned();
                all.lock().unwrap().insert((path, body));
                let answer = b"HTTP/1.1 204 No Content\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                let _ = (&stream).write_all(answer); // who asked may be dead
            });
        }
    });
    (port, received)
}

const EVENTS: usize = 200;

/// Half of the events.
fn write(folder: &Folder, database: Option<&str>, from: usize) {
    let (columns, to) = ("(aggregate_type, aggregate_id, event_type, payload)", from + EVENTS / 2 - 1);
    match database {
        Some(database) => {
            execute(
                database,
                &format!(
                    "INSERT INTO postbox.outbox {columns} SELECT 'order', n::text, 'order.placed', n::text::json FROM generate_series({from}, {to}) n"
                ),
            );
        }
        None => {
            let file = rusqlite::Connection::open(folder.file("postbox.db")).unwrap();
            let all = format!("WITH RECURSIVE n (i) AS (SELECT {from} UNION ALL SELECT i + 1 FROM n WHERE i < {to})");
            file.execute_batch(&format!(
                "INSERT INTO postbox_outbox {columns} {all} SELECT 'order', i, 'order.placed', i FROM n"
            ))
            .unwrap();
        }
    }
}

/// Starts relays until the event is dead; how many it has ended.
fn relays_ended(folder: &Folder, poisoned: &Receiver<()>, poison: &str) -> usize {
    let deadline = Instant::now() + DEADLINE;
    for ended in 0.. {
        let mut relay = folder.relay(&[]);
        while poisoned.recv_timeout(Duration::from_millis(200)).is_err() {
            let traces = folder.json(&["trace", poison, "--json"]);
            let trace = traces.as_array().unwrap().iter().find(|trace| trace["stream"] == "main").cloned();
            if trace.as_ref().is_some_and(|trace| trace["state"] == "dead") {
                let error = trace.unwrap()["error"].as_str().unwrap().to_owned();
                assert!(error.contains("the relay ended 3 times without a clean shutdown"), "{error}");
                until("all others are published", || {
                    let status = folder.json(&["status", "--json"]);
                    status.as_array().unwrap().iter().all(|stream| stream["pending"] == 0 && stream["waiting"] == 0)
                });
                relay.stop();
                return ended;
            }
            assert!(Instant::now() < deadline, "{traces}\n{}", relay.stderr.text());
        }
        relay.signal("KILL");
        relay.wait();
    }
    unreachable!()
}

/// Another stream of the same process, which shares its end, is blamed for nothing.
fn is_put_aside(folder: &Folder, database: Option<&str>) {
    let (tell, poisoned) = channel();
    let (port, received) = receiver(tell);
    let stream = |name: &str, routes: &str| {
        format!(
            "[stream.{name}]\nsink = \"webhook\"\nroutes = [{routes}]\n[stream.{name}.webhook]\n\
             url = \"http://127.0.0.1:{port}/{name}\"\nallow_private = true\nsecret = \"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\"\n"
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
    write(folder, database, 1);
    let poison = folder.ok(&["publish", "order", "p", "order.poison", "\"poison\""]).stdout.trim().to_owned();
    write(folder, database, 1 + EVENTS / 2);
    let ended = relays_ended(folder, &poisoned, &poison);
    assert!((6..=7).contains(&ended), "two as ever, one with few in hand, three alone: {ended}");
    let received = received.lock().unwrap();
    for path in ["/main", "/audit"] {
        assert_eq!(received.iter().filter(|(at, _)| at == path).count(), EVENTS, "{path}");
    }
    let status = folder.json(&["status", "--json"]);
    let dead: u64 = status.as_array().unwrap().iter().map(|stream| stream["dead"].as_u64().unwrap()).sum();
    assert_eq!(dead, 1, "{status}");
}

#[test]
fn an_event_that_ends_the_process_is_dead_after_a_few_times_and_no_other_is_on_sqlite_full_tier() {
    is_put_aside(&Folder::new(), None);
}

#[cfg(feature = "postgres-tests")]
#[test]
fn an_event_that_ends_the_process_is_dead_after_a_few_times_and_no_other_is_on_postgresql_full_tier() {
    let (folder, database) = migrated();
    is_put_aside(&folder, Some(&database));
}
