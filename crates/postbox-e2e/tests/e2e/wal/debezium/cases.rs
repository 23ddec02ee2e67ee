//! The table and the connector configurations of the differential test.
//!
//! That test runs Debezium and postbox over the same rows with each configuration, and compares their Kafka records. The
//! router is Debezium's outbox transformation, `EventRouter`.

/// `id`, `aggregatetype`, `aggregateid`, `type` and `payload` are Debezium's usual outbox columns. The cases use the others
/// as payloads, keys and headers of different types. `loose_key` is a key that can be NULL. No case maps `unused`.
pub(super) const TABLE: &str = "
    CREATE TYPE priority AS ENUM ('low', 'high');
    CREATE TABLE outbox (
        id uuid PRIMARY KEY DEFAULT gen_random_uuid(), n bigserial, aggregatetype varchar(255),
        aggregateid varchar(255) NOT NULL, type varchar(255), payload jsonb, doc json, body text, blob bytea,
        loose_key text, tenant text DEFAULT 'it''s', origin text NOT NULL DEFAULT lower('ORDER'), small smallint DEFAULT -1,
        part integer, version integer DEFAULT 1, flag boolean DEFAULT true, ratio double precision DEFAULT 0.5,
        day date DEFAULT '2000-01-02', at timestamp DEFAULT '2020-01-01 10:00', at3 timestamp(3) DEFAULT now(),
        at0 timestamp(0), zoned timestamptz DEFAULT CURRENT_TIMESTAMP, zoned3 timestamptz(3) DEFAULT '2020-01-01 10:00+02',
        zoned0 timestamptz(0), code char(4), markup xml, meta jsonb DEFAULT '{\"v\": 1}',
        priority priority DEFAULT 'high', unused numeric[]
    );
    CREATE PUBLICATION dbz_publication FOR TABLE outbox";

pub(super) const ROWS: &str = include_str!("rows.sql");

/// The inserts in [`ROWS`], and its logical messages with the prefix `outbox`.
pub(super) const ROW_COUNT: usize = 25;
pub(super) const MESSAGE_COUNT: usize = 5;

/// The properties of the Kafka Connect worker. Its converters are the default ones: JSON with schemas.
pub(super) const WORKER: &str = "key.converter=org.apache.kafka.connect.json.JsonConverter
value.converter=org.apache.kafka.connect.json.JsonConverter
";

const STRING: &str = "key.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter";
const JSON: &str = "key.converter=JsonConverter\nkey.converter.schemas.enable=false
value.converter=JsonConverter\nvalue.converter.schemas.enable=false";
/// Overrides nothing, so the converters of `WORKER` apply.
const SCHEMAS: &str = "";
const BINARY: &str = "key.converter=StringConverter\nvalue.converter=io.debezium.converters.BinaryDataConverter";
/// `BinaryDataConverter` passes a value that is not bytes on to its delegate, here the JSON converter.
const DELEGATES: &str = "key.converter=org.apache.kafka.connect.converters.ByteArrayConverter
value.converter=io.debezium.converters.BinaryDataConverter
value.converter.delegate.converter.type=org.apache.kafka.connect.json.JsonConverter
value.converter.delegate.converter.type.schemas.enable=false";
const JSON_HEADERS: &str = "header.converter=org.apache.kafka.connect.json.JsonConverter";
/// Also reads the events that `pg_logical_emit_message` writes to the WAL without a row.
const MESSAGES: &str = "transforms=decode,outbox\nmessage.prefix.include.list=outbox
transforms.decode.type=io.debezium.connector.postgresql.transforms.DecodeLogicalDecodingMessageContent";

const EVERY_TYPE_AS_HEADER: &str = "table.fields.additional.placement=type:header:eventType,n:header,payload:header,\
    blob:header,tenant:header,origin:header,small:header,version:header,flag:header,ratio:header,day:header,at:header,\
    at3:header,at0:header,zoned:header,zoned3:header,zoned0:header,code:header,markup:header,meta:header,\
    priority:header";
