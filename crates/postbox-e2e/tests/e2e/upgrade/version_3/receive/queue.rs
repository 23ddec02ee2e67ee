//! The receive queue on PostgreSQL and on MySQL, which a relay with `sink = "queue"` fills from an outbox on SQLite.
//!
//! Release 0.3.0 stored the queue, and today's binary must apply each of its events once. A lane is one aggregate's events
//! in the queue. An early event waits for a lower sequence number.

use super::VERSION;
use crate::support::harness::{Folder, until};
use crate::upgrade::database::{Database, Taken, status};
use crate::upgrade::fixture::assert_includes;
use serde_json::json;

/// A restored queue. An event's type and its payload both name its state:
///
/// | Consumer | Aggregate | Events, in order |
/// |---|---|---|
/// | `billing` | `a` | `applied`, which only the inbox remembers |
/// | | `c` | `completed`, whose handler has committed, but which is still in the queue |
/// | | `d` | `dead`, `behind dead` |
/// | | `e` | `abandoned`, which is leased to a worker that has crashed |
/// | | `f` | `deferred` |
/// | | `l` | `leased`, to a worker that outlives the upgrade; `behind leased` |
/// | | `p` | `pending` |
/// | | `r` | `retry`, which has failed once; `behind retry` |
/// | | `x` | `discarded` |
/// | `ledger`, paused | `s` | `first`, which is applied; `third` and `fourth`, which are early |
struct Queue {
    database: Database,
    folder: Folder,
    /// The statements that published these events.
    events: String,
}

impl Queue {
    fn open(database: Database) -> Queue {
        let folder = Folder::with_config(&VERSION.read("queue.toml"))
            .env("POSTBOX__SOURCES__CONSUMERS__URL", &database.url)
            .env("POSTBOX__SOURCES__CONSUMERS__SCHEMA", database.schema());
        create_outbox(&folder);

        folder.ok(&["migrate"]);
        folder.ok(&["check"]);

        Queue { database, folder, events: VERSION.read("queue-events.sql") }
    }

    /// Each call has a new outbox, because an outbox refuses sequence numbers that are out of order.
    fn deliver(&self, statements: &str) {
        let outbox = create_outbox(&self.folder);
        outbox.execute_batch(statements).unwrap();

        let count = || self.database.sum("received + duplicates");
        let published: u32 = outbox.query_row("SELECT count(*) FROM postbox_outbox", [], |row| row.get(0)).unwrap();
        let expected = count() + published as usize;

        let relay = self.folder.leading_relay();
        until("the events have reached the queue", || count() >= expected);
        relay.stop();
    }

    /// Applies all due events as a worker would, and asserts that they are exactly `expected`, listed by aggregate. Those
    /// from the fixture must still have the content that `queue-events.sql` published.
    fn applies(&self, consumer: &str, expected: &[&str]) -> Vec<Taken> {
        let applied = self.database.applies(consumer, expected);

        for event in applied.iter().filter(|event| event.name != "new") {
            let published = self.events.lines().find(|line| line.contains(&event.event_id)).unwrap();
            assert!(published.contains(&format!("'{}', '{}'", event.aggregate_id, event.name)), "{published}");
            assert_eq!(event.payload, format!("\"{}\"", event.name));
            assert_eq!(event.headers["tenant"], "é");
        }
        applied
    }

    fn shows_its_state(&self) {
        // `pending` also counts `abandoned`, `leased` and `behind leased`, and `retry` also counts `deferred`. The waiting
        // events are `behind dead` and `behind retry`.
        let billing = json!({ "received": 12, "pending": 4, "retry": 2, "waiting": 2, "dead": 1 });
        let ledger = json!({ "received": 3, "pending": 0, "early": 2, "paused": { "why": "the upgrade" } });
        assert_includes(&status(&self.folder, "billing"), &billing, "billing");
        assert_includes(&status(&self.folder, "ledger"), &ledger, "ledger");

        let dead = self.folder.json(&["events", "list", "--consumer", "billing", "--state", "dead", "--json"]);
        assert_eq!(dead[0]["error"], "no such customer");
        // This is the operator's reason for discarding the event of `x`.
        assert!(self.folder.ok(&["events", "log", "--json"]).stdout.contains("a test order"));
    }

    fn drops_duplicates(&self) {
        self.deliver(&self.events);

        assert_includes(&status(&self.folder, "billing"), &json!({ "received": 12, "duplicates": 12 }), "billing");
        assert_includes(&status(&self.folder, "ledger"), &json!({ "received": 3, "duplicates": 3 }), "ledger");
    }

