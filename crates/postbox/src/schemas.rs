//! Validates payloads against a directory of JSON Schemas. Used by applications before publishing, and by the relay.

use crate::{Event, EventError};
use jsonschema::error::ValidationErrorKind;
use jsonschema::{Draft, ValidationError, Validator};
use postbox_input::internal::json_schema::{self, Error as LoadError};
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::path::Path;

/// Compiled JSON Schemas, one per event type and schema version. Tombstones and events without a schema always pass.
/// Error messages never contain payload data.
///
/// ```
/// # let folder = tempfile::tempdir()?;
/// # let folder = folder.path();
/// std::fs::write(folder.join("order.placed.1.json"), r#"{"required": ["total"]}"#)?;
/// let schemas = postbox::Schemas::read(folder)?; // once, at the start
/// let event = postbox::Event::new("order", "42", "order.placed").json_text("{}");
/// let error = schemas.check(&event).unwrap_err(); // before it is published
/// assert_eq!(error.to_string(), "the payload does not match order.placed.1.json: /required total");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Schemas {
    /// By event type, then by version. The wrapper lets programs use `Schemas` inside `catch_unwind`, which a validator's
    /// trait objects would prevent. That is safe, because validating changes nothing that a caller can observe.
    by_type: AssertUnwindSafe<HashMap<String, HashMap<i32, Validator>>>,
}

/// The schema directory could not be loaded.
#[derive(Debug, thiserror::Error)]
#[error("{what}; hint: {remedy}")]
pub struct SchemasError {
    /// A description of the problem.
    pub what: String,
    /// The hint: how to fix the problem.
    pub remedy: &'static str,
}

impl Schemas {
    /// Compiles every `TYPE.VERSION.json` file in `folder`. Put shared `$ref` targets in subdirectories.
    ///
    /// # Errors
    /// Fails if the directory is unreadable or has no schemas, or if a `.json` file is misnamed or not a valid schema.
    pub fn read(folder: &Path) -> Result<Schemas, SchemasError> {
        let invalid = |what: String, hint| SchemasError { what, remedy: hint };
        let listed = std::fs::read_dir(folder).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let listed = listed
            .map_err(|error| invalid(format!("{}: {error}", folder.display()), "specify a readable directory"))?;
        let paths = listed.into_iter().map(|entry| entry.path());
        let json_files = paths.filter(|path| path.extension().is_some_and(|extension| extension == "json"));

        let mut by_type = HashMap::new();
        for path in json_files {
            let shown = path.display();
            let Some((event_type, version)) = type_and_version(&path) else {
                let hint = "use a name like order.placed.1.json, or move a shared schema into a subdirectory";
                return Err(invalid(format!("{shown} has no event type and version in its name"), hint));
            };

            let schema = compile(&path).map_err(|error| {
                let what = format!("{shown} is not a valid JSON Schema: {error}");
                invalid(what, "fix or remove the file")
            })?;
            by_type.entry(event_type.to_owned()).or_insert_with(HashMap::new).insert(version, schema);
        }

        if by_type.is_empty() {
            let hint = "add one file per event type and version, such as order.placed.1.json";
            return Err(invalid(format!("{} has no schema files", folder.display()), hint));
        }
        Ok(Schemas { by_type: AssertUnwindSafe(by_type) })
    }

    /// Validates the event's payload against the schema for its type and version.
    ///
    /// # Errors
    /// [`EventError::Schema`], which names the violated rule.
    pub fn check(&self, event: &Event) -> Result<(), EventError> {
        let payload = event.payload.as_ref().map(String::as_bytes).or(event.payload_binary.as_deref());
        self.check_payload(&event.event_type, event.schema_version, payload).map_err(|why| EventError::Schema { why })
    }

    /// Validates a raw payload against the schema for `event_type` and `version`.
    ///
    /// # Errors
    /// Returns a message that names the violated rule.
    pub fn check_payload(&self, event_type: &str, version: i32, payload: Option<&[u8]>) -> Result<(), String> {
        let Some(schema) = self.by_type.get(event_type).and_then(|versions| versions.get(&version)) else {
            return Ok(());
        };
        let Some(payload) = payload else { return Ok(()) }; // a tombstone has no content

        let mismatch = |what: String| format!("the payload does not match {event_type}.{version}.json: {what}");
        let value = serde_json::from_slice(payload).map_err(|error| mismatch(format!("invalid JSON: {error}")))?;
        schema.validate(&value).map_err(|error| mismatch(violated_rule(&error)))
    }
}

/// Parses a file name of the form `TYPE.VERSION.json`.
fn type_and_version(path: &Path) -> Option<(&str, i32)> {
    let stem = path.file_stem()?.to_str()?;
    let (event_type, version) = stem.rsplit_once('.')?;
    Some((event_type, version.parse().ok()?))
}

