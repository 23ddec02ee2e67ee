//! `[source.table]` and `[source.event_store]`, and the key `type` that selects one of them.

use super::units;
use postbox_sources::table::TableOptions;
use serde::Deserialize;
use std::time::Duration;

/// What a source reads.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SourceType {
    /// The outbox that `postbox migrate` creates.
    #[default]
    Log,
    Table,
    EventStore,
    Wal,
    Dynamodb,
}

impl SourceType {
    /// The value of `type`. Except for `log`, it is also the name of the type's table.
    pub(crate) fn name(self) -> &'static str {
        match self {
            SourceType::Log => "log",
            SourceType::Table => "table",
            SourceType::EventStore => "event_store",
            SourceType::Wal => "wal",
            SourceType::Dynamodb => "dynamodb",
        }
    }
}

/// Defines a section with the keys that both types have, and its own. `default.toml` describes the keys.
macro_rules! section {
    ($section:ident { $($(#[$attribute:meta])* $own:ident: $type:ty),* }) => {
        section!(@all $section {
            $($(#[$attribute])* $own: $type,)*
            event_id: Option<String>,
            aggregate_type: Option<String>,
            aggregate_id: Option<String>,
            aggregate_seq: Option<String>,
            event_type: Option<String>,
            schema_version: Option<String>,
            payload: Option<String>,
            content_type: Option<String>,
            headers: Option<String>,
            destination: Option<String>,
            created_at: Option<String>,
            available_at: Option<String>,
            id_header: Option<String>,
            time_zone: Option<String>,
            #[serde(default, deserialize_with = "units::some_duration")]
            poll_interval: Option<Duration>
        });
    };
    (@all $section:ident { $($(#[$attribute:meta])* $key:ident: $type:ty),* }) => {
        #[derive(Clone, Debug, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub(crate) struct $section {
            #[serde(default)]
            name: String,
            $($(#[$attribute])* $key: $type),*
        }

        impl $section {
            pub(crate) fn options(&self) -> TableOptions {
                let mut options = TableOptions::new(&self.name);
                $(options.$key.clone_from(&self.$key);)*
                options
            }
        }
    };
}

section!(TableSection {
    key: Option<String>,
    order: Option<String>,
    done: Option<String>,
    #[serde(default, deserialize_with = "status")]
    done_value: Option<String>,
    #[serde(default, deserialize_with = "statuses")]
    pending_values: Vec<String>,
    pending: Option<String>,
    done_set: Option<String>,
    attempts: Option<String>,
    last_error: Option<String>,
    #[serde(default, deserialize_with = "units::some_duration")]
    delete_after: Option<Duration>
});

section!(EventStoreSection {
    #[serde(rename = "position")]
    key: Option<String>,
    sequence: Option<String>
});

/// A value of a status column, which may be numeric.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a string or an integer")]
enum Status {
    Text(String),
    Number(i64),
}

impl From<Status> for String {
    fn from(status: Status) -> String {
        match status {
            Status::Text(text) => text,
            Status::Number(number) => number.to_string(),
        }
    }
}

fn status<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Some(Status::deserialize(from)?.into()))
}

fn statuses<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(Vec::<Status>::deserialize(from)?.into_iter().map(Into::into).collect())
}