    /// New events must join the stored lanes, and so wait behind the old events of their aggregates.
    /// `lease` is the id of the lease that the surviving worker holds on `leased`.
    fn keeps_arrival_order(&self, lease: &str) {
        self.deliver(
            "INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type)
             VALUES ('order', 'd', 'new'), ('order', 'l', 'new'), ('order', 'p', 'new'), ('order', 'r', 'new')",
        );
        self.applies("billing", &["pending", "new"]);

        self.database.complete(lease);
        self.applies("billing", &["behind leased", "new"]);

        // A worker's request for events also removes expired leases. It gets nothing, because `abandoned` then backs off.
        until("the abandoned lease has expired", || {
            self.database.sql("UPDATE postbox.queue_lease SET expires_at = '2000-01-01'");
            self.applies("billing", &[]);
            self.database.sql("SELECT 1 FROM postbox.queue_lease").is_empty()
        });

        self.database.end_backoffs_on("2000-01-01");
        let retried = self.applies("billing", &["abandoned", "deferred", "retry", "behind retry", "new"]);
        // A crash and a failure each use an attempt, but a deferral does not.
        assert_eq!(Vec::from_iter(retried.iter().map(|event| event.attempts)), [1, 0, 1, 0, 0]);

        self.folder.ok(&["events", "retry", "--consumer", "billing", "--state", "dead,discarded", "--yes"]);
        self.applies("billing", &["dead", "behind dead", "new", "discarded"]);
    }

    fn keeps_sequence_order(&self) {
        self.deliver(
            "INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type, aggregate_seq)
             VALUES ('account', 's', 'new', 2)",
        );
        // The new event fills the gap before `third`, but the consumer is still paused.
        self.applies("ledger", &[]);

        self.folder.ok(&["resume", "ledger"]);
        self.applies("ledger", &["new", "third", "fourth"]);
    }
}

/// Replaces the folder's outbox. It uses another configuration, so that the queue is not migrated too.
fn create_outbox(folder: &Folder) -> rusqlite::Connection {
    let file = folder.file("outbox.db");
    assert_eq!(folder.shell("rm -f outbox.db*").code, Some(0));

    Folder::new().env("DATABASE_URL", &format!("sqlite:{}", file.display())).ok(&["migrate"]);
    rusqlite::Connection::open(file).unwrap()
}

fn applies_each_event_once(fixture: &str) {
    let lease = VERSION.read(&format!("{fixture}.lease"));

    let queue = Queue::open(Database::restore_queue(VERSION, fixture));
    queue.shows_its_state();
    queue.drops_duplicates();
    queue.keeps_arrival_order(lease.trim());
    queue.keeps_sequence_order();

    assert_eq!(queue.database.sql("SELECT count(*) FROM postbox.queue"), [["0"]]);
}

#[test]
fn postgres_applies_each_event_once() {
    applies_each_event_once("postgres-queue");
}

#[test]
fn mysql_applies_each_event_once() {
    applies_each_event_once("mysql-queue");
}

#[test]
fn postgres_workers_keep_their_privileges_and_their_commit_policy() {
    let database = Database::restore_queue(VERSION, "postgres-queue");
    let role = postbox_testkit::unique_name("worker");
    // The role gets what exists before the migration.
    database.sql(&format!(
        "CREATE ROLE {role};
         GRANT USAGE ON SCHEMA postbox TO {role};
         GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA postbox TO {role};
         GRANT EXECUTE ON ALL ROUTINES IN SCHEMA postbox TO {role}"
    ));
    // The worker must not depend on PostgreSQL's default, by which everyone may call the migration's new functions.
    database.sql("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON ROUTINES FROM PUBLIC");

    let database = Queue::open(database).database;
    let as_worker = |sql: &str| database.sql(&format!("SET ROLE {role}; {sql}"));
    let lease = &as_worker("SELECT lease FROM postbox.take('billing', 1)")[0][0];
    as_worker(&format!("SELECT postbox.fail('{lease}', 'an error')"));
    // These calls only have to be permitted. The lease's id serves as an arbitrary UUID for a worker named `new`.
    as_worker(&format!("SELECT postbox.queue_serve('billing', '{lease}', 'new', 1, '{{}}', 1, 1, false, false)"));
    as_worker(&format!(r#"SELECT postbox.declare_worker('billing', '{{"worker": "{lease}"}}')"#));

    assert_eq!(database.sql("SELECT sum(failures) > 0 FROM postbox.queue_counter"), [["t"]]);
    // Existing consumers may have handlers that commit by themselves, so the migration must keep allowing that.
    assert_eq!(database.sql("SELECT bool_or(refuses_commit) FROM postbox.queue_consumer"), [["f"]]);
}
