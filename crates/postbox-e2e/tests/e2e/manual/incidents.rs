//! Reproduces incidents, applies the runbook's fixes, and checks which events are delivered afterwards.
//!
//! A dead event has failed permanently. Later events of its aggregate wait under the policy `block`, and proceed under
//! `skip`. `postbox retire` removes a stream, and `postbox rebase` lets relays resume in a copied database. `refused` asserts
//! that a relay exits with 1 and prints the given words.

use crate::manual::guide::listings;
use crate::support::harness::{Exited, Folder, refused, until};
use crate::support::site::{Server, Site};
use postbox_testkit::services::{PgVersion, Postgres};

/// Configures a stream to stdout with a route for orders, followed by the routes in `more`.
fn configure(folder: &Folder, policy: &str, more: &str) {
    let routes = format!("[{{ event_type = \"order.*\", topic = \"t\" }}{more}]");
    let text = format!("[stream.main]\ndead = \"{policy}\"\nroutes = {routes}\n");
    std::fs::write(folder.file("postbox.toml"), text).unwrap();
}

/// Returns the line of the runbook's code blocks that starts with `prefix`, with `name` as its event id or stream.
fn runbook_line(language: &str, prefix: &str, name: &str) -> String {
    let page = postbox_testkit::page("docs/guide/runbook.md");
    let line = listings(page, language).into_iter().flat_map(str::lines).find(|line| line.starts_with(prefix));
    line.expect(prefix).replace("EVENT_ID", name).replace("OLD", name)
}

/// Runs a shell command from the runbook, and asserts that it succeeds.
fn follow_runbook(folder: &Folder, prefix: &str, name: &str) -> Exited {
    let line = runbook_line("sh", prefix, name);
    let ended = folder.shell(&line);
    assert_eq!(ended.code, Some(0), "{line}: {}", ended.stderr);
    ended
}

/// An event without a route becomes dead, and is delivered after a route is added and the event is retried.
fn retry_dead_event(folder: &Folder, policy: &str) {
    configure(folder, policy, "");
    let relay = folder.leading_relay();
    let dead = folder.ok(&["publish", "order", "1", "invoice.sent", "1"]).stdout;
    let behind = folder.ok(&["publish", "order", "1", "order.paid", "2"]).stdout;

    let state = |id: &str| folder.json(&["trace", id.trim(), "--json"])[0]["state"].as_str().unwrap().to_owned();
    until("the event is dead", || state(&dead) == "dead");
    let state_behind = if policy == "block" { "waiting" } else { "published" };
    until("the next event follows the dead policy", || state(&behind) == state_behind);
    let status = folder.ok(&["status"]).stdout;
    assert!(status.contains("main: last error: ") && status.contains("route"), "{status}");
    relay.stop();

    configure(folder, policy, ", { topic = \"t\" }");
    let done = follow_runbook(folder, "postbox events retry EVENT_ID", dead.trim());
    assert!(done.stderr.contains("retry: 1 event (1 dead)") && done.stdout.contains("done: 1 event"), "{done:?}");

    let relay = folder.leading_relay();
    until("both are settled", || state(&dead) == "published" && state(&behind) == "published");
    let stdout = relay.stdout.clone();
    relay.stop();

    let sent = stdout.all();
    // Under `skip`, the first relay has already sent the later event.
    let expected = if policy == "block" { vec![dead, behind] } else { vec![dead] };
    assert_eq!(sent.len(), expected.len());
    assert!(sent.iter().zip(expected).all(|(line, id)| line.contains(id.trim())), "{sent:?}");
}

#[test]
fn a_dead_event_is_sent_again_on_postgresql() {
    for policy in ["skip", "block"] {
        retry_dead_event(&Site::migrated(Server::Postgres).folder, policy);
    }
}

#[test]
fn a_dead_event_is_sent_again_on_sqlite() {
    for policy in ["skip", "block"] {
        retry_dead_event(&Folder::new(), policy);
    }
}

/// An oversized event becomes dead, and is delivered with the payload that the runbook's `UPDATE` sets.
fn correct_payload(site: &Site) {
    let folder = &site.folder;
    site.write_config("[stream.main]\nevent_bytes_max = \"10KB\"\n");
    let relay = folder.leading_relay();
    let published = folder.ok(&["publish", "order", "1", "order.placed", &format!("\"{}\"", "x".repeat(20_000))]);
    let id = published.stdout.trim();
    let is_in = |state: &str| folder.json(&["trace", id, "--json"])[0]["state"] == state;
    until("the event is dead", || is_in("dead"));

    site.sql(&runbook_line("sql", "UPDATE postbox.outbox", id));
    follow_runbook(folder, "postbox events retry EVENT_ID", id);
    // The runbook's statement sets the payload to `{"total": 10}`.
    relay.stdout.wait_for("\"total\"");
    until("the event is published", || is_in("published"));
    relay.stop();
}

#[test]
fn a_corrected_payload_is_delivered_on_postgresql() {
    correct_payload(&Site::migrated(Server::Postgres));
}

#[test]
fn a_corrected_payload_is_delivered_on_sqlite() {
    correct_payload(&Site::migrated(Server::Sqlite));
}

