//! An object that postbox's SQL defines, and the list of those that a database has.

use std::collections::{BTreeSet, HashSet};
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Table,
    View,
    Sequence,
    Domain,
    Function,
    Procedure,
    Index,
    Trigger,
    /// A job of MySQL's scheduler.
    Event,
    /// The rows with which a table starts.
    Rows,
    // A `CREATE TABLE` includes the other kinds.
    Column,
    Default,
    PrimaryKey,
    /// An index on MySQL.
    Key,
    /// A partition's link to its parent.
    Attachment,
}

#[derive(Clone, Debug)]
pub struct Object {
    pub kind: Kind,
    /// Empty for a kind of which a table has only one. On SQLite, a name comes without the table prefix.
    pub name: &'static str,
    /// The table that it belongs to, or a partition's parent. Otherwise empty.
    pub table: &'static str,
    /// The number of a routine's parameters whose type is one of postbox's own. Overloads all differ in this number.
    pub(super) own_parameters: usize,
    /// A routine's parameters, without their defaults.
    pub(super) parameters: Vec<&'static str>,
    /// Whether its migration allows for an earlier version of it.
    pub(super) is_replacement: bool,
    /// What creates and completes it.
    pub statements: Vec<Statement>,
}

#[derive(Clone, Debug)]
pub struct Statement {
    /// Its place among the statements that were read together, from 0.
    pub position: usize,
    /// The SQL, with the placeholder `{schema}`.
    pub template: String,
}

impl Object {
    pub(crate) fn is_routine(&self) -> bool {
        matches!(self.kind, Kind::Function | Kind::Procedure)
    }

    pub(super) fn kind_and_name(&self) -> (Kind, &'static str) {
        (self.kind, self.name)
    }

    /// A routine's name and parameters, as `GRANT` takes them, with the placeholder `{schema}`.
    pub(crate) fn signature(&self) -> String {
        format!("{{schema}}.{}({})", self.name, self.parameters.join(", "))
    }

    /// The name of a routine's first parameter, or nothing.
    pub(crate) fn first_parameter(&self) -> &'static str {
        let mut words = self.parameters.first().copied().unwrap_or_default().split_whitespace();
        words.find(|word| !["OUT", "INOUT"].contains(word)).unwrap_or_default()
    }

    /// Whether its table's `CREATE TABLE` includes it.
    pub(crate) fn is_inline(&self) -> bool {
        matches!(self.kind, Kind::Column | Kind::Default | Kind::PrimaryKey | Kind::Key | Kind::Attachment)
    }

    /// Whether postbox works without it, so that an operator may have removed it on purpose.
    pub(crate) fn is_optional(&self) -> bool {
        match self.kind {
            Kind::Index | Kind::Trigger | Kind::Event | Kind::Rows => true,
            // The statements on these tables name their indexes.
            Kind::Key => !["queue", "queue_lane", "table_held"].contains(&self.table),
            // Writers may supply these values themselves. The relay verifies the defaults on which it relies.
            Kind::Default => self.table == "outbox",
            _ => false,
        }
    }

    /// Whether `migrate` refuses a schema that lacks it.
    pub fn is_required(&self) -> bool {
        !self.is_optional() && !self.is_inline()
    }

    /// Its entry in a [`Catalog`].
    pub(crate) fn key(&self) -> String {
        let Object { name, table, own_parameters, .. } = self;
        match self.kind {
            Kind::Table | Kind::View | Kind::Sequence | Kind::Index => format!("relation {name}"),
            Kind::Function | Kind::Procedure => format!("routine {name}/{own_parameters}"),
            Kind::Domain => format!("domain {name}"),
            Kind::Event => format!("event {name}"),
            Kind::Trigger => format!("trigger {table}.{name}"),
            Kind::Column => format!("column {table}.{name}"),
            Kind::Default => format!("default {table}.{name}"),
            Kind::Key => format!("key {table}.{name}"),
            Kind::PrimaryKey => format!("key {table}.PRIMARY"),
            Kind::Attachment => format!("partition {table}"),
            Kind::Rows => format!("rows {table}"),
        }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Object { name, table, .. } = self;
        match self.kind {
            Kind::Table => write!(f, "table {name}"),
            Kind::View => write!(f, "view {name}"),
            Kind::Sequence => write!(f, "sequence {name}"),
            Kind::Domain => write!(f, "domain {name}"),
            Kind::Function => write!(f, "function {name}"),
            Kind::Procedure => write!(f, "procedure {name}"),
            Kind::Index | Kind::Key => write!(f, "index {name}"),
            Kind::Trigger => write!(f, "trigger {name}"),
            Kind::Event => write!(f, "event {name}"),
            Kind::Rows => write!(f, "the rows of {table}"),
            Kind::Column => write!(f, "column {table}.{name}"),
            Kind::Default => write!(f, "the default of {table}.{name}"),
            Kind::PrimaryKey => write!(f, "the primary key of {table}"),
            Kind::Attachment => write!(f, "the attachment of partition {table}"),
        }
    }
}

/// What one schema of a database has, in the form of [`Object::key`]. It says nothing about rows.
pub struct Catalog(pub HashSet<String>);

impl Catalog {
    pub fn has(&self, object: &Object) -> bool {
        self.0.contains(&object.key())
    }

    pub fn has_relation(&self, name: &str) -> bool {
        self.0.contains(&format!("relation {name}"))
    }

    pub(crate) fn has_routine(&self, name: &str) -> bool {
        self.0.contains(&format!("routine {name}/0"))
    }

    pub fn has_partition(&self, name: &str) -> bool {
        self.0.contains(&format!("partition {name}"))
    }

    /// Those of `expected` that it does not list. A missing table or column stands for all that it includes.
    pub fn missing(&self, expected: &[Object]) -> Vec<Object> {
        let is_implied = |object: &Object| match object.kind {
            Kind::Default => !self.has(&Object { kind: Kind::Column, ..object.clone() }),
            _ => object.is_inline() && !self.has_relation(object.table),
        };

        expected.iter().filter(|object| !self.has(object) && !is_implied(object)).cloned().collect()
    }

    /// A table that has exactly these columns.
    pub(crate) fn table_with(&self, columns: &BTreeSet<&str>) -> Option<&str> {
        let all = || self.0.iter().filter_map(|key| key.strip_prefix("column ")?.rsplit_once('.'));
        let columns_of = |name: &str| all().filter(|(table, _)| *table == name).map(|(_, column)| column).collect();

        let candidates = all().filter(|(_, column)| Some(column) == columns.first());
        candidates.map(|(table, _)| table).find(|table| *columns == columns_of(table))
    }
}
