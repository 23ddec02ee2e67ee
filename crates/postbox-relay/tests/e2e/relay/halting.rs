//! `dead = "halt"`: while an event is dead, nothing of its stream goes out; with `block`, nothing of its aggregate.

use crate::monitoring::{not_ready, ready};
use crate::support::harness::{Folder, until};
use crate::support::postgres::migrated;

#[test]
fn a_dead_event_halts_its_stream_until_it_is_given_up() {
    for folder in [migrated().0, Folder::new()] {
        let config = "[stream.main]\ndead = \"halt\"\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";
        std::fs::write(folder.file("postbox.toml"), config).unwrap();
        let relay = folder.leading_relay();
        let publish = |aggregate: &str, kind: &str| {
            folder.ok(&["publish", "order", aggregate, kind, "1"]).stdout.trim().to_owned()
        };
        let dead = publish("1", "invoice.sent");
        relay.stderr.wait_for("halted: an event is dead");
        not_ready(&relay, "halted", &["postbox events"]);
        until("nobody serves it", || folder.json(&["status", "--json"])[0]["owner"].is_null());
        let waits = publish("2", "order.placed");
        let state = |id: &str| folder.json(&["trace", id, "--json"])[0]["state"].as_str().unwrap().to_owned();
        assert_eq!((&*state(&dead), &*state(&waits)), ("dead", "pending"), "another aggregate's");
        let elsewhere = folder.file("elsewhere.toml");
        std::fs::write(&elsewhere, "[stream.other]\nsink = \"stdout\"\n").unwrap();
        let retire = ["retire", "main", "--yes", "--config", elsewhere.to_str().unwrap()];
        folder.run(&retire).failed_with(1, &["stream main is in use by"]);
        folder.ok(&["events", "discard", &dead, "--yes"]);
        relay.stdout.wait_for(&waits);
        until("it is recorded", || state(&waits) == "published");
        ready(&relay);
        relay.stop();
    }
}

/// What was refused before this relay began keeps all that comes from going out: it has sent nothing itself.
#[test]
fn a_relay_that_begins_behind_dead_events_says_what_nothing_flows_for_full_tier() {
    let folder = Folder::new();
    let config = "[stream.main]\ndead = \"block\"\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";
    std::fs::write(folder.file("postbox.toml"), config).unwrap();
    let before = folder.leading_relay();
    for aggregate in ["1", "2"] {
        folder.ok(&["publish", "order", aggregate, "invoice.sent", "1"]);
        folder.ok(&["publish", "order", aggregate, "order.placed", "1"]);
    }
    until("both wait", || folder.json(&["status", "--json"])[0]["waiting"] == 2);
    before.stop();
    let relay = folder.leading_relay();
    for aggregate in ["1", "2"] {
        folder.ok(&["publish", "order", aggregate, "order.placed", "1"]);
    }
    not_ready(&relay, "refused", &["postbox events list --state dead"]);
    relay.stop();
}
