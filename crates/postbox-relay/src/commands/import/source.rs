//! Translates the connector's database, slot, publication, table and snapshot options.

use super::options::{Import, Owner};
use super::output::Table;

const CONNECTOR_CLASSES: [&str; 3] =
    ["io.debezium.connector.postgresql.PostgresConnector", "PostgresConnector", "Postgres"];

/// `[source]`, `[source.wal]` and `[stream.main]`.
pub(super) struct Source {
    pub(super) connection: Table,
    pub(super) wal: Table,
    pub(super) stream: Table,
}

pub(super) fn translate(import: &mut Import<'_>, decodes_messages: bool) -> Source {
    let class = import.require("connector.class");
    if !CONNECTOR_CLASSES.contains(&class.as_str()) {
        import.refuse("connector.class", &class, "postbox replaces only Debezium's connector for PostgreSQL");
    }
    Source { connection: connection(import), wal: wal(import, decodes_messages), stream: stream(import) }
}

fn connection(import: &mut Import<'_>) -> Table {
    let mut table = Table::new("source");
    let [host, user, database] = ["database.hostname", "database.user", "database.dbname"].map(|o| import.require(o));
    let host = if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host };
    let port = import.take("database.port").unwrap_or("5432".into());
    if port.parse::<u16>().is_err() {
        import.refuse("database.port", &port, "use a number up to 65535");
    }
    let mut parameters = Vec::new();
    match import.take("database.sslmode").map(|mode| mode.to_ascii_lowercase()).as_deref() {
        None | Some("prefer" | "allow") => {
            table.comment(
                "Debezium falls back to plain text. postbox requires a verified certificate from a remote host.",
            );
            table.comment("To relax that, add the parameter sslmode=require or sslmode=disable to the URL.");
        }
        Some(mode @ ("disable" | "require" | "verify-ca" | "verify-full")) => {
            parameters.push(format!("sslmode={mode}"))
        }
        Some(other) => import.refuse("database.sslmode", other, "use disable, require, verify-ca or verify-full"),
    }
    parameters.extend(import.take("database.sslrootcert").map(|file| format!("sslrootcert={}", encode(&file))));
    let query = if parameters.is_empty() { String::new() } else { format!("?{}", parameters.join("&")) };
    table.set("url", format!("postgres://{}@{host}:{port}/{}{query}", encode(&user), encode(&database)));
    if import.options(Owner::Connector).remove("database.password").is_some() {
        table
            .comment("`database.password` was not copied. Set POSTBOX__SOURCE__PASSWORD, or add `password_file` here.");
    }
    table.set("type", "wal");
    table
}

/// Percent-encodes a part of a URL.
fn encode(text: &str) -> String {
    let encode_byte = |byte: u8| match byte {
        b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode_byte).collect()
}

fn wal(import: &mut Import<'_>, decodes_messages: bool) -> Table {
    let mut table = Table::new("source.wal");
    let plugin = import.take("plugin.name").unwrap_or("decoderbufs".into());
    if !plugin.eq_ignore_ascii_case("pgoutput") {
        let hint = "postbox can take over only a pgoutput slot, so first switch the connector to plugin.name=pgoutput";
        import.refuse("plugin.name", &plugin, hint);
    }
    match import.take("table.include.list") {
        Some(pattern) => match literal(&pattern).filter(|name| name.split('.').count() == 2) {
            Some(name) => table.set("table", name),
            None => import.refuse("table.include.list", &pattern, "name only the outbox, as in public.outbox, in a copy of the file; postbox needs no heartbeat or signal table"),
        },
        None if decodes_messages => {}
        None => import.problem("`table.include.list` is missing; hint: set it to the outbox table".into()),
    }
    table.set("slot", import.take("slot.name").unwrap_or("debezium".into()));
    table.set("publication", import.take("publication.name").unwrap_or("dbz_publication".into()));
    if decodes_messages {
        let pattern = import.take("message.prefix.include.list").unwrap_or_default();
        match literal(&pattern) {
            Some(prefix) => table.set("message_prefix", prefix),
            None => import.refuse("message.prefix.include.list", &pattern, "name exactly one prefix, as in outbox"),
        }
    }
    table
}

/// The one name that a list of regular expressions stands for. A dot counts as a dot, escaped or not.
fn literal(pattern: &str) -> Option<String> {
    let pattern = pattern.trim_end_matches(',').trim();
    let name = pattern.trim_start_matches('^').trim_end_matches('$').replace("\\.", ".").replace("[.]", ".");
    let is_literal = !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "_-.:/".contains(c));
    is_literal.then_some(name)
}

fn stream(import: &mut Import<'_>) -> Table {
    let mut table = Table::new("stream.main");
    table.set("sink", "kafka");
    table.comment("Applies only if the slot does not exist. An existing slot continues where Debezium stopped.");
    match import.take("snapshot.mode").unwrap_or("initial".into()).to_ascii_lowercase().as_str() {
        "initial" | "when_needed" => table.set("begin", "oldest"),
        "no_data" | "never" => table.set("begin", "now"),
        other => import.refuse("snapshot.mode", other, "use initial, when_needed or no_data"),
    }
    table.comment(
        "Debezium stops at an event that it cannot send. postbox stores that event as dead. `block` holds back",
    );
    table.comment("the later events of its key, which keeps Debezium's order. `skip` lets them pass.");
    let tolerance = import.take("errors.tolerance").unwrap_or_default();
    table.set("dead", if tolerance.eq_ignore_ascii_case("all") { "skip" } else { "block" });
    table
}
