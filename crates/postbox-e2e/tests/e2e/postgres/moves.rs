//! Moves an outbox to another server. pg_upgrade keeps the transaction ids on which the cursors rely, so relays go on.
//! After logical replication, they refuse the outbox until `postbox rebase` has run. Either way, no event is lost,
//! duplicated or reordered.
//!
//! Held events are those that cannot be published yet: here, the dead (permanently failed), waiting and delayed ones.
//! `Writer` keeps publishing in the background. `refused` asserts that a relay exits with 1 and prints the given words.

use crate::monitoring::ready;
use crate::support::harness::{Folder, refused, until};
use crate::support::writer::Writer;
use postbox_testkit::services::{PgVersion, Postgres};
use std::process::Command;

/// Only `order.*` events have a route. Any other event becomes dead and blocks its aggregate.
const BLOCKING: &str =
    "[stream.main]\nsink = \"stdout\"\ndead = \"block\"\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";

fn publish(folder: &Folder, key: &str, kind: &str) -> String {
    folder.ok(&["publish", "order", key, kind, "1"]).stdout.trim().to_owned()
}

fn state(folder: &Folder, id: &str) -> String {
    folder.json(&["trace", id, "--json"])[0]["state"].as_str().unwrap().to_owned()
}

/// The ids of events in each state. The waiting event is behind the dead one.
struct Events {
    published: String,
    dead: String,
    waiting: String,
    delayed: String,
    pending: Vec<String>,
}

impl Events {
    /// Writes the events. The relay stops before the last six, so those stay pending.
    fn create(server: &Postgres, folder: &Folder, database: &str) -> Events {
        let relay = folder.leading_relay();
        let published = publish(folder, "1", "order.placed");
        let dead = publish(folder, "2", "invoice.sent");
        let waiting = publish(folder, "2", "order.paid");
        let later = "SELECT postbox.publish('order', '3', 'order.due', '1', available_at => now() + interval '1 day')";
        let delayed = server.execute(database, later).unwrap()[0][0].clone().unwrap();

        for (id, expected) in [(&published, "published"), (&dead, "dead"), (&waiting, "waiting"), (&delayed, "delayed")]
        {
            until(expected, || state(folder, id) == expected);
        }

        relay.stop();
        // Aggregate 1 already has a published event, and aggregate 4 is new. Neither has a held one.
        let pending = (0..6).map(|n| publish(folder, ["1", "4"][n % 2], "order.moved")).collect();
        Events { published, dead, waiting, delayed, pending }
    }

    /// Asserts that the pending events arrive once and in order, and that held events keep their states until a discard.
    fn assert_delivery_resumes(self, folder: &Folder) {
        let relay = folder.leading_relay();
        let after = publish(folder, "1", "order.sent");
        relay.stdout.wait_for(&after);
        for id in &self.pending {
            until("the event is published", || state(folder, id) == "published");
        }

        for (id, expected) in [
            (&self.published, "published"),
            (&self.dead, "dead"),
            (&self.waiting, "waiting"),
            (&self.delayed, "delayed"),
        ] {
            assert_eq!(state(folder, id), expected);
        }

        folder.ok(&["events", "discard", &self.dead, "--yes"]);
        relay.stdout.wait_for(&self.waiting);
        let stdout = relay.stdout.clone();
        relay.stop();

        let lines = stdout.all();
        let expected: Vec<&String> = self.pending.iter().chain([&after, &self.waiting]).collect();
        assert_eq!(lines.len(), expected.len(), "no duplicates: {}", stdout.text());
        for key in ["1", "4"] {
            let of_key = |line: &&String| line.contains(&format!("\"aggregate_id\":\"{key}\""));
            let positions =
                lines.iter().filter(of_key).map(|line| expected.iter().position(|id| line.contains(*id)).unwrap());
            assert!(positions.is_sorted(), "{}", stdout.text());
        }
    }
}

