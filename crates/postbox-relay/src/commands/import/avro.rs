//! Translates Confluent's AvroConverter. postbox can match it where the value is the payload's text: the schema is then one
//! string, and the connector has already registered it. Other values get schemas that Kafka Connect derives from each row.

use super::options::{Import, Owner};
use super::output::Table;

pub(super) const CONVERTER: &str = "io.confluent.connect.avro.AvroConverter";
const PREFIX: &str = "value.converter.";
const TOPIC_STRATEGY: &str = "io.confluent.kafka.serializers.subject.TopicNameStrategy";

/// Settings that do not change the bytes of a string whose schema is registered.
const HARMLESS: [&str; 11] = [
    "auto.register.schemas",
    "connect.meta.data",
    "enhanced.avro.schema.support",
    "latest.compatibility.strict",
    "max.schemas.per.subject",
    "normalize.schemas",
    "plugin.version",
    "schemas.cache.config",
    "schemas.enable",
    "scrub.invalid.names",
    "use.latest.version",
];

/// The hint for an unsupported converter that uses a schema registry. `None` if `class` is no such converter.
pub(super) fn refusal_hint(class: &str) -> Option<&'static str> {
    match class {
        // Avro values are translated, so this hint is for a converter of keys or headers.
        CONVERTER | "AvroConverter" | "Avro" => Some(
            "postbox encodes only values: it sends keys and headers as text, so an Avro key would move to another partition",
        ),
        _ if class.starts_with("io.apicurio.") => {
            Some("postbox writes Confluent's wire format, and Apicurio's converters do not")
        }
        _ if class.starts_with("io.confluent.") => Some(
            "this converter derives its own schemas; import a copy with StringConverter, and add [stream.main.registry]",
        ),
        _ => None,
    }
}

/// Builds the stream's registry table. `owner` says whether the connector or the Connect worker configures the converter.
pub(super) fn translate(import: &mut Import<'_>, owner: Owner) -> Table {
    let mut table = Table::new("stream.main.registry");

    // Taking an option removes it, so whatever remains at the end is unknown.
    let mut take = |name: &str| import.take_from(owner, &format!("{PREFIX}{name}"));
    let url = take("schema.registry.url");
    let login = take("basic.auth.user.info").or(take("schema.registry.basic.auth.user.info"));
    // These two keep only unsupported values, which are refused below.
    let source = take("basic.auth.credentials.source").filter(|source| !["USER_INFO", "URL"].contains(&&**source));
    let strategy = take("value.subject.name.strategy").filter(|strategy| strategy != TOPIC_STRATEGY);
    for name in HARMLESS {
        take(name);
    }

    match url {
        // The converter accepts a list of URLs, but postbox takes one.
        Some(urls) => table.set("url", urls.split(',').next().unwrap_or_default().trim()),
        None => {
            import.problem(format!("`{PREFIX}schema.registry.url` is missing; hint: pass the complete configuration"))
        }
    }
    if let Some((user, _)) = login.as_deref().and_then(|login| login.split_once(':')) {
        table.set("username", user);
        table.comment("Set the password with `password_file`, or with POSTBOX__STREAM__MAIN__REGISTRY__PASSWORD.");
    }

    if let Some(source) = source {
        import.refuse(&format!("{PREFIX}basic.auth.credentials.source"), &source, "import a copy with USER_INFO");
    }
    if let Some(strategy) = strategy {
        // Confluent's other strategies name the subject after the Avro record.
        import.refuse(&format!("{PREFIX}value.subject.name.strategy"), &strategy, "a string has no record name");
    }

    let unknown = Vec::from_iter(import.options(owner).keys().filter(|name| name.starts_with(PREFIX)).cloned());
    for name in unknown {
        import.problem(format!(
            "`{name}` is not supported; hint: if it does not affect the records, import a copy without it, and set TLS or a \
             token in [stream.main.registry]"
        ));
    }

    table.comment("If a subject TOPIC-value has several versions, name the one that the connector writes today.");
    // `as_text` encodes the whole payload as one Avro string.
    let entry = toml::toml! { event_type = "*"
        version = 1
        as_text = true
    };
    table.set("schemas", vec![entry]);
    table
}

/// Reports a problem unless each record's value is the payload's text. `records` is the translated `[source.wal.debezium]`.
/// `decodes_messages` says whether the connector also reads events from `pg_logical_emit_message`.
pub(super) fn require_plain_values(import: &mut Import<'_>, records: &Table, decodes_messages: bool) {
    let options: toml::Table = records.body().parse().unwrap_or_default();
    let mut fields = options.get("additional_fields").and_then(toml::Value::as_array).into_iter().flatten();
    // A field is `column:placement[:alias]`. With `envelope`, Debezium's outbox router wraps it and the payload in a struct.
    let has_envelope = fields.any(|field| field.as_str().and_then(|field| field.split(':').nth(1)) == Some("envelope"));

    let reason = if options.contains_key("expand_json_payload") {
        "`table.expand.json.payload` derives a schema from each payload"
    } else if has_envelope || options.contains_key("schema_version_column") {
        "the router builds a schema of its own for the value"
    } else if decodes_messages {
        "the payload of a logical message has a derived schema"
    } else {
        return;
    };

    import.problem(format!(
        "`value.converter` is Avro, and postbox cannot match its bytes, because {reason}; hint: import a copy with \
         StringConverter, and list fixed schemas in [stream.main.registry]"
    ));
}
