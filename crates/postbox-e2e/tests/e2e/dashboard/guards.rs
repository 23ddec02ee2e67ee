//! The dashboard's guards that SECURITY.md promises: tokens, allowed hosts and origins, size limits and query timeouts.

use super::{Client, READ_TOKEN, TOKEN, tokens};
use crate::support::harness::{Folder, Running, eventually};
use crate::support::lease;
use crate::support::site::{Server, Site};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

const PAUSE: &str = "POST /api/v1/streams/main/pause";

#[test]
fn only_loopback_goes_without_a_token() {
    Folder::new().run(&["dashboard", "--listen", "0.0.0.0:0"]).failed_with(2, &["needs a token"]);
    for (keys, words) in [
        ("listen = '0.0.0.0:0'", "needs a token"),
        // A further host name means that the dashboard is reached from elsewhere, as through a proxy.
        ("hosts = ['a.example']", "needs a token"),
        ("token = 'short'", "at least 16"),
    ] {
        Folder::with_config(&format!("[dashboard]\n{keys}")).run_relay(&[]).failed_with(2, &[words]);
    }

    let printed = Folder::with_config(&format!("[dashboard]\n{}", tokens())).ok(&["config", "print"]).stdout;
    assert!(printed.contains("read_token") && !printed.contains(TOKEN) && !printed.contains(READ_TOKEN), "{printed}");

    let folder = Folder::new();
    assert!(!folder.leading_relay().stderr.text().contains("dashboard"), "a relay serves it only when configured");
}

#[test]
fn tokens_hosts_origins_and_sizes_are_checked() {
    let outbox = Site::outbox(Server::Sqlite);
    outbox.write_config(&format!("[dashboard]\nlisten = '127.0.0.1:0'\nhosts = ['postbox.example']\n{}", tokens()));
    let relay = outbox.folder.leading_relay();
    let client = Client::of(&relay);

    let full_bearer = format!("Bearer {TOKEN}");
    let read_bearer = format!("Bearer {READ_TOKEN}");
    let full = ("authorization", &*full_bearer);
    let read = ("authorization", &*read_bearer);
    let truncated = ("authorization", &full_bearer[..full_bearer.len() - 1]);
    let events = "GET /api/v1/events";
    let own_origin = format!("http://{}", client.address);
    // A URI may have 8 KiB.
    let too_long = format!("{events}?type={}", "x".repeat(9_000));

    for (request, headers, status) in [
        // The pages and the API's description hold no data, so they need no token.
        ("GET /", &[][..], 200),
        ("GET /api/v1/openapi.json", &[], 200),
        ("GET /package.json", &[full], 404),
        (events, &[], 401),
        (events, &[truncated], 401),
        (PAUSE, &[], 401),
        (events, &[read], 200),
        (PAUSE, &[read], 403),
        ("POST /api/v1/operations/retry", &[read], 403),
        // Refusing unknown host names prevents DNS rebinding. Loopback addresses need no entry in `hosts`.
        ("GET /", &[("host", "other.example")], 421),
        (events, &[full, ("host", "localhost.other.example:80")], 421),
        (events, &[full, ("host", "Postbox.example:443")], 200),
        (events, &[full, ("host", "[::1]:7677")], 200),
        (events, &[full, ("origin", &own_origin)], 200),
        // No other origin may make a browser send a request. `same-site` includes other ports and subdomains, and a browser
        // posts `text/plain` without a CORS preflight.
        (PAUSE, &[full, ("origin", "http://other.example")], 403),
        (PAUSE, &[full, ("origin", "null")], 403),
        (PAUSE, &[full, ("sec-fetch-site", "same-site")], 403),
        (PAUSE, &[full, ("content-type", "text/plain")], 415),
        (&too_long, &[full], 414),
    ] {
        let response = client.send(request, headers, if request.starts_with("POST") { "{}" } else { "" });
        assert_eq!(response.status, status, "{request} {headers:?}: {}", response.body);
        assert!(response.head.contains("content-security-policy: default-src 'none'"));
        assert!(!response.head.contains("access-control"));
    }

    // A body may have 128 KiB. None of the refused requests may have paused the stream.
    assert_eq!(client.send(PAUSE, &[full], &" ".repeat(132_000)).status, 413);
    assert!(outbox.folder.status()["paused"].is_null());
    assert_eq!(client.send(PAUSE, &[full], "{}").status, 200);
}

#[test]
fn blocked_queries_time_out_and_the_relay_keeps_its_lease() {
    let outbox = Site::outbox(Server::Postgres);
    let database = outbox.database.clone();
    // The test waits for renewals, so it uses the default lease.
    outbox.write_config("relay.lease = '10s'\n[dashboard]\nlisten = '127.0.0.1:0'\nquery_timeout = '1s'");
    let mut command = outbox.folder.command(&["relay"]);
    let relay = Running::new(command.env_remove(lease::VARIABLE).spawn().unwrap());
    let client = Client::of(&relay);
    relay.stdout.wait_for(&outbox.publish("before"));

    // Searches wait for this lock, and lease renewals do not. A prepared transaction keeps it after the session has ended.
    outbox.sql(&format!("BEGIN; LOCK postbox.outbox; PREPARE TRANSACTION '{database}'"));
    let lease_end = || outbox.number("SELECT extract(epoch FROM max(until))::bigint FROM postbox.lease");
    let first_end = lease_end();
    let is_renewed = AtomicBool::new(false);

    std::thread::scope(|scope| {
        // 80 clients exceed the dashboard's limits of 64 connections and 4 concurrent queries.
        for _ in 0..80 {
            scope.spawn(|| {
                while !is_renewed.load(SeqCst) {
                    let response = client.send("GET /api/v1/events?aggregate=order/1", &[], "");
                    assert!([503, 504].contains(&response.status), "{}", response.body);
                    // A 503 comes at once, and 80 clients without a pause would starve the relay.
                    std::thread::sleep(std::time::Duration::from_millis(50)); // the schedule
                }
            });
        }

        let was_renewed = eventually(|| lease_end() > first_end + 3);
        is_renewed.store(true, SeqCst);
        assert!(was_renewed);
    });

    outbox.sql(&format!("COMMIT PREPARED '{database}'"));
    relay.stdout.wait_for(&outbox.publish("after"));

    // The relay's own reads wait for the lock too. On a slow machine one times out, which begins a new term.
    let count = |text: &str| relay.stderr.text().matches(text).count();
    assert_eq!(count("lease acquired"), 1 + count("could not read events: canceling statement due to lock timeout"));
}
