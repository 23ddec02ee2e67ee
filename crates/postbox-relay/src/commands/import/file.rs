//! Reads one configuration file of Kafka Connect: JSON as the REST API takes and returns it, or Java properties.

use super::options::Options;
use super::properties;
use serde_json::Value;
use std::path::Path;

/// Errors name the file and the line, and never quote a value.
pub(super) fn read(path: &Path) -> Result<Options, String> {
    let name = path.display();
    let bytes = std::fs::read(path).map_err(|error| format!("cannot read {name}: {error}; hint: check the path"))?;
    parse(&bytes).map_err(|problem| format!("{name}: {problem}"))
}

pub(super) fn parse(bytes: &[u8]) -> Result<Options, String> {
    let text = decode(bytes)?;
    let options = if is_json(&text) { json(&text)? } else { properties::parse(&text)? };
    if options.is_empty() {
        return Err("the file has no options; hint: pass the configuration of the connector or of the worker".into());
    }
    Ok(options)
}

/// Looks past comments and a Markdown fence, so that the JSON parser reports them instead of the file being misread.
fn is_json(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim_start);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with(['#', '/', '*', '`']));
    first.is_some_and(|line| line.starts_with(['{', '[']))
}

/// Follows a byte order mark. Without one, JSON is UTF-8 and properties are ISO 8859-1, as Kafka Connect reads them.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let unmarked = postbox_input::text::without_mark(bytes.to_vec()).map_err(|error| error.to_string())?;
    Ok(match std::str::from_utf8(&unmarked) {
        Ok(text) if unmarked != bytes || is_json(text) => text.into(),
        _ => unmarked.into_iter().map(char::from).collect(),
    })
}

fn json(text: &str) -> Result<Options, String> {
    const HINT: &str = "hint: save the response of `GET /connectors/NAME/config`";
    let document: Value = serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}; {HINT}"))?;
    // `GET /connectors?expand=info` returns each connector under its name.
    let listed: Vec<&Value> = document.as_object().into_iter().flatten().filter_map(|(_, v)| v.get("info")).collect();
    let connector = match listed[..] {
        [] => &document,
        [only] => only,
        _ => return Err(format!("the file lists {} connectors; {HINT} for one of them", listed.len())),
    };
    let config = connector.get("config").unwrap_or(connector);
    let members = config.as_object().ok_or_else(|| format!("the configuration is not a JSON object; {HINT}"))?;
    let option = |(name, value): (&String, &Value)| match value {
        Value::Null => None,
        Value::String(text) => Some(Ok((name.clone(), text.trim().to_owned()))),
        Value::Bool(_) | Value::Number(_) => Some(Ok((name.clone(), value.to_string()))),
        Value::Array(_) | Value::Object(_) => Some(Err(format!("the value of {name:?} is not a string; {HINT}"))),
    };
    members.iter().filter_map(option).collect()
}
