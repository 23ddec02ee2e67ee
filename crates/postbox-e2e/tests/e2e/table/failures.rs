//! Retries, dead letters and poison isolation on a table, with a webhook receiver that misbehaves.
//!
//! The relay reads an application's own table. A dead letter is the copy of a permanently failed event, and a poison event
//! is one that crashes the relay. `a13` names a row with the aggregate `a` and the payload 13. `install` takes further TOML
//! keys for the source and for the stream.

use super::TableSite;
use crate::commands::on_call;
use crate::support::harness::DEADLINE;
use crate::webhook::request;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

on_both_servers! {
    failures_are_written_back_and_end_in_a_dead_letter
    an_event_that_crashes_the_relay_becomes_dead.with_short_lease() // each killed relay's lease must expire
    an_operator_finds_and_repairs_an_event.with_short_lease() // a pause takes effect at the next renewal
}

/// Starts a webhook receiver. Returns the keys of a stream that sends to it, and the head and body of each request.
///
/// The receiver rejects the body `13` once with a retryable error, and after that with a permanent one, except at `/dead`.
/// It never answers the body `666`. `keys` is further TOML, in which `URL` stands for the receiver's address.
pub(crate) fn receiver(keys: &str) -> (String, Receiver<(String, String)>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (seen, requests) = channel();

    std::thread::spawn(move || {
        let has_failed = Arc::new(AtomicBool::new(false));
        for stream in listener.incoming().map_while(Result::ok) {
            let seen = seen.clone();
            let has_failed = has_failed.clone();
            std::thread::spawn(move || {
                let (head, body) = request(&stream);
                let _ = seen.send((head.clone(), body.clone())); // the test may have ended

                let status = match &*body {
                    "666" => {
                        // Keeps the connection open until the relay closes it.
                        let _ = (&stream).read(&mut [0]);
                        return;
                    }
                    "13" if !has_failed.swap(true, SeqCst) => "422 Unprocessable Content",
                    "13" if !head.starts_with("post /dead") => "413 Content Too Large",
                    _ => "204 No Content",
                };
                let _ = write!(&stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            });
        }
    });

    (webhook_keys(&url) + &keys.replace("URL", &url), requests)
}

/// The keys of a stream that sends to a local receiver.
pub(crate) fn webhook_keys(url: &str) -> String {
    let webhook =
        format!("{{ url = '{url}/', allow_private = true, secret = 'whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw' }}");
    format!("sink = 'webhook'\nwebhook = {webhook}\n")
}

fn failures_are_written_back_and_end_in_a_dead_letter(site: &TableSite) {
    let (stream, requests) = receiver("dead_topic = 'URL/dead'\nretry = { base = '10ms' }");
    site.install("", &stream);
    site.insert("b1 a13 a2");

    let relay = site.folder.leading_relay();
    // The five requests are `b1`, two attempts of `a13`, its dead letter, and `a2`.
    let mut received = Vec::from_iter((0..5).map(|_| requests.recv_timeout(DEADLINE).unwrap()));
    let dead_letter = received.iter().position(|(head, _)| head.starts_with("post /dead")).unwrap();
    let (head, body) = received.remove(dead_letter);
    // The dead letter's headers have the error and the row's id. `a13` is the second row.
    assert!(body == "13" && ["413", "outbox_id: 2"].iter().all(|word| head.contains(word)), "{head}");

    let bodies_of_a = received.iter().map(|(_, body)| body).filter(|body| *body != "1");
    assert_eq!(Vec::from_iter(bodies_of_a), ["13", "13", "2"]);

    site.wait_for_sql("SELECT count(published_at) FROM outbox", "2");
    let attempts = site.sql("SELECT attempt_count FROM outbox WHERE published_at IS NULL AND last_error LIKE '%413%'");
    assert!(attempts != "0" && head.contains(&format!("dead-attempts: {attempts}\r")), "{attempts}: {head}");
    relay.stop();
}

/// A crash stores no failure for the event, so the relay's lease row must identify it by its key.
fn an_event_that_crashes_the_relay_becomes_dead(site: &TableSite) {
    // The send of `666` must not time out, so that it is in flight at each kill, as if it had crashed the relay.
    let (stream, requests) = receiver("[relay]\nsend_timeout = '1h'");
    site.install("", &stream);
    site.insert("a1 b666 c1");

    let deadline = Instant::now() + DEADLINE;
    let is_dead = || site.sql("SELECT count(last_error) FROM outbox") == "1";
    let mut relay = site.folder.relay(&[]);
    while !is_dead() {
        assert!(Instant::now() < deadline, "{}", relay.stderr.text());
        if requests.recv_timeout(Duration::from_millis(200)).is_ok_and(|(_, body)| body == "666") {
            relay.kill();
            relay = site.folder.relay(&[]);
        }
    }

    site.wait_for_sql("SELECT count(published_at) FROM outbox", "2");
    // An event becomes dead after three crashes in which it was the only one in flight.
    assert!(site.sql("SELECT last_error FROM outbox WHERE id = 2").contains("3 times"));
    relay.stop();
}

fn an_operator_finds_and_repairs_an_event(site: &TableSite) {
    let receiver = on_call::Receiver::start();
    site.install("", &receiver.stream_keys());

    // The shared scenario asserts that commands find and retry dead events. The closure writes an event for it.
    on_call::play(&site.folder, &receiver, |aggregate, payload, correlation_id| {
        let row = on_call::row(aggregate, payload, correlation_id);
        site.sql(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers) VALUES {row}"
        ));
    });
}