const ENVELOPE: &str = "table.fields.additional.placement=type:envelope:eventType, tenant:envelope, at:envelope";
const EXPAND: &str = "table.expand.json.payload=true";
const EXPAND_DOC: &str = "table.expand.json.payload=true\ntable.field.event.payload=doc";
const TOMBSTONES: &str = "route.tombstone.on.empty.payload=true";

pub(super) struct Case {
    /// The connector's name, and the start of its topics' names.
    pub(super) name: &'static str,
    /// Lines of the connector's properties.
    connector: &'static [&'static str],
    /// Lines of the router's options.
    router: &'static [&'static str],
}

const fn case(name: &'static str, connector: &'static [&'static str], router: &'static [&'static str]) -> Case {
    Case { name, connector, router }
}

pub(super) const CASES: &[Case] = &[
    case("string", &[STRING], &[EVERY_TYPE_AS_HEADER]),
    case("json", &[JSON], &["table.field.event.key=loose_key"]),
    case("schemas", &[SCHEMAS], &[]),
    case(
        "typed",
        &[JSON_HEADERS],
        &[EVERY_TYPE_AS_HEADER, "table.field.event.key=n", "table.field.event.payload=blob"],
    ),
    case("binary", &[BINARY], &["table.field.event.payload=blob", "table.field.event.key=loose_key", TOMBSTONES]),
    case("delegates", &[DELEGATES], &["table.field.event.key=blob", EXPAND]),
    // The row decides the record's topic, partition and timestamp. The column `absent` is missing on purpose.
    case(
        "placed",
        &[SCHEMAS],
        &[
            "table.field.event.payload=body\ntable.field.event.key=id\ntable.field.event.timestamp=at",
            "table.fields.additional.placement=part:partition,absent:header\ntable.field.additional.missing=ignore",
            "route.topic.regex=([A-Za-z]+?)(?<end>er|ice)\nroute.topic.replacement=placed.$1${end}",
            TOMBSTONES,
        ],
    ),
    case("expanded", &[JSON], &[EXPAND_DOC]),
    case("expanded_nulls", &[SCHEMAS], &[EXPAND_DOC, "table.json.payload.null.behavior=optional_bytes"]),
    case("expanded_string", &[STRING], &[EXPAND, ENVELOPE]),
    case("envelope", &[JSON], &[EXPAND_DOC, ENVELOPE, TOMBSTONES]),
    // One topic, because Debezium names the envelope's schema after the first routing value that it sees.
    case(
        "envelope_schemas",
        &[SCHEMAS],
        &[ENVELOPE, "route.by.field=origin\ntable.field.event.schema.version=version"],
    ),
    case("messages", &[JSON, MESSAGES], &[EXPAND, "table.fields.additional.placement=type:header"]),
    case("messages_nulls", &[MESSAGES, "transforms.decode.fields.null.include=true"], &[]),
];

impl Case {
    /// The connector's properties, apart from those of the database.
    pub(super) fn properties(&self) -> String {
        let name = self.name;
        let router =
            self.router.iter().flat_map(|lines| lines.lines()).map(|line| format!("transforms.outbox.{line}\n"));

        // With errors.tolerance=all, Debezium skips a row that it cannot convert, instead of stopping.
        // The case's own lines come last, so they override `transforms` and the topic.
        format!(
            "name={name}\ntopic.prefix={name}\nslot.name={name}\nerrors.tolerance=all\n{}\n\
             transforms=outbox\ntransforms.outbox.type=io.debezium.transforms.outbox.EventRouter\n\
             transforms.outbox.route.topic.replacement={name}.${{routedByValue}}\n{}\n{}",
            if self.reads_messages() { "" } else { "message.prefix.exclude.list=.*" },
            self.connector.join("\n"),
            router.collect::<String>()
        )
    }

    pub(super) fn reads_messages(&self) -> bool {
        self.connector.contains(&MESSAGES)
    }

    pub(super) fn sets(&self, option: &str) -> bool {
        self.router.iter().any(|lines| lines.contains(option))
    }
}