#[test]
fn an_outbox_goes_through_pg_upgrade_full_tier() {
    let mut server = Postgres::start(PgVersion::installed()).unwrap();
    let url = server.create_database();
    let database = url.rsplit('/').next().unwrap();
    let folder = Folder::with_config(BLOCKING).env("DATABASE_URL", &url);
    folder.ok(&["migrate"]);
    let events = Events::create(&server, &folder, database);

    server.upgrade().unwrap();
    folder.ok(&["check"]);

    // A script that was written for an earlier release still runs this command, after which that release works too.
    // `failed_with` only asserts the exit code and the words on stderr.
    folder.run(&["rebase", "--yes"]).failed_with(0, &["needs no rebase"]);
    let names_this_cluster = "SELECT system_id = (pg_control_system()).system_identifier
        FROM postbox.cursor
        ORDER BY seq DESC
        LIMIT 1";
    assert_eq!(server.execute(database, names_this_cluster).unwrap(), [[Some("t".to_owned())]]);
    events.assert_delivery_resumes(&folder);

    // This time the relay keeps running during the upgrade, and the application keeps writing.
    let relay = folder.leading_relay();
    let writer = Writer::begin(server.port(), database);
    writer.wait_for_commits();

    server.upgrade().unwrap();
    writer.wait_for_commits();
    writer.assert_all_delivered(&[&relay.stdout]);
    ready(&relay);
    relay.stop();
}

/// The usual upgrade without downtime: all tables are replicated, and then the applications switch over.
#[test]
fn an_outbox_moves_by_logical_replication() {
    let old = Postgres::start(PgVersion::installed()).unwrap();
    let new = Postgres::start(PgVersion::V18).unwrap();
    let old_url = old.create_database();
    let new_url = new.create_database();
    let name = |url: &str| url.rsplit('/').next().unwrap().to_owned();
    let folder = Folder::with_config(BLOCKING).env("DATABASE_URL", &old_url);
    let new_folder = Folder::with_config(BLOCKING).env("DATABASE_URL", &new_url);
    folder.ok(&["migrate"]);

    // Logical replication copies only rows, so the new server needs the empty tables first.
    let bin = PgVersion::installed().programs().unwrap().display().to_string();
    let copy =
        format!("{bin}/pg_dump --schema-only '{old_url}' | {bin}/psql -q -v ON_ERROR_STOP=1 -o /dev/null '{new_url}'");
    assert!(Command::new("sh").args(["-c", &copy]).status().unwrap().success());
    let on_old = |sql: &str| old.execute(&name(&old_url), sql).unwrap();
    let on_new = |sql: &str| new.execute(&name(&new_url), sql).unwrap();
    on_old("CREATE PUBLICATION move FOR ALL TABLES");
    let source = format!("host=127.0.0.1 port={} dbname={} user=postgres", old.port(), name(&old_url));
    on_new(&format!("CREATE SUBSCRIPTION move CONNECTION '{source}' PUBLICATION move"));

    // The relay and the application keep working during the replication.
    let relay = folder.leading_relay();
    let writer = Writer::begin(old.port(), &name(&old_url));
    until("all tables are copied", || on_new("SELECT FROM pg_subscription_rel WHERE srsubstate <> 'r'").is_empty());
    writer.wait_for_commits();
    writer.assert_all_delivered(&[&relay.stdout]);
    ready(&relay);
    relay.stop();
    let events = Events::create(&old, &folder, &name(&old_url));

    // Writes to the old server have stopped.
    let end = on_old("SELECT pg_current_wal_insert_lsn()")[0][0].clone().unwrap();
    let arrived = format!("SELECT FROM pg_stat_replication WHERE replay_lsn >= '{end}'");
    until("the new server has caught up", || !on_old(&arrived).is_empty());

    // Rows that the subscription copied after a rebase would never be sent.
    new_folder.run(&["rebase", "--yes"]).failed_with(1, &["subscription move", "DROP SUBSCRIPTION"]);
    new_folder.run(&["reset-copy", &name(&new_url), "--yes"]).failed_with(1, &["DROP SUBSCRIPTION move"]);

    on_new("DROP SUBSCRIPTION move");
    refused(&new_folder, &["logical copy", "postbox rebase"]);
    // Replication does not copy sequences, so new row ids collide with copied ones until the rebase sets them.
    new_folder.run(&["publish", "order", "1", "order.early", "1"]).failed_with(1, &["duplicate key"]);

    let moved = events.pending.len();
    new_folder.run(&["rebase", "--yes"]).failed_with(0, &[&format!("{moved} events were pending")]);
    new_folder.ok(&["check"]);
    events.assert_delivery_resumes(&new_folder);
}
