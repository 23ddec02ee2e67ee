//! Runs `postbox events` to list, show, replay and discard events while a relay is running.
//!
//! A replay sends published events again. A stream is a named delivery of the outbox to one sink, with its own progress. In a
//! command's JSON, `meant` counts the affected events by state.
//!
//! `failed_with` asserts an exit code and words of the error. The code is 1 for a failure, 2 for invalid usage, and 3 if no
//! event matches. `Folder::new` uses SQLite.

use crate::support::harness::{Folder, until};
use crate::support::site::{Server, Site};
use serde_json::Value;
use std::collections::BTreeMap;

/// Returns the event's id.
fn publish(folder: &Folder, aggregate: &str, event_type: &str, payload: &str) -> String {
    folder.ok(&["publish", "order", aggregate, event_type, payload]).stdout.trim().to_owned()
}

/// Each of two concurrent replays sends every event again: in order, with its original id and the `replay` header.
fn concurrent_replays(folder: &Folder) {
    let relay = folder.leading_relay();
    let ids: Vec<String> =
        (0..12).map(|n| publish(folder, &(n % 3).to_string(), "order.moved", &n.to_string())).collect();
    relay.stdout.wait_until(|lines| lines.len() == 12);
    // The relay prints an event before it records it as published, and the replay selects only published events.
    until("the events are recorded", || folder.json(&["events", "list", "--state", "pending", "--json"])[0].is_null());

    let replay = ["events", "replay", "--type", "order.*", "--yes"];
    let both: Vec<_> = (0..2).map(|_| folder.command(&replay).spawn().unwrap()).collect();
    for mut command in both {
        assert!(command.wait().unwrap().success());
    }
    let next = publish(folder, "0", "order.paid", "12");
    // Three deliveries of each of the 12 events, and one of the new event.
    let lines = relay.stdout.wait_until(|lines| lines.len() == 37);

    let mut deliveries = BTreeMap::<String, usize>::new();
    // The payloads by delivery (first, second or third) and aggregate.
    let mut runs = BTreeMap::<(usize, String), Vec<u64>>::new();
    for line in &lines {
        let event: Value = serde_json::from_str(line).unwrap();
        let id = event["id"].as_str().unwrap();
        let aggregate = event["aggregate_id"].as_str().unwrap();
        let delivery = deliveries.entry(id.into()).or_default();
        *delivery += 1;
        assert_eq!(event["headers"]["replay"] == "true", *delivery > 1, "{line}");
        runs.entry((*delivery, aggregate.into())).or_default().push(event["payload"].as_u64().unwrap());
    }
    assert!(ids.iter().all(|id| deliveries[id] == 3) && deliveries[&next] == 1, "{deliveries:?}");
    assert!(runs.values().all(|run| run.is_sorted()), "{runs:?}");

    relay.stop();
    let log = folder.json(&["events", "log", "--json"]);
    assert_eq!((log.as_array().unwrap().len(), &log[0]["events"], &log[0]["verb"]), (2, &12.into(), &"replay".into()));
}

/// With `--to`, the target stream sends the events in order, and the original stream sends nothing.
fn replayed_into_another_stream(folder: &Folder) {
    let stream = |name: &str| format!("[stream.{name}]\nsink = \"stdout\"\nroutes = [{{ topic = \"{name}\" }}]\n");
    let copy = stream("copy").replace("[{", "[{ event_type = \"note.*\", ignore = true }, {");
    std::fs::write(folder.file("postbox.toml"), stream("main") + &copy).unwrap();
    folder.ok(&["migrate"]);

    let ids: Vec<String> =
        (0..9).map(|n| publish(folder, &(n % 3).to_string(), "order.moved", &n.to_string())).collect();
    let relay = folder.relay(&[]);
    // Both streams print each of the nine events.
    relay.stdout.wait_until(|lines| lines.len() == 18);
    let pending = || folder.json(&["events", "list", "--state", "pending", "--json"]);
    until("both streams have recorded the events", || pending()[0].is_null());

    let replay = ["events", "replay", "--type", "order.*", "--stream", "main", "--to", "copy"];
    let counted = folder.ok(&[&replay[..], &["--dry-run"]].concat()).stdout;
    assert!(counted.contains("9 published") && counted.contains("routes of copy"), "{counted}");

    folder.ok(&[&replay[..], &["--yes"]].concat());
    let lines = relay.stdout.wait_until(|lines| lines.len() == 27);
    let replayed = lines.iter().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let replayed: Vec<Value> = replayed.filter(|event| event["headers"]["replay"] == "true").collect();
    assert!(replayed.iter().all(|event| event["destination"] == "copy"), "{replayed:?}");
    for (n, aggregate) in ["0", "1", "2"].into_iter().enumerate() {
        let delivered = replayed.iter().filter(|event| event["aggregate_id"] == aggregate);
        let delivered: Vec<&str> = delivered.map(|event| event["id"].as_str().unwrap()).collect();
        assert_eq!(delivered, ids.iter().skip(n).step_by(3).collect::<Vec<_>>());
    }
    relay.stop();
}