/// Returns the location of the violated rule in the schema, such as `/properties/total/type`. The location in the
/// payload is omitted, because object keys can be personal data.
fn violated_rule(error: &ValidationError<'_>) -> String {
    let path = error.evaluation_path().as_str();
    // `json_schema::compile` reaches the file through a `$ref` of its own, which is no part of the user's schema.
    let rule = path.strip_prefix(json_schema::PATH_PREFIX).unwrap_or(path);
    match error.kind() {
        // The missing property's name comes from the schema, so it reveals no payload data.
        ValidationErrorKind::Required { property } => format!("{rule} {}", property.as_str().unwrap_or_default()),
        _ if rule.is_empty() => "the schema rejects every value".into(),
        _ => rule.to_string(),
    }
}

fn compile(path: &Path) -> Result<Validator, LoadError> {
    let url = url::Url::from_file_path(std::path::absolute(path)?).map_err(|()| "its path has no URL")?;

    // The `url` crate leaves these characters unescaped in a path, but the validator needs a strict URI, which forbids them.
    let mut uri = url.to_string();
    for character in ['[', ']', '^', '|'] {
        uri = uri.replace(character, &format!("%{:X}", character as u32));
    }

    json_schema::compile(&uri, Draft::Draft202012, load)
}

/// Loads a schema's file, with or without a byte order mark.
fn load(uri: &str) -> Result<serde_json::Value, LoadError> {
    let url = url::Url::parse(uri)?;
    let path = if url.scheme() == "file" { url.to_file_path().ok() } else { None };
    let path =
        path.ok_or("only files can be referenced, so a schema with a relative `$ref` may not have a URL as its `$id`")?;

    let text = postbox_input::text::read(path)?;
    Ok(serde_json::from_str(&text)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schemas(files: &[(&str, &str)]) -> Result<Schemas, SchemasError> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("shared")).unwrap();
        for (name, text) in files {
            std::fs::write(folder.path().join(name), text).unwrap();
        }
        Schemas::read(folder.path())
    }

    #[test]
    fn a_violation_names_the_rule_and_no_payload_data() {
        let order = r#"{
            "properties": {"total": {"$ref": "shared/money.json"}, "by": {"additionalProperties": {"type": "integer"}}},
            "required": ["total"]
        }"#;
        let files = [("order.placed.2.json", order), ("shared/money.json", r#"{"type": "integer"}"#), ("README", "x")];
        let schemas = schemas(&files).unwrap();
        let check = |version, payload: &str| schemas.check_payload("order.placed", version, Some(payload.as_bytes()));

        assert_eq!(check(2, r#"{"total": 10}"#), Ok(()));
        assert_eq!(check(1, r#"{"total": "secret"}"#), Ok(()), "this version has no schema");
        assert_eq!(schemas.check_payload("order.placed", 2, None), Ok(()), "a tombstone");

        for (payload, rule) in [
            (r#"{"total": "secret"}"#, "/properties/total/$ref/type"),
            (r#"{"secret": 1}"#, "/required total"),
            (r#"{"total": 1, "by": {"secret": "secret"}}"#, "/properties/by/additionalProperties/type"),
            ("secret", "invalid JSON"),
        ] {
            let message = check(2, payload).unwrap_err();
            let expected = format!("the payload does not match order.placed.2.json: {rule}");
            assert!(message.starts_with(&expected) && !message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn schemas_can_be_used_inside_catch_unwind() {
        let schemas = schemas(&[("a.1.json", r#"{"required": ["total"]}"#)]).unwrap();
        let event = Event::new("order", "42", "a").json_text("{}");

        assert!(std::panic::catch_unwind(|| schemas.check(&event).is_err()).unwrap());
    }

    /// Floating-point division would reject 19.99, and the `regex` crate has no look-ahead. The file's name has
    /// characters that must be escaped in a URI.
    #[test]
    fn a_price_is_a_multiple_of_a_cent_and_a_pattern_can_look_ahead() {
        let schemas = schemas(&[("a [ü].1.json", r#"{"multipleOf": 0.01, "pattern": "^(?!test)"}"#)]).unwrap();
        let fits = |payload: &str| schemas.check_payload("a [ü]", 1, Some(payload.as_bytes())).is_ok();

        assert_eq!(["19.99", "19.991", r#""live""#, r#""test""#].map(fits), [true, false, true, false]);
    }

    #[test]
    fn invalid_or_misnamed_files_are_rejected() {
        for (name, text, why) in [
            ("a.1.json", r#"{"type": "strnig"}"#, "not a valid JSON Schema"),
            ("a.1.json", "{", "not a valid JSON Schema"),
            ("a.1.json", r#"{"$ref": "https://example.com/money.json"}"#, "not a valid JSON Schema"),
            ("placed.json", "{}", "no event type and version"),
            ("README", "", "has no schema"),
        ] {
            let refused = schemas(&[(name, text)]).err().unwrap_or_else(|| panic!("{name}: {text}"));
            assert!(refused.what.contains(why), "{refused}");
        }
    }
}