#[test]
fn the_skip_policy_unblocks_aggregates() {
    let folder = Folder::new();
    configure(&folder, "block", "");
    let relay = folder.leading_relay();
    folder.ok(&["publish", "order", "1", "invoice.sent", "1"]);
    let behind = folder.ok(&["publish", "order", "1", "order.paid", "2"]).stdout;
    until("one waits behind the dead one", || folder.json(&["status", "--json"])[0]["waiting"] == 1);
    relay.stop();

    configure(&folder, "skip", "");
    let relay = folder.leading_relay();
    relay.stdout.wait_for(behind.trim());
    relay.stop();
}

#[test]
fn retiring_a_stream_leaves_the_others() {
    // The first folder uses PostgreSQL, and the second SQLite.
    for folder in [Site::migrated(Server::Postgres).folder, Folder::new()] {
        let streams = || -> Vec<String> {
            let status = folder.json(&["status", "--json"]);
            status.as_array().unwrap().iter().map(|s| s["stream"].as_str().unwrap().to_owned()).collect()
        };
        folder.ok(&["migrate"]);
        let dead = folder.ok(&["publish", "order", "2", "invoice.sent", "1"]).stdout;
        let id = folder.ok(&["publish", "order", "1", "order.placed", "1"]).stdout;

        let configure = |stream| {
            let routes = "routes = [{ event_type = \"order.*\", topic = \"t\" }]";
            let text = format!("[stream.{stream}]\nsink = \"stdout\"\n{routes}\n");
            std::fs::write(folder.file("postbox.toml"), text).unwrap();
        };
        for stream in ["old", "main"] {
            configure(stream);
            let relay = folder.leading_relay();
            relay.stdout.wait_for(id.trim()); // each has its own progress

            // `retire` refuses a configured stream. Once the file names another one, it refuses because the relay still
            // runs.
            folder.run(&["retire", stream, "--yes"]).failed_with(1, &["in this configuration"]);
            configure("other");
            folder.run(&["retire", stream, "--yes"]).failed_with(1, &["serves stream", "its relays' configuration"]);
            configure(stream);
            relay.stop();
        }

        assert_eq!(streams(), ["main", "old"]);
        let check = folder.run(&["check"]);
        assert!(check.code == Some(3) && check.stdout.contains("postbox retire old"), "{}", check.stdout);

        // `invoice.sent` has no route, so it is dead, and must be discarded first. Its trace then still lists both streams.
        let discard = "postbox events discard --stream old --state dead,retry,waiting,delayed";
        folder.run(&["retire", "old", "--yes"]).failed_with(1, &["never sent (1)", discard]);
        assert_eq!(folder.shell(&format!("{discard} --yes")).code, Some(0));
        assert_eq!(folder.json(&["trace", dead.trim(), "--json"]).as_array().unwrap().len(), 2);

        // Without `--yes`, the command only describes its effect, and exits with the usage code. `odl` is a deliberate typo.
        folder.run(&["retire", "old"]).failed_with(2, &["0 events pending", "--yes"]);
        folder.run(&["retire", "odl", "--yes"]).failed_with(1, &["no stream odl"]);
        follow_runbook(&folder, "postbox retire", "old");
        assert_eq!(streams(), ["main"]);
        folder.ok(&["check"]);

        let relay = folder.leading_relay();
        let next = folder.ok(&["publish", "order", "1", "order.paid", "2"]).stdout;
        relay.stdout.wait_for(next.trim());
        relay.stop();
    }
}

#[test]
fn a_copied_database_continues_after_a_rebase() {
    let site = Site::migrated(Server::Postgres);
    let database = &site.database;
    let before = site.folder.ok(&["publish", "order", "1", "order.placed", "1"]).stdout;
    let relay = site.folder.leading_relay();
    relay.stdout.wait_for(before.trim());
    relay.stop();

    let pending = site.folder.ok(&["publish", "order", "1", "order.paid", "2"]).stdout;
    // The original needs no rebase. With the code 0, `failed_with` asserts a success that prints these words.
    site.folder.run(&["rebase", "--yes"]).failed_with(0, &["nothing to do"]);

    let server = Postgres::shared(PgVersion::installed());
    let copy = format!("{database}_copy");
    until("nobody is connected to the original", || {
        server.execute("postgres", &format!("CREATE DATABASE {copy} TEMPLATE {database}")).is_ok()
    });

    let folder = Folder::new().env("DATABASE_URL", &server.url(&copy));
    refused(&folder, &["is a copy", "postbox rebase"]);
    folder.run(&["rebase"]).failed_with(2, &["--yes", "publish the same events"]);
    assert!(follow_runbook(&folder, "postbox rebase", "").stderr.contains("1 events were pending"));

    let relay = folder.leading_relay();
    relay.stdout.wait_for(pending.trim());
    let next = folder.ok(&["publish", "order", "1", "order.sent", "3"]).stdout;
    relay.stdout.wait_for(next.trim());
    let stdout = relay.stdout.clone();
    relay.stop();

    assert_eq!(stdout.all().len(), 2, "expected no duplicates: {}", stdout.text());
    for id in [&before, &pending, &next] {
        assert_eq!(folder.json(&["trace", id.trim(), "--json"])[0]["state"], "published");
    }
    folder.ok(&["check"]);
}
