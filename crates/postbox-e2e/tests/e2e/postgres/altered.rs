//! A DBA's change to the PostgreSQL outbox must either be harmless, or stop the relay before it skips an event.
//! The cases follow docs/operate/altering.md.
//!
//! The relay finds new rows by `id` and by `txid`, the writer's transaction id. The column `bin` chooses a row's partition.
//! The table `cursor` has the relay's saved position. The table `held` tracks the events that cannot be published yet.
//! `refused` asserts that a relay exits with 1 and prints the given words.

use crate::monitoring::not_ready;
use crate::support::harness::{Running, payloads, refused, until};
use crate::support::site::{Server, Site};

const COLUMNS: &str = "aggregate_type, aggregate_id, event_type, payload";
const RESTART: &str = "DELETE FROM postbox.outbox; ALTER TABLE postbox.outbox ALTER id RESTART";

/// Events of one aggregate whose payloads count from `first` to `last`.
fn insert(first: usize, last: usize) -> String {
    format!(
        "INSERT INTO postbox.outbox ({COLUMNS})
         SELECT 'order', '1', 't', to_json(n)
         FROM generate_series({first}, {last}) n"
    )
}

/// One event with a column that writers should leave out.
fn insert_with(column: &str, value: &str, payload: usize) -> String {
    format!(
        "INSERT INTO postbox.outbox ({column}, {COLUMNS}) OVERRIDING SYSTEM VALUE
         VALUES ({value}, 'order', '1', 't', '{payload}')"
    )
}

/// A running relay that has published events 1 to 100.
fn relay_after_100(outbox: &Site) -> Running {
    let relay = outbox.folder.leading_relay();
    outbox.sql(&insert(1, 100));
    outbox.wait_for_status("pending", 0);
    relay
}

fn assert_delivered(relay: &Running, first: usize, last: usize) {
    assert_eq!(payloads(&relay.stdout, last + 1 - first), Vec::from_iter(first..=last));
}

/// `change` also writes events 101 to `last`. The relay stops and names `cause`; after a repair, all arrive in order.
fn stops_until_repaired(outbox: Site, change: &str, last: usize, cause: &str) {
    // A repair fences the running relay, which then waits for its lease to expire.
    let outbox = outbox.with_short_lease();
    let relay = relay_after_100(&outbox);

    // The lock keeps polls from seeing the transaction in progress. The relay would then read all its rows by txid,
    // whatever their ids, and have no reason to stop.
    outbox.sql(&format!("LOCK TABLE postbox.outbox; {change}"));
    relay.stderr.wait_until(|lines| lines.iter().any(|line| line.contains(cause) && line.contains("postbox repair")));
    outbox.check_reports(&[cause, "postbox repair"]);
    until("status names the cause", || outbox.folder.ok(&["status"]).stdout.contains(cause));
    assert_delivered(&relay, 1, 100);

    outbox.folder.ok(&["repair", "--yes"]);
    outbox.sql(&insert(last + 1, last + 1));
    assert_delivered(&relay, 1, last + 1);
    outbox.wait_for_status("pending", 0);
    outbox.folder.ok(&["check"]);
    // The command succeeds. `failed_with` is used only to assert the exit code and the message.
    outbox.folder.run(&["repair", "--yes"]).failed_with(0, &["nothing to repair"]);
}

#[test]
fn row_level_security() {
    // A superuser bypasses row-level security, so the relay needs an ordinary role, from which a policy could hide rows.
    let mut outbox = Site::outbox(Server::Postgres);
    let database = outbox.database.clone();
    let role = format!("relay_{database}");
    outbox.sql(&outbox.folder.ok(&["migrate", "--print", "--roles", &format!("writer_{database},{role}")]).stdout);
    outbox.sql(&format!("ALTER ROLE {role} LOGIN"));
    let url = outbox.url.replace("postgres@", &format!("{role}@"));
    outbox = outbox.env("DATABASE_URL", &url).env("POSTBOX__HTTP__LISTEN", "127.0.0.1:0");

    for table in ["outbox", "held", "cursor"] {
        outbox.sql(&format!("ALTER TABLE postbox.{table} ENABLE ROW LEVEL SECURITY"));
        refused(&outbox.folder, &["row-level security", table]);
        outbox.sql(&format!("ALTER TABLE postbox.{table} DISABLE ROW LEVEL SECURITY"));
    }

    let relay = relay_after_100(&outbox);
    outbox.sql(&format!("ALTER TABLE postbox.outbox ENABLE ROW LEVEL SECURITY; {}", insert(101, 101)));
    outbox.check_reports(&["row-level security on postbox.outbox", "BYPASSRLS"]);
    not_ready(&relay, "database", &["row-level security"]);

    outbox.sql(&format!("ALTER ROLE {role} BYPASSRLS"));
    assert_delivered(&relay, 1, 101);
}

