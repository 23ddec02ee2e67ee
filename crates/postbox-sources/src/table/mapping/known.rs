//! What the side tables, in which postbox keeps the relay's state, tell a mapping. A stream keeps the rules by which
//! its table was first mapped, so that an upgrade changes neither its messages nor its ids.
//!
//! A stream stores this in the column `mapped_fields` of its lease row, as words separated by spaces, for example
//! `event_type payload rules=2`. The words are the fields that were recognized by a column's name, `RULES`, the
//! inferred values of a status column, and the choices among rival columns. `recognized` writes and checks them.

use crate::table::catalog::Description;
use crate::table::definition::{Table, TableKind};
use crate::table::ids::IdHistory;
use std::sync::Arc;

/// The word of a stream that follows the current rules. Any other follows those of postbox 0.2.
pub(crate) const RULES: &str = "rules=2";

/// What the side tables have stored before the table is mapped.
#[derive(Clone, Default)]
pub(crate) struct Known {
    /// The namespaces of derived event ids.
    pub(crate) ids: Arc<IdHistory>,
    /// `source_table` and `mapped_fields` of each stream. A WAL source has only its own streams here.
    pub(crate) streams: Arc<[(String, String)]>,
}

/// The words of the streams that read one table.
#[derive(Clone, Default)]
pub(crate) struct History {
    streams: Vec<String>,
}

impl Known {
    /// Picks out the streams that read this table.
    pub(super) fn history(&self, table: &Table, description: &Description) -> History {
        let is_wal = table.kind == TableKind::Wal || table.wal.is_some();
        // A polled stream's `source_table` has the form `public.outbox (key id)`. A WAL source's streams are already
        // picked out.
        let prefix = format!("{} (", description.label());
        let own = self.streams.iter().filter(|(source, _)| is_wal || source.starts_with(&prefix));
        History { streams: own.map(|(_, words)| words.clone()).collect() }
    }
}

impl History {
    /// Whether any stream has read the table before.
    pub(crate) fn has_run(&self) -> bool {
        !self.streams.is_empty()
    }

    /// Whether every stream has stored `RULES`, which also holds if there is no stream yet. All streams of a table
    /// share one mapping, so a new stream inherits the rules of an older one.
    pub(crate) fn has_current_rules(&self) -> bool {
        self.streams.iter().all(|words| words.split(' ').any(|word| word == RULES))
    }

    /// The rest of a stored word that starts with `prefix`.
    pub(super) fn find(&self, prefix: &str) -> Option<&str> {
        self.streams.iter().flat_map(|words| words.split(' ')).find_map(|word| word.strip_prefix(prefix))
    }
}

/// Eight hexadecimal digits that stand for one or more column names in a stored word, which cannot contain spaces.
pub(super) fn short_hash(names: &str) -> String {
    format!("{:08x}", postbox_engine::key_of("columns", names) as u32)
}