/// A stream with `begin = "now"` sends new events. A replay then adds the older ones, without a gap or a duplicate.
fn a_new_stream_is_backfilled(folder: &Folder) {
    let stream = |name: &str, begin: &str| {
        format!("[stream.{name}]\nsink = \"stdout\"\nbegin = \"{begin}\"\nroutes = [{{ topic = \"{name}\" }}]\n")
    };
    let write = |config: String| std::fs::write(folder.file("postbox.toml"), config).unwrap();

    write(stream("main", "oldest"));
    folder.ok(&["migrate"]);
    let relay = folder.leading_relay();
    let mut ids: Vec<String> = (0..5).map(|n| publish(folder, "1", "order.moved", &n.to_string())).collect();
    relay.stdout.wait_until(|lines| lines.len() == 5);
    relay.stop();

    write(stream("main", "oldest") + &stream("new", "now"));
    let relay = folder.leading_relay();
    let count_in_state = |state: &str| {
        folder.json(&["events", "list", "--stream", "new", "--state", state, "--json"]).as_array().unwrap().len()
    };
    until("the new stream has begun", || count_in_state("skipped") == 5);
    ids.extend((5..8).map(|n| publish(folder, "1", "order.moved", &n.to_string())));
    until("the new events are published", || count_in_state("published") == 3);

    let replay = ["events", "replay", "--state", "skipped", "--stream", "new", "--yes", "--json"];
    assert_eq!(folder.json(&replay)["meant"]["skipped"], 5);
    // Both streams have printed the three new events, and `new` adds the five old ones.
    let lines = relay.stdout.wait_until(|lines| lines.len() == 11);
    let events = lines.iter().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let mut delivered: Vec<String> = events
        .filter(|event| event["destination"] == "new")
        .map(|event| event["id"].as_str().unwrap().into())
        .collect();
    assert_eq!(delivered[3..], ids[..5], "in order");
    delivered.sort();
    ids.sort();
    assert_eq!(delivered, ids, "each once");

    folder.run(&replay).failed_with(3, &[]); // a repeated command skips the events that it has replayed
    folder.run(&["events", "replay", "--since", "1d", "--to", "new", "--yes"]).failed_with(3, &[]); // no duplicates
    relay.stop();
}

#[cfg(feature = "postgres-tests")]
#[test]
fn a_new_stream_is_backfilled_on_postgresql() {
    a_new_stream_is_backfilled(&Site::migrated(Server::Postgres).folder);
}

#[test]
fn a_new_stream_is_backfilled_on_sqlite() {
    a_new_stream_is_backfilled(&Folder::new());
}

#[cfg(feature = "postgres-tests")]
#[test]
fn replay_into_another_stream_on_postgresql() {
    replayed_into_another_stream(&Site::migrated(Server::Postgres).folder);
}

#[test]
fn replay_into_another_stream_on_sqlite() {
    replayed_into_another_stream(&Folder::new());
}

#[cfg(feature = "postgres-tests")]
#[test]
fn concurrent_replays_on_postgresql() {
    concurrent_replays(&Site::migrated(Server::Postgres).folder);
}

#[test]
fn concurrent_replays_on_sqlite() {
    concurrent_replays(&Folder::new());
}

/// Events that retention has removed are sent again from the archive, in order and with the `replay` header.
#[cfg(feature = "postgres-tests")]
#[test]
fn archived_events_are_replayed_by_a_command() {
    let site = Site::migrated(Server::Postgres);
    let replay = ["events", "replay", "--archive", "--type", "order.*", "--yes"];
    site.folder.run(&replay).failed_with(2, &["source.archive is not set"]);

    let archive = site.folder.file("archive");
    let site = site.env("POSTBOX__SOURCE__RETENTION", "1s").env("POSTBOX__SOURCE__ARCHIVE", &archive);
    site.folder.ok(&["migrate"]);
    let check = site.folder.run(&["check"]);
    assert!(check.stdout.contains("FAIL  archive ") && check.stdout.contains("create the folder"), "{}", check.stdout);
    std::fs::create_dir(&archive).unwrap();
    site.folder.ok(&["check"]);

    let relay = site.folder.leading_relay();
    let ids: Vec<String> =
        (0..9).map(|n| publish(&site.folder, &(n % 3).to_string(), "order.moved", &n.to_string())).collect();
    relay.stdout.wait_until(|lines| lines.len() == 9);
    until("retention has removed them", || site.number("SELECT count(*) FROM postbox.outbox") == 0);

    site.folder.ok(&replay);
    let lines = relay.stdout.wait_until(|lines| lines.len() == 18);
    let replayed: Vec<Value> = lines[9..].iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(replayed.iter().all(|event| event["headers"]["replay"] == "true"), "{replayed:?}");
    for (n, aggregate) in ["0", "1", "2"].into_iter().enumerate() {
        let delivered = replayed.iter().filter(|event| event["aggregate_id"] == aggregate);
        let delivered: Vec<&str> = delivered.map(|event| event["id"].as_str().unwrap()).collect();
        assert_eq!(delivered, ids.iter().skip(n).step_by(3).collect::<Vec<_>>());
    }
    assert_eq!(site.folder.json(&["events", "log", "--json"])[0]["selection"], "--type order.* --archive");
    relay.stop();

    // The outbox is empty now, so a new stream can get the old events only from the archive.
    let new = "[stream.main]\nsink = \"stdout\"\n[stream.new]\nsink = \"stdout\"\nroutes = [{ topic = \"new\" }]\n";
    site.write_config(new);
    let relay = site.folder.leading_relay();
    until("the new stream has begun", || site.folder.json(&["status", "--json"]).as_array().unwrap().len() == 2);

    site.folder.ok(&["events", "replay", "--archive", "--since", "1h", "--to", "new", "--yes"]);
    let lines = relay.stdout.wait_until(|lines| lines.len() == 9);
    assert!(lines.iter().all(|line| line.contains("\"destination\":\"new\"")), "{lines:?}");
    relay.stop();
}

