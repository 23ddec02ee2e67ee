//! Notices when a column that was recognized by its name is dropped or renamed. Its field would otherwise fall back to a
//! default, and the messages would change without any error.

use super::Mapping;
use crate::error::refused;
use crate::sql::join;
use postbox_engine::SourceError;

impl Mapping {
    /// The fields that the configuration leaves to be recognized, and that have a column.
    pub(in crate::table) fn recognized_fields(&self) -> String {
        let recognized =
            self.fields.all().into_iter().filter(|(key, field)| field.is_some() && is_left_open(self, key));
        join(recognized.map(|(key, _)| key), " ")
    }

    /// The first of this mapping's fields that `other` does not have.
    pub(in crate::table) fn field_missing_from(&self, other: &Mapping) -> Option<&'static str> {
        let mut pairs = self.fields.all().into_iter().zip(other.fields.all());
        pairs.find(|((_, own), (_, others))| own.is_some() && others.is_none()).map(|((key, _), _)| key)
    }

    /// The columns by which another table looks like this one: those of the id, the aggregate and the payload. All columns
    /// if those fields are expressions.
    pub(in crate::table) fn identifying_columns(&self) -> Vec<&str> {
        let fields = [Some(self.id_field()), self.fields.aggregate_id.as_ref(), self.fields.payload.as_ref()];
        let is_mapped =
            |name: &&str| fields.iter().flatten().any(|field| field.column.is_some() && field.label == *name);
        let all = self.description.columns.iter().map(|column| &*column.name);
        let mapped = Vec::from_iter(all.clone().filter(is_mapped));
        if mapped.is_empty() { all.collect() } else { mapped }
    }

    /// Refuses a mapping that lacks one of the fields that `recognized_fields` returned earlier.
    pub(in crate::table) fn require_fields(&self, earlier: &str) -> Result<(), SourceError> {
        let is_lost = |(key, field): &(&str, Option<_>)| {
            field.is_none() && is_left_open(self, key) && earlier.split(' ').any(|before| before == *key)
        };
        match self.fields.all().into_iter().find(is_lost) {
            None => Ok(()),
            Some((field, _)) => Err(refused(format!(
                "table {}: the column for {field} was dropped or renamed; hint: in {}, set {} to the new column, or to \
                 \"\" to continue without it",
                self.description.label(),
                self.table.section(),
                field.trim_end_matches("_binary"),
            ))),
        }
    }
}

/// Whether the configuration says nothing about a field that the message depends on.
fn is_left_open(mapping: &Mapping, key: &str) -> bool {
    let options = &mapping.table.options;
    let configured = match key {
        "event_id" => &options.event_id,
        "aggregate_type" => &options.aggregate_type,
        "aggregate_id" => &options.aggregate_id,
        "aggregate_seq" => &options.aggregate_seq,
        "event_type" => &options.event_type,
        "schema_version" => &options.schema_version,
        "payload" | "payload_binary" => &options.payload,
        "content_type" => &options.content_type,
        "headers" => &options.headers,
        "destination" => &options.destination,
        "created_at" => &options.created_at,
        "available_at" => &options.available_at,
        _ => return false,
    };
    configured.is_none()
}