#[test]
fn restarted_sequence() {
    // A window is the rows committed between two polls. Up to 1,000 are read at once, and more are paged by id. After 5 new
    // events the sequence is still below its old value, after 500 it has passed it, and 1,001 need paging.
    for last in [105, 600, 1_101] {
        let change = format!("{RESTART}; {}", insert(101, last));
        stops_until_repaired(Site::outbox(Server::Postgres), &change, last, "outbox_id_seq");
    }
}

#[test]
fn sequence_set_back() {
    let change =
        format!("DELETE FROM postbox.outbox; SELECT setval('postbox.outbox_id_seq', 1); {}", insert(101, 1_101));
    stops_until_repaired(Site::outbox(Server::Postgres), &change, 1_101, "outbox_id_seq");
}

#[test]
fn sequence_restarted_behind_a_backlog_keeps_order() {
    // A repair fences the running relay, which then waits for its lease to expire.
    let outbox = Site::outbox(Server::Postgres).with_short_lease();
    outbox.write_config("[stream.main]\nshards = 2\n");
    let relay = relay_after_100(&outbox);
    assert_delivered(&relay, 1, 100);
    relay.stop();

    outbox.sql(&insert(101, 110));
    outbox.sql("DELETE FROM postbox.outbox WHERE id <= 100; ALTER TABLE postbox.outbox ALTER id RESTART");
    outbox.sql(&insert(111, 120));
    refused(&outbox.folder, &["outbox_id_seq", "postbox repair"]);

    outbox.sql("SELECT setval('postbox.outbox_id_seq', 110)"); // not enough: the new events would overtake the backlog
    let relay = outbox.folder.relay(&[]);
    relay.stderr.wait_for("ids that were used before");

    outbox.folder.run(&["repair", "--yes"]).failed_with(0, &["renumbered 10 events"]);
    assert_delivered(&relay, 101, 120);
}

#[test]
fn sequence_cache() {
    // With a cache, each session draws from its own range, so ids no longer follow the order of the writes.
    let change = format!("ALTER SEQUENCE postbox.outbox_id_seq CACHE 50; {}", insert(101, 110));
    stops_until_repaired(Site::outbox(Server::Postgres), &change, 110, "CACHE 50");
}

#[test]
fn gaps_and_high_ids_are_harmless() {
    let outbox = Site::outbox(Server::Postgres);
    let relay = relay_after_100(&outbox);

    let jump = "SELECT setval('postbox.outbox_id_seq', 1e15::bigint)";
    outbox.sql(&format!("{}; {jump}; {}; {}", insert(101, 900), insert(901, 1_500), insert_with("id", "9e18", 1_501)));
    assert_delivered(&relay, 1, 1_501);
}

#[test]
fn explicit_low_id_in_a_large_window() {
    let change = format!("DELETE FROM postbox.outbox; {}; {}", insert_with("id", "7", 101), insert(102, 1_200));
    stops_until_repaired(Site::outbox(Server::Postgres), &change, 1_200, "set the column id");
}

#[test]
fn explicit_id_never_overwrites_a_held_event() {
    // A repair fences the running relay, which then waits for its lease to expire.
    let outbox = Site::outbox(Server::Postgres).with_short_lease();
    // Commit order would give the second event a new id.
    outbox.sql("SELECT postbox.set_commit_order(false)");
    // No route matches, so each event becomes dead and gets a row in `held`.
    outbox.write_config("[stream.main]\ndead = \"skip\"\nroutes = [{ event_type = \"none\", topic = \"t\" }]\n");
    let relay = outbox.folder.leading_relay();
    outbox.sql(&insert_with("bin", "0", 1));
    outbox.wait_for_status("dead", 1);

    // The second event reuses the first one's id, in another partition.
    outbox.sql(&insert_with("id, bin", "1, 1", 2));
    relay.stderr.wait_for("postbox repair");
    outbox.folder.ok(&["repair", "--yes"]);
    outbox.wait_for_status("dead", 2);

    relay.stop();
    outbox.write_config("");
    outbox.folder.ok(&["events", "retry", "--yes"]);
    assert_delivered(&outbox.folder.leading_relay(), 1, 2);
}