/// Each filter finds its events. An invalid command explains its error and changes nothing.
fn events_are_found_and_shown(folder: &Folder) {
    let config = "[stream.main]\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";
    std::fs::write(folder.file("postbox.toml"), config).unwrap();
    let relay = folder.leading_relay();
    // No route matches this type, so the event is dead: it has failed permanently.
    let dead = publish(folder, "a/1", "invoice.sent", "1");
    let published = publish(folder, "b", "order.paid", "{\"total\": 10}");
    let dead_now = || folder.json(&["events", "list", "--state", "dead", "--json"]).as_array().unwrap().len() == 1;
    until("the event is dead", dead_now);
    until("the event is published", || folder.json(&["trace", &published, "--json"])[0]["state"] == "published");

    // The newest event is listed first. `1h` means an hour ago, and only the first slash ends an aggregate's type.

    for (selection, found) in [
        (vec![], vec![&published, &dead]),
        (vec![dead.as_str()], vec![&dead]),
        (vec!["--type", "*.sent"], vec![&dead]),
        (vec!["--aggregate", "order"], vec![&published, &dead]),
        (vec!["--aggregate", "order/a/1"], vec![&dead]),
        (vec!["--state", "published,dead", "--since", "1h"], vec![&published, &dead]),
        (vec!["--until", "1h"], vec![]),
        (vec!["--since", "2020-01-01T00:00:00Z", "--stream", "main", "--limit", "1"], vec![&published]),
    ] {
        let args = ["events", "list", "--json"].into_iter().chain(selection).collect::<Vec<_>>();
        let listed = folder.json(&args);
        let ids: Vec<&str> =
            listed.as_array().unwrap().iter().map(|event| event["event_id"].as_str().unwrap()).collect();
        assert_eq!(ids, found, "{args:?}");
    }

    let shown = folder.json(&["events", "show", &published, "--json"]);
    assert_eq!((&shown["payload"], &shown["streams"][0]["state"]), (&"{\"total\": 10}".into(), &"published".into()));
    assert!(folder.ok(&["events", "show", &published]).stdout.ends_with("{\"total\": 10}\n"));

    let counted = folder.json(&["events", "retry", "--dry-run", "--json"]);
    assert_eq!((&counted["meant"]["dead"], &counted["changed"]), (&1.into(), &0.into()));

    let unknown = "01a2836a-0000-7000-8000-000000000000";
    folder.run(&["events", "show", unknown]).failed_with(3, &["no event"]);
    folder.run(&["events", "retry", unknown, "--yes"]).failed_with(3, &["no matching event"]);
    folder.run(&["events", "retry"]).failed_with(2, &["without a terminal", "--yes"]);
    folder.run(&["events", "discard", "--yes"]).failed_with(2, &["specify which events"]);
    folder.run(&["events", "replay", "--state", "dead"]).failed_with(2, &["cannot replay events in the state dead"]);
    // The error offers `2h` as an example of a valid time.
    folder.run(&["events", "list", "--since", "lately"]).failed_with(2, &["2h"]);
    folder.run(&["events", "replay", &published, "--to", "none", "--yes"]).failed_with(1, &["use one of: main"]);
    assert_eq!(folder.json(&["events", "log", "--json"]).as_array().unwrap().len(), 0, "nothing was changed");

    folder.ok(&["events", "discard", &dead, "--yes", "--why", "a test"]);
    let trace = folder.json(&["trace", &dead, "--json"])[0].clone();
    assert_eq!(trace["state"], "discarded");
    let operator = trace["operator"].as_str().unwrap();
    assert!(operator.starts_with("discard by ") && operator.ends_with(": a test"), "{operator}");
    assert_eq!(folder.json(&["status", "--json"])[0]["dead"], 0);
    relay.stop();
}

#[cfg(feature = "postgres-tests")]
#[test]
fn list_show_and_discard_on_postgresql() {
    events_are_found_and_shown(&Site::migrated(Server::Postgres).folder);
}

#[test]
fn list_show_and_discard_on_sqlite() {
    events_are_found_and_shown(&Folder::new());
}
