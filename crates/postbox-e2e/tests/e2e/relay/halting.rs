//! A dead event stops its whole stream with `dead = "halt"`, and only its aggregate with `dead = "block"`.
//!
//! An event is dead once it has failed permanently. Here that is `invoice.sent`, which no route matches.

use crate::monitoring::{not_ready, ready};
use crate::support::harness::{Folder, until};
use crate::support::site::{Server, Site};

#[test]
fn a_dead_event_halts_its_stream_until_discarded() {
    // An outbox on PostgreSQL, and one on SQLite.
    for folder in [Site::migrated(Server::Postgres).folder, Folder::new()] {
        let config = "[stream.main]\ndead = \"halt\"\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";
        std::fs::write(folder.file("postbox.toml"), config).unwrap();
        let relay = folder.leading_relay();
        let publish = |aggregate: &str, kind: &str| {
            folder.ok(&["publish", "order", aggregate, kind, "1"]).stdout.trim().to_owned()
        };

        let dead = publish("1", "invoice.sent");
        relay.stderr.wait_for("halted: an event is dead");
        not_ready(&relay, "halted", &["postbox events"]);
        until("the lease is released", || folder.json(&["status", "--json"])[0]["owner"].is_null());

        let pending = publish("2", "order.placed");
        let state = |id: &str| folder.json(&["trace", id, "--json"])[0]["state"].as_str().unwrap().to_owned();
        assert_eq!((&*state(&dead), &*state(&pending)), ("dead", "pending"), "other aggregates wait too");

        // The halted relay has released its lease, but still uses the stream. So `retire` must refuse to delete the stream,
        // even with a configuration that no longer has it.
        let other_config = folder.file("elsewhere.toml");
        std::fs::write(&other_config, "[stream.other]\nsink = \"stdout\"\n").unwrap();
        let retire = ["retire", "main", "--yes", "--config", other_config.to_str().unwrap()];
        folder.run(&retire).failed_with(1, &["stream main is in use by"]);

        folder.ok(&["events", "discard", &dead, "--yes"]);
        relay.stdout.wait_for(&pending);
        until("the event is settled", || state(&pending) == "published");
        ready(&relay);
        relay.stop();
    }
}

/// The events died under an earlier relay. The new relay sends nothing itself, but must still report the cause.
#[test]
fn a_new_relay_reports_blocked_aggregates_full_tier() {
    let folder = Folder::new();
    let config = "[stream.main]\ndead = \"block\"\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";
    std::fs::write(folder.file("postbox.toml"), config).unwrap();

    let first_relay = folder.leading_relay();
    for aggregate in ["1", "2"] {
        folder.ok(&["publish", "order", aggregate, "invoice.sent", "1"]);
        folder.ok(&["publish", "order", aggregate, "order.placed", "1"]);
    }
    until("both wait", || folder.json(&["status", "--json"])[0]["waiting"] == 2);
    first_relay.stop();

    // The reason `refused` needs several affected aggregates and no accepted event, which is why the test blocks two.
    let relay = folder.leading_relay();
    for aggregate in ["1", "2"] {
        folder.ok(&["publish", "order", aggregate, "order.placed", "1"]);
    }
    not_ready(&relay, "refused", &["postbox events list --state dead"]);
    relay.stop();
}