#[test]
fn detached_partition() {
    // The trigger for commit order must run while the partition is attached. It would otherwise fail the commit.
    let change = format!(
        "{}; SET CONSTRAINTS ALL IMMEDIATE; ALTER TABLE postbox.outbox DETACH PARTITION postbox.outbox_3",
        insert_with("bin", "3", 101)
    );
    stops_until_repaired(Site::outbox(Server::Postgres), &change, 101, "outbox_3");
}

#[test]
fn added_partitions() {
    let outbox = Site::outbox(Server::Postgres);
    outbox.sql("CREATE TABLE postbox.rest PARTITION OF postbox.outbox DEFAULT");
    relay_after_100(&outbox).stop();

    // The relay derives the generation, the current ring of six partitions, from the number of partitions. One extra
    // partition was harmless, but five look like a further generation.
    for bin in 6..10 {
        outbox.sql(&format!("CREATE TABLE postbox.mine_{bin} PARTITION OF postbox.outbox FOR VALUES IN ({bin})"));
    }
    refused(&outbox.folder, &["detach partitions that postbox did not create"]);
}

/// Without the trigger `guard`, the rows are committed, and the repair has to find them.
#[test]
fn changed_defaults_without_the_guard() {
    // The relay would read neither row: the cursor is past transaction 5, and no cursor reads bin -1, `outbox_kept`.
    for default in ["txid SET DEFAULT '5'", "bin SET DEFAULT -1"] {
        let outbox = Site::migrated(Server::Postgres);
        let change = format!("ALTER TABLE postbox.outbox DISABLE TRIGGER guard, ALTER {default}; {}", insert(101, 110));
        stops_until_repaired(outbox, &change, 110, "default of outbox.txid or outbox.bin");
    }
}

#[test]
fn unreadable_rows_are_rejected_when_written() {
    let outbox = Site::outbox(Server::Postgres);
    let rejects = |column, value| {
        let written = outbox.try_sql(&insert_with(column, value, 1));
        assert!(written.unwrap_err().contains("would never be published"), "{column} = {value}");
    };

    // The txids are in the past and in the future, no cursor reads bin -1, and ids start at 1.
    for (column, value) in
        [("txid", "'5'"), ("txid", "'900000000'"), ("bin", "-1"), ("id", "0"), ("txid, bin", "'5', -1")]
    {
        rejects(column, value);
    }

    relay_after_100(&outbox).stop();
    // Imitates a restore on another server. The rebase then resumes the outbox with a new generation of partitions.
    outbox.sql("UPDATE postbox.cursor SET system_id = 1");
    outbox.folder.ok(&["rebase", "--yes"]);
    rejects("bin", "0"); // a partition of the previous generation
}

#[test]
fn check_reports_what_repair_restores() {
    let outbox = Site::outbox(Server::Postgres);
    relay_after_100(&outbox).stop();

    for (change, cause) in [
        ("ALTER TABLE postbox.outbox_2 SET UNLOGGED", "UNLOGGED"),
        ("ALTER TABLE postbox.outbox DISABLE TRIGGER guard", "trigger guard"),
        ("ALTER SEQUENCE postbox.outbox_id_seq INCREMENT -1", "INCREMENT -1"),
        ("ALTER TABLE postbox.outbox ALTER id DROP IDENTITY", "outbox_id_seq"),
        ("CREATE OR REPLACE FUNCTION postbox.bin() RETURNS smallint RETURN -1", "bin()"),
        (
            "CREATE OR REPLACE FUNCTION postbox.slot(aggregate_type text, aggregate_id text) RETURNS integer RETURN 0",
            "slot()",
        ),
    ] {
        outbox.sql(change);
        outbox.check_reports(&[cause, "postbox repair"]);
        // This runs what the hints of `postbox check` say, until the check passes.
        crate::support::hints::follow_hints(&outbox.folder, |sql| drop(outbox.sql(sql)));

        let event_id = outbox.publish("after");
        assert!(outbox.folder.ok(&["relay", "--once"]).stdout.contains(&event_id), "{change}");
    }

    outbox.sql("DROP FUNCTION postbox.pending CASCADE; ALTER TABLE postbox.outbox ALTER payload TYPE jsonb");
    refused(&outbox.folder, &["payload json"]);
}
