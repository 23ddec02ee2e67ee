//! A migrated outbox on PostgreSQL or SQLite, for tests that run the same steps on both.

use crate::support::harness::{Folder, Lines, until};
use crate::support::lease;
use crate::support::postgres::{execute, migrated};
use serde_json::Value;
use std::collections::HashSet;

/// Its relays get a long lease, because a short one can expire on a busy machine, which sends events twice.
pub(crate) struct Outbox {
    pub(crate) folder: Folder,
    /// The name of the PostgreSQL database, or `None` on SQLite.
    pub(crate) database: Option<String>,
}

impl Outbox {
    pub(crate) fn postgres() -> Outbox {
        let (folder, database) = migrated();
        Outbox { folder: folder.env(lease::VARIABLE, lease::LONG), database: Some(database) }
    }

    pub(crate) fn sqlite() -> Outbox {
        let folder = Folder::new().env("DATABASE_URL", "sqlite:postbox.db").env(lease::VARIABLE, lease::LONG);
        folder.ok(&["migrate"]);
        Outbox { folder, database: None }
    }

    /// For tests that wait for the lease to expire, or for a renewal, at which a relay notices admin operations.
    pub(crate) fn with_short_lease(self) -> Outbox {
        Outbox { folder: self.folder.env(lease::VARIABLE, lease::SHORT), ..self }
    }

    pub(crate) fn configure(&self, text: &str) {
        std::fs::write(self.folder.file("postbox.toml"), text).unwrap();
    }

    /// Runs statements that name tables as `postbox.outbox`. On SQLite, which has no schemas, that becomes `postbox_outbox`.
    pub(crate) fn sql(&self, sql: &str) {
        match &self.database {
            Some(database) => {
                execute(database, sql);
            }
            None => self.file().execute_batch(&sql.replace("postbox.", "postbox_")).unwrap(),
        }
    }

    /// Runs a query like [`Outbox::sql`], and returns its first value as an integer.
    pub(crate) fn number(&self, sql: &str) -> i64 {
        match &self.database {
            Some(database) => execute(database, sql)[0][0].as_ref().unwrap().parse().unwrap(),
            None => self.file().query_row(&sql.replace("postbox.", "postbox_"), [], |row| row.get(0)).unwrap(),
        }
    }

    fn file(&self) -> rusqlite::Connection {
        rusqlite::Connection::open(self.folder.file("postbox.db")).unwrap()
    }

    /// Publishes an event of the aggregate order/1 with the payload `0`, and returns its id.
    pub(crate) fn publish(&self, event_type: &str) -> String {
        self.folder.ok(&["publish", "order", "1", event_type, "0"]).stdout.trim().to_owned()
    }

    /// Waits until a count of `postbox status` has a value.
    pub(crate) fn wait_for(&self, count: &str, value: u64) {
        until(&format!("{count} is {value}"), || self.folder.json(&["status", "--json"])[0][count] == value);
    }

    /// Asserts that `postbox check` finds a problem, which is exit code 3, and prints all of these words.
    pub(crate) fn check_reports(&self, words: &[&str]) {
        let check = self.folder.run(&["check"]);
        let has_all_words = words.iter().all(|word| check.stdout.contains(word));
        assert!(check.code == Some(3) && has_all_words, "{words:?}: {check:?}");
    }
}

/// Waits for `count` different events on a relay's stdout, and returns their payloads in the order of first delivery.
pub(crate) fn payloads(stdout: &Lines, count: usize) -> Vec<Value> {
    let first_deliveries = |lines: &[String]| {
        let mut seen = HashSet::new();
        Vec::from_iter(lines.iter().filter(|line| seen.insert(*line)).cloned())
    };

    let lines = stdout.wait_until(|lines| lines.len() >= count && first_deliveries(lines).len() >= count);
    first_deliveries(&lines).iter().map(|line| line.parse::<Value>().unwrap()["payload"].take()).collect()
}

/// Defines the tests `NAME::postgres` and `NAME::sqlite` for functions that take an [`Outbox`].
/// `NAME.with_short_lease()` calls that method on the outbox first.
macro_rules! on_both_databases {
    ($($name:ident $(.$adjust:ident())?)*) => { $(
        mod $name {
            #[cfg(feature = "postgres-tests")]
            #[test]
            fn postgres() { super::$name(&crate::support::outbox::Outbox::postgres()$(.$adjust())?) }
            #[test]
            fn sqlite() { super::$name(&crate::support::outbox::Outbox::sqlite()$(.$adjust())?) }
        }
    )* };
}
pub(crate) use on_both_databases;
