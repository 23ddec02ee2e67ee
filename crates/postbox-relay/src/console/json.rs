//! The JSON format of stderr: one flat object per line, with `timestamp`, `level`, `message` and the event's fields.

use crate::escape;
use serde_json::{Map, Value};
use std::fmt;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// A line for a message that does not come from `tracing`.
pub(super) fn message(level: Level, message: &str, hint: Option<&str>) -> String {
    let mut fields = Map::new();
    fields.insert("message".to_owned(), Value::from(message));
    if let Some(hint) = hint {
        fields.insert("hint".to_owned(), Value::from(hint));
    }

    line(level, fields)
}

fn line(level: Level, mut fields: Map<String, Value>) -> String {
    fields.insert("timestamp".into(), format!("{:.6}", jiff::Timestamp::now()).into());
    fields.insert("level".into(), level.as_str().to_lowercase().into());
    // JSON allows C1 control characters inside strings, and a terminal could interpret them.
    escape::json(&format!("{}\n", Value::Object(fields)))
}

/// Formats `tracing` events.
pub(super) struct Format {
    /// The configured streams, whose names may contain a slash too.
    pub(super) streams: Vec<String>,
}

impl Format {
    /// The engine names a shard `STREAM/SHARD`. Separate fields let a query select the whole stream.
    fn split_shard(&self, fields: &mut Map<String, Value>) -> Option<()> {
        let name = fields.get("stream")?.as_str()?.to_owned();
        let (stream, shard) = name.rsplit_once('/').filter(|_| !self.streams.contains(&name))?;
        let shard = shard.parse::<u16>().ok()?;

        fields.insert("shard".into(), shard.into());
        fields.insert("stream".into(), stream.into());
        Some(())
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N> for Format {
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut fields = Fields::default();
        event.record(&mut fields);
        self.split_shard(&mut fields.0);
        writer.write_str(&line(*event.metadata().level(), fields.0))
    }
}

#[derive(Default)]
struct Fields(Map<String, Value>);

impl Fields {
    fn set(&mut self, field: &Field, value: impl Into<Value>) {
        self.0.insert(field.name().into(), value.into());
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.set(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.set(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.set(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.set(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.set(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.set(field, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_shard_is_split_from_its_stream() {
        let format = Format { streams: vec!["main".into(), "eu/1".into()] };
        let split = |stream: &str| {
            let mut fields = Map::from_iter([("stream".into(), stream.into())]);
            format.split_shard(&mut fields);
            Value::Object(fields)
        };

        assert_eq!(split("main/3"), json!({ "stream": "main", "shard": 3 }));
        assert_eq!([split("main"), split("eu/1")], [json!({ "stream": "main" }), json!({ "stream": "eu/1" })]);
    }
}
