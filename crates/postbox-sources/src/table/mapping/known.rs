//! What the side tables tell a mapping. A stream keeps the rules by which its table was first mapped, so that an upgrade
//! changes neither its messages nor its ids.
//!
//! A stream stores this as words in `mapped_fields`: the fields that have a column, which `recognized` checks,
//! [`RULES`], and its choices.

use crate::table::catalog::Description;
use crate::table::definition::{Table, TableKind};
use std::sync::Arc;

/// The word of a stream that follows the current rules. Any other follows those of postbox 0.2.
pub(crate) const RULES: &str = "rules=2";

/// What the side tables have stored before the table is mapped.
#[derive(Clone, Default)]
pub(crate) struct Known {
    /// The namespace of derived ids.
    pub(crate) namespace: String,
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

    /// All streams of a table share one mapping, so a new stream inherits the rules of an older one.
    pub(crate) fn has_current_rules(&self) -> bool {
        self.streams.iter().all(|words| words.split(' ').any(|word| word == RULES))
    }

    /// The rest of a stored word that starts with `prefix`.
    pub(super) fn find(&self, prefix: &str) -> Option<&str> {
        self.streams.iter().flat_map(|words| words.split(' ')).find_map(|word| word.strip_prefix(prefix))
    }
}

/// A column's name as part of a stored word.
pub(super) fn short_hash(names: &str) -> String {
    format!("{:08x}", postbox_engine::key_of("columns", names) as u32)
}
