//! Which namespace applies to which rows of which table, and in which database each table was last read. A restore and
//! a rebase each add an entry. This module has no I/O; `state::id_history` stores the entries.
//!
//! The *identity* is the value in `table_identity`. Releases up to 0.4.0 use it as the only namespace.

use super::{Ids, Namespace};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What tells a database from its copies. This is a stored format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Origin {
    /// PostgreSQL's system identifier, or MySQL's server id. `None` if the role may not read it.
    pub(crate) server: Option<String>,
    /// PostgreSQL's timeline, which each promotion and point-in-time recovery increases.
    pub(crate) timeline: Option<String>,
    /// The database's `oid`, or on MySQL the name of the database with the side tables.
    pub(crate) database: String,
    /// Changes when the side tables are loaded from a dump: a transaction id, or on MySQL a creation time.
    pub(crate) load: String,
    /// When this was read, in microseconds since the Unix epoch.
    pub(crate) seen_at: i64,
}

impl Origin {
    pub(crate) fn is_copy_of(&self, earlier: &Origin) -> bool {
        self.is_reload_of(earlier) || self.database != earlier.database || differ(&self.timeline, &earlier.timeline)
    }

    /// On PostgreSQL, whether the rows were loaded by SQL, as opposed to a copy of the files.
    pub(crate) fn is_reload_of(&self, earlier: &Origin) -> bool {
        self.load != earlier.load || differ(&self.server, &earlier.server)
    }
}

/// An unknown value matches any other.
fn differ(one: &Option<String>, other: &Option<String>) -> bool {
    one.is_some() && other.is_some() && one != other
}

/// Gives some tables a new namespace. An entry without tables only records the origin. This is a stored format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Entry {
    /// The identity before this entry.
    pub(crate) identity: String,
    pub(crate) origin: Origin,
    pub(crate) namespace: String,
    /// By qualified name, the highest id that keeps its UUID. `None` changes all of the table's UUIDs.
    pub(crate) tables: BTreeMap<String, Option<i64>>,
    /// Whether `namespace` also became the identity.
    pub(crate) replaces_identity: bool,
}

#[derive(Default)]
pub(crate) struct IdHistory {
    pub(crate) identity: String,
    /// The number of the newest stored entry, or 0.
    pub(crate) last_number: i64,
    /// The entries that still apply, oldest first.
    entries: Vec<Entry>,
}

impl IdHistory {
    /// An identity that was replaced without an entry, as by an older release's rebase, voids the entries before it.
    pub(crate) fn new(identity: String, stored: Vec<Entry>, last_number: i64) -> IdHistory {
        let mut entries: Vec<Entry> = Vec::new();
        for entry in stored.into_iter().rev() {
            let identity_after = if entry.replaces_identity { &entry.namespace } else { &entry.identity };
            if identity_after != entries.last().map_or(&identity, |next| &next.identity) {
                break;
            }
            entries.push(entry);
        }

        entries.reverse();
        IdHistory { identity, last_number, entries }
    }

    pub(in crate::table) fn of(&self, table: &str) -> Ids {
        let mut ids = Ids::new(self.entries.first().map_or(&self.identity, |entry| &entry.identity), table);
        for entry in &self.entries {
            match entry.tables.get(table) {
                Some(Some(above)) => ids.later.push((*above, Namespace::new(&entry.namespace, table))),
                Some(None) => ids = Ids::new(&entry.namespace, table),
                None => {}
            }
        }
        ids
    }

    /// The database to which the table's newest namespace belongs. `None` if no origin was recorded yet.
    pub(crate) fn origin_of(&self, table: &str) -> Option<&Origin> {
        let newest = self.entries.iter().rfind(|entry| entry.tables.contains_key(table));
        newest.or(self.entries.first()).map(|entry| &entry.origin)
    }

    pub(crate) fn origins(&self) -> impl Iterator<Item = &Origin> {
        self.entries.iter().map(|entry| &entry.origin)
    }
}

#[cfg(test)]
mod tests {
    use super::{IdHistory, Ids};

    /// A restore of `orders`, and then a rebase of `bills`.
    const STORED: &str = r#"[
        {"identity":"a","origin":{"server":"7","timeline":"00000001","database":"5","load":"740","seen_at":1}},
        {"identity":"a","origin":{"database":"5","load":"800"},"namespace":"b","tables":{"orders":10}},
        {"identity":"a","namespace":"c","tables":{"bills":null},"replaces_identity":true}
    ]"#;

    fn history(identity: &str) -> IdHistory {
        IdHistory::new(identity.into(), serde_json::from_str(STORED).unwrap(), 3)
    }

    #[test]
    fn an_entry_changes_only_the_later_rows_of_its_tables() {
        let history = history("c");

        for (table, id, namespace) in
            [("orders", "10", "a"), ("orders", "11", "b"), ("bills", "1", "c"), ("mail", "11", "a")]
        {
            assert_eq!(history.of(table).uuid(id), Ids::new(namespace, table).uuid(id), "{table} {id}");
        }
        assert!(history.origin_of("orders").unwrap().is_copy_of(history.origin_of("mail").unwrap()));
    }

    #[test]
    fn the_id_of_a_lost_row_does_not_find_its_successor() {
        assert_eq!(history("c").of("orders").integer(Ids::new("a", "orders").uuid("11")), None);
    }

    #[test]
    fn the_rebase_of_an_older_release_changes_all_ids() {
        assert_eq!(history("d").of("orders").uuid("11"), Ids::new("d", "orders").uuid("11"));
    }
}
