//! An outbox moves to another server, as its owners do it: pg_upgrade, and logical replication with a switch-over. Relays refuse to
//! go on there before `postbox rebase`; then nothing is lost, nothing comes twice and order holds.

use crate::monitoring::{not_ready, ready};
use crate::support::harness::{Folder, until};
use crate::support::postgres::refused;
use crate::support::writer::Writer;
use postbox_testkit::services::{PgVersion, Postgres};
use std::process::Command;

/// Without a place for other events than orders: these are dead, and block their aggregates.
const BLOCKING: &str =
    "[stream.main]\nsink = \"stdout\"\ndead = \"block\"\nroutes = [{ event_type = \"order.*\", topic = \"t\" }]\n";

fn publish(folder: &Folder, key: &str, kind: &str) -> String {
    folder.ok(&["publish", "order", key, kind, "1"]).stdout.trim().to_owned()
}

fn state(folder: &Folder, id: &str) -> String {
    folder.json(&["trace", id, "--json"])[0]["state"].as_str().unwrap().to_owned()
}

/// Events of each kind: published, dead, waiting behind the dead one, delayed, and pending, as no relay runs any more.
struct Outbox {
    published: String,
    dead: String,
    waiting: String,
    delayed: String,
    pending: Vec<String>,
}

impl Outbox {
    fn used(server: &Postgres, folder: &Folder, database: &str) -> Outbox {
        let relay = folder.leading_relay();
        let [published, dead, waiting] = ["placed", "invoice", "blocked"].map(|what| match what {
            "placed" => publish(folder, "1", "order.placed"),
            "invoice" => publish(folder, "2", "invoice.sent"),
            _ => publish(folder, "2", "order.paid"),
        });
        let later = "SELECT postbox.publish('order', '3', 'order.due', '1', available_at => now() + interval '1 day')";
        let delayed = server.execute(database, later).unwrap()[0][0].clone().unwrap();
        for (id, becomes) in [(&published, "published"), (&dead, "dead"), (&waiting, "waiting"), (&delayed, "delayed")]
        {
            until(becomes, || state(folder, id) == becomes);
        }
        relay.stop();
        let pending = (0..6).map(|n| publish(folder, ["1", "4"][n % 2], "order.moved")).collect();
        Outbox { published, dead, waiting, delayed, pending }
    }

    /// What was pending comes, in order and once; what is held stays so, and can be mended.
    fn goes_on(self, folder: &Folder) {
        let relay = folder.leading_relay();
        let after = publish(folder, "1", "order.sent");
        relay.stdout.wait_for(&after);
        for id in &self.pending {
            until("it is published", || state(folder, id) == "published");
        }
        for (id, is) in [
            (&self.published, "published"),
            (&self.dead, "dead"),
            (&self.waiting, "waiting"),
            (&self.delayed, "delayed"),
        ] {
            assert_eq!(state(folder, id), is);
        }
        folder.ok(&["events", "discard", &self.dead, "--yes"]);
        relay.stdout.wait_for(&self.waiting);
        let stdout = relay.stdout.clone();
        relay.stop();
        let lines = stdout.all();
        let expected: Vec<&String> = self.pending.iter().chain([&after, &self.waiting]).collect();
        assert_eq!(lines.len(), expected.len(), "none twice: {}", stdout.text());
        for key in ["1", "4"] {
            let of_key = |line: &&String| line.contains(&format!("\"aggregate_id\":\"{key}\""));
            let places =
                lines.iter().filter(of_key).map(|line| expected.iter().position(|id| line.contains(*id)).unwrap());
            assert!(places.is_sorted(), "{}", stdout.text());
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
    let outbox = Outbox::used(&server, &folder, database);
    server.upgrade().unwrap();
    refused(&folder, &["pg_upgrade", "postbox rebase"]);
    let check = folder.run(&["check"]);
    assert!(check.code == Some(3) && check.stdout.contains("postbox rebase"), "{check:?}");
    let moved = outbox.pending.len();
    folder.run(&["rebase", "--yes"]).failed_with(0, &[&format!("{moved} events were pending")]);
    folder.ok(&["check"]);
    outbox.goes_on(&folder);

    // Under a relay that nobody stopped, and applications that write before anybody looks.
    let relay = folder.leading_relay();
    ready(&relay);
    let writer = Writer::begin(server.port(), database);
    writer.writes();
    server.upgrade().unwrap();
    writer.writes();
    not_ready(
        &relay,
        "database",
        &["pg_upgrade", "\"mend\":\"if this database replaces the original, run `postbox rebase`"],
    );
    folder.ok(&["rebase", "--yes"]);
    ready(&relay);
    writer.writes();
    writer.all_comes(&[&relay.stdout]);
    relay.stop();
}

/// The usual way to a new version without a pause: all tables follow by logical replication, then the applications move.
#[test]
fn an_outbox_follows_by_logical_replication_to_a_newer_server() {
    let old = Postgres::start(PgVersion::installed()).unwrap();
    let new = Postgres::start(PgVersion::V18).unwrap();
    let (from, to) = (old.create_database(), new.create_database());
    let name = |url: &str| url.rsplit('/').next().unwrap().to_owned();
    let folder = Folder::with_config(BLOCKING).env("DATABASE_URL", &from);
    let there = Folder::with_config(BLOCKING).env("DATABASE_URL", &to);
    folder.ok(&["migrate"]);
    let bin = PgVersion::installed().programs().unwrap().display().to_string();
    let copy = format!("{bin}/pg_dump --schema-only '{from}' | {bin}/psql -q -v ON_ERROR_STOP=1 -o /dev/null '{to}'");
    assert!(Command::new("sh").args(["-c", &copy]).status().unwrap().success());
    let here = |sql: &str| old.execute(&name(&from), sql).unwrap();
    let on_new = |sql: &str| new.execute(&name(&to), sql).unwrap();
    here("CREATE PUBLICATION move FOR ALL TABLES");
    let source = format!("host=127.0.0.1 port={} dbname={} user=postgres", old.port(), name(&from));
    on_new(&format!("CREATE SUBSCRIPTION move CONNECTION '{source}' PUBLICATION move"));

    // Relay and applications work on while the tables follow.
    let relay = folder.leading_relay();
    let writer = Writer::begin(old.port(), &name(&from));
    until("all tables are copied", || on_new("SELECT FROM pg_subscription_rel WHERE srsubstate <> 'r'").is_empty());
    writer.writes();
    writer.all_comes(&[&relay.stdout]);
    ready(&relay);
    relay.stop();
    let outbox = Outbox::used(&old, &folder, &name(&from));

    // Now nobody writes there any more.
    let end = here("SELECT pg_current_wal_insert_lsn()")[0][0].clone().unwrap();
    let arrived = format!("SELECT FROM pg_stat_replication WHERE replay_lsn >= '{end}'");
    until("all has arrived", || !here(&arrived).is_empty());
    // What it brought after a rebase would never be sent.
    there.run(&["rebase", "--yes"]).failed_with(1, &["subscription move", "DROP SUBSCRIPTION"]);
    there.run(&["reset-copy", &name(&to), "--yes"]).failed_with(1, &["DROP SUBSCRIPTION move"]);
    on_new("DROP SUBSCRIPTION move");
    refused(&there, &["logical copy", "postbox rebase"]);
    there.run(&["publish", "order", "1", "order.early", "1"]).failed_with(1, &["duplicate key"]);
    let moved = outbox.pending.len();
    there.run(&["rebase", "--yes"]).failed_with(0, &[&format!("{moved} events were pending")]);
    there.ok(&["check"]);
    outbox.goes_on(&there);
}
