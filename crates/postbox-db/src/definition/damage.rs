//! The missing objects of one part: what `check` says about them, and what `repair` runs.

use super::lexer::SCHEMA;
use super::object::{Kind, Object};
use super::side_tables::ID_HISTORY;
use crate::admin::Finding;
use crate::ledger;
use postbox_engine::Level;

/// Lists the consumers as former subscribers, with the default policy. A stream without a sink then waits for them, and
/// does not print their events.
const RESTORE_CONSUMERS: &str = "INSERT INTO {schema}.queue_consumer
      (consumer, attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks, recognition, is_subscribed)
    SELECT consumer, 300, 1000, 300000, 5000, TRUE, 'whole', FALSE
    FROM {schema}.queue_receiver";

pub struct Damage {
    /// The schema's name, quoted.
    pub(crate) schema: String,
    pub missing: Vec<Object>,
}

impl Damage {
    pub fn lacks_table(&self, name: &str) -> bool {
        self.missing.iter().any(|object| object.kind == Kind::Table && object.name == name)
    }

    /// It is only a warning if all missing objects are optional.
    pub fn finding(&self) -> Option<Finding> {
        if self.missing.is_empty() {
            return None;
        }

        let level = if self.missing.iter().all(Object::is_optional) { Level::Warning } else { Level::Failed };
        let names = Vec::from_iter(self.missing.iter().map(ToString::to_string));
        let problem = self.missing_column().unwrap_or_else(|| ledger::damaged(&names));

        Some(Finding::new(level, format!("schema {}: {problem}", self.schema)))
    }

    /// The statements that create the objects again.
    ///
    /// # Errors
    /// A column is missing. If it was only renamed, an empty one in its place would hide its values.
    pub fn repair_sql(&self) -> Result<Vec<String>, String> {
        if let Some(problem) = self.missing_column() {
            return Err(format!("schema {}: {problem}", self.schema));
        }

        // A checkpoint without its held events would skip them, and held events without their lease would block. The
        // deletions come first, because an interrupted repair on MySQL must still find its table missing.
        let mut repair = Vec::new();
        if self.lacks_table("table_lease") || self.lacks_table("table_held") {
            let others = ["table_lease", "table_held", "table_operation"].into_iter();
            let others = others.filter(|table| !self.lacks_table(table));
            repair.extend(
                others.map(|table| format!("DELETE FROM {}.{table} WHERE stream <> '{ID_HISTORY}'", self.schema)),
            );
        }

        let mut statements = Vec::from_iter(self.missing.iter().flat_map(|object| &object.statements));
        statements.sort_by_key(|statement| statement.position);
        repair.extend(statements.iter().map(|statement| statement.template.replace(SCHEMA, &self.schema)));

        // The queue's first versions have no subscriptions.
        if self.lacks_table("queue_consumer") && repair.iter().any(|statement| statement.contains("is_subscribed")) {
            repair.push(RESTORE_CONSUMERS.replace(SCHEMA, &self.schema));
        }
        Ok(repair)
    }

    /// One line for the operator about each object, once it exists again.
    pub fn changes(&self) -> impl Iterator<Item = String> {
        self.missing.iter().map(|object| match consequence(object) {
            Some(consequence) => format!("recreated {object}; {consequence}"),
            None => format!("recreated {object}"),
        })
    }

    fn missing_column(&self) -> Option<String> {
        let column = self.missing.iter().find(|object| object.kind == Kind::Column)?;

        let lines = column.statements[0].template.lines().filter_map(|line| line.split("-- ").next());
        let add_column = Vec::from_iter(lines.flat_map(str::split_whitespace)).join(" ").replace(SCHEMA, &self.schema);
        Some(format!("missing: {column}; hint: rename it back or, if it was dropped, run {add_column}"))
    }
}

/// What a recreated object has lost, where the operator may have to act.
fn consequence(object: &Object) -> Option<&'static str> {
    Some(match (object.kind, object.name) {
        (Kind::Function, "inbox_retention" | "request_retention" | "payload_max") => {
            "it has the default value, so replace it if you had another"
        }
        (Kind::Table, "held") => "the events that it held count as published, so replay them",
        (Kind::Table, "queue") => "its events are gone, and the inbox still counts them as received",
        (Kind::Table, "queue_consumer") => {
            "run `postbox migrate` for the configured consumers, and one `postbox run` with --consumer for each subscriber"
        }
        (Kind::Table, "table_lease" | "table_held") => "its streams start over, as their `begin` says",
        (Kind::Table, "table_operation") => "derived event ids change, if there has been a restore or a rebase",
        (Kind::Rows, _) if object.table == "table_identity" => "derived event ids differ from the earlier ones",
        _ => return None,
    })
}
