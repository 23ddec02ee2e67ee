//! Renders the effective configuration for `postbox config print`, with defaults filled in and secrets masked.

use super::error::ConfigError;
use super::load::overlaid;
use super::reference::DEFAULT_TOML;
use super::secret::mask_url;
use super::settings::DEFAULT_URL;
use postbox_sinks::registry::SinkType;
use std::collections::BTreeMap;
use std::path::Path;
use toml::{Table, Value};

/// Suffixes of secret keys. A test checks that they cover every value that `Debug` hides.
const SECRET: [&str; 6] = ["password", "secret", "token", "key", "authorization", "dead_webhook"];

/// The effective configuration as TOML, without unused sink tables.
pub(crate) fn effective_toml(
    file: Option<&Path>,
    environment: &BTreeMap<String, String>,
) -> Result<String, ConfigError> {
    let mut given = overlaid(file, environment)?;
    let mut defaults: Table = DEFAULT_TOML.parse().expect("a test reads the default file");
    if let (Some(Value::Table(streams)), Some(Value::Table(known))) =
        (given.get_mut("stream"), defaults.get_mut("stream"))
    {
        let main = known.remove("main").expect("the default stream is `main`");
        known.extend(streams.keys().map(|name| (name.clone(), main.clone())));
    }
    if let Some(Value::Table(sources)) = given.get("sources") {
        let known = defaults["source"].clone();
        let sources = sources.keys().map(|name| (name.clone(), known.clone()));
        defaults.insert("sources".into(), Value::Table(sources.collect()));
    }
    merge(&mut defaults, given);
    let mut config = defaults;
    // `[source]` has no effect if no stream reads it.
    if config["stream"].as_table().is_some_and(|streams| streams.values().all(|stream| stream.get("source").is_some()))
    {
        config.remove("source");
    }
    if let Some(Value::Table(source)) = config.get_mut("source")
        && !source.contains_key("url_file")
    {
        let url = environment.get("DATABASE_URL").map_or(DEFAULT_URL, String::as_str);
        source.entry("url").or_insert_with(|| url.into());
    }
    if let Some(Value::Table(streams)) = config.get_mut("stream") {
        streams.iter_mut().for_each(|(_, stream)| leave_out_unused(stream));
    }
    mask("", &mut config);
    Ok(toml::to_string_pretty(&config).expect("a TOML table serializes"))
}

/// Merges `over` into `under`. Lists are replaced, not merged.
fn merge(under: &mut Table, over: Table) {
    for (key, value) in over {
        match (under.get_mut(&key), value) {
            (Some(Value::Table(under)), Value::Table(over)) => merge(under, over),
            (_, value) => drop(under.insert(key, value)),
        }
    }
}

fn leave_out_unused(stream: &mut Value) {
    let Value::Table(stream) = stream else { return };
    let sink = stream.entry("sink").or_insert_with(|| "stdout".into()).as_str().unwrap_or_default().to_owned();
    stream.retain(|key, _| SinkType::named(key).is_none() || *key == sink);
}

fn mask(key: &str, table: &mut Table) {
    for (name, value) in table.iter_mut() {
        mask_value(&format!("{key}.{name}"), value);
    }
}

/// Masks the path and query of an HTTP URL, which often contain a token.
fn origin(url: &str) -> String {
    let url = mask_url(url);
    let host = url.find("://").map_or(0, |at| at + 3);
    match url[host..].find(['/', '?', '#']).map(|at| &url[..host + at]) {
        Some(origin) if url.len() > origin.len() + 1 => format!("{origin}/***"),
        _ => url,
    }
}

fn mask_value(key: &str, value: &mut Value) {
    let key = key.to_lowercase();
    let free = key.contains(".options."); // a sink's free-form options may contain anything
    let secret = free || SECRET.iter().any(|end| key.ends_with(end));
    match value {
        Value::Table(table) => mask(&key, table),
        Value::Array(items) => items.iter_mut().for_each(|item| mask_value(&key, item)),
        Value::String(text) if secret => *text = "***".into(),
        Value::String(text) if text.to_lowercase().starts_with("http") && text.contains("://") => *text = origin(text),
        Value::String(text) if key.ends_with("url") || text.contains("://") => *text = mask_url(text),
        _ => {}
    }
}
