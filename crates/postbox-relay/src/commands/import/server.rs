//! Turns the properties of Debezium Server into the options that a connector and its Kafka Connect worker would have.

use super::options::Options;

const SOURCE: &str = "debezium.source.";
const FORMAT: &str = "debezium.format.";

pub(super) fn is_server(properties: &Options) -> bool {
    properties.contains_key("debezium.source.connector.class")
}

/// Returns the connector's options and the worker's.
pub(super) fn split(properties: &Options) -> Result<Vec<Options>, String> {
    match properties.get("debezium.sink.type").map(String::as_str) {
        Some("kafka") => {}
        sink => {
            return Err(format!(
                "`debezium.sink.type` is {}, and the import reproduces only the records of the sink kafka; hint: for \
                 another broker, configure type = \"wal\" by hand, and compare the messages",
                sink.map_or("missing".into(), |sink| format!("{sink:?}"))
            ));
        }
    }

    let mut connector = Options::new();
    let mut worker = Options::new();
    for (name, value) in properties.iter().filter(|(name, _)| !name.starts_with(FORMAT)) {
        // Quarkus would expand ${routedByValue}, so people escape it.
        let value = value.replace("$${", "${").replace("\\${", "${");

        let is_transform = name.starts_with("debezium.transforms") || name.starts_with("debezium.predicates");
        let (options, name) = match name.strip_prefix(SOURCE) {
            // The server lists offset storage under its source. In Kafka Connect, those options belong to the worker.
            Some(option) if !option.starts_with("offset.") => (&mut connector, option),
            // The server leaves the time of a record to the producer.
            _ if is_transform && !name.ends_with(".table.field.event.timestamp") => {
                (&mut connector, &name["debezium.".len()..])
            }
            _ => (&mut worker, name.strip_prefix("debezium.sink.kafka.").unwrap_or(name)),
        };
        options.insert(name.into(), value);
    }

    for part in ["key", "value", "header"] {
        add_converter(properties, part, &mut connector);
    }
    Ok(vec![connector, worker])
}

/// Translates `debezium.format.*` into the converter of a record's key, value or headers. A setting for one such part
/// overrides the same setting for all parts.
fn add_converter(properties: &Options, part: &str, connector: &mut Options) {
    let format = properties.get(&format!("{FORMAT}{part}")).map_or("json".into(), |format| format.to_lowercase());
    let class = match &*format {
        "json" | "jsonbytearray" => "JsonConverter",
        "simplestring" => "StringConverter",
        "binary" => "BinaryDataConverter",
        other => other,
    };
    connector.insert(format!("{part}.converter"), class.into());

    let is_general = |name: &str| !["key", "value", "header"].contains(&name.split('.').next().unwrap_or_default());
    let general = properties.iter().filter_map(|(name, value)| Some((name.strip_prefix(FORMAT)?, value)));
    let prefix = format!("{FORMAT}{part}.");
    let own = properties.iter().filter_map(|(name, value)| Some((name.strip_prefix(&prefix)?, value)));
    for (setting, value) in general.filter(|(name, _)| is_general(name)).chain(own) {
        connector.insert(format!("{part}.converter.{setting}"), value.clone());
    }
}
