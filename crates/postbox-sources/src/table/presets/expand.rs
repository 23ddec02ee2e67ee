//! Turns the text of a preset into SQL for one table, whose columns may be written in any naming style.

use crate::db::sql::{Dialect, join};
use crate::table::catalog::Description;
use std::collections::BTreeMap;

pub(super) struct Names<'a> {
    pub(super) table: &'a Description,
    pub(super) dialect: Dialect,
    pub(super) defined: BTreeMap<&'a str, &'a str>,
}

impl Names<'_> {
    /// Replaces each `@name` and `@?name`. The error is the name of a missing column.
    pub(super) fn expand(&self, text: &str) -> Result<String, String> {
        let one_line = join(text.split_whitespace(), " ");
        let mut parts = one_line.split('@');
        let mut sql = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (is_optional, part) = part.strip_prefix('?').map_or((false, part), |rest| (true, rest));
            let (name, rest) =
                part.split_at(part.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(part.len()));
            sql += &match (self.defined.get(name), self.table.similar_column(name)) {
                (Some(definition), _) => format!("({})", self.expand(definition)?),
                _ if name == "TABLE" => self.dialect.literal(&self.table.name),
                (None, Some(column)) => self.dialect.identifier(&column.name),
                (None, None) if is_optional => "NULL".into(),
                (None, None) => return Err(name.into()),
            };
            sql += rest;
        }
        Ok(sql)
    }
}
