//! Validates payloads against a directory of JSON Schemas. Used by applications before publishing, and by the relay.

use crate::{Event, EventError};
use boon::{Compiler, ErrorKind, OutputError, SchemaIndex, UrlLoader, ValidationError};
use std::collections::HashMap;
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
    compiled: boon::Schemas,
    /// By event type, then by version.
    by_type: HashMap<String, HashMap<i32, SchemaIndex>>,
}

/// The schema directory could not be loaded.
#[derive(Debug, thiserror::Error)]
#[error("{what}; hint: {remedy}")]
pub struct SchemasError {
    /// A description of the problem.
    pub what: String,
    /// How to fix the problem.
    pub remedy: &'static str,
}

impl Schemas {
    /// Compiles every `TYPE.VERSION.json` file in `folder`. Put shared `$ref` targets in subdirectories.
    ///
    /// # Errors
    /// Fails if the directory is unreadable or has no schemas, or if a `.json` file is misnamed or not a valid schema.
    pub fn read(folder: &Path) -> Result<Schemas, SchemasError> {
        let invalid = |what: String, remedy| SchemasError { what, remedy };
        let listed = std::fs::read_dir(folder).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let listed = listed
            .map_err(|error| invalid(format!("{}: {error}", folder.display()), "specify a readable directory"))?;
        let (mut compiled, mut compiler, mut by_type) = (boon::Schemas::new(), Compiler::new(), HashMap::new());
        compiler.use_loader(Box::new(TextFiles));
        for path in
            listed.into_iter().map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|e| e == "json"))
        {
            let shown = path.display();
            let name = path.file_stem().and_then(|stem| stem.to_str()?.rsplit_once('.'));
            let Some((event_type, version)) =
                name.and_then(|(name, version)| Some((name, version.parse::<i32>().ok()?)))
            else {
                let remedy = "use a name like order.placed.1.json, or move a shared schema into a subdirectory";
                return Err(invalid(format!("{shown} has no event type and version in its name"), remedy));
            };
            let index = compiler.compile(&path.to_string_lossy(), &mut compiled);
            let index = index.map_err(|error| {
                let what = format!("{shown} is not a valid JSON Schema: {error:#}");
                invalid(what, "fix or remove the file")
            })?;
            by_type.entry(event_type.to_owned()).or_insert_with(HashMap::new).insert(version, index);
        }
        if by_type.is_empty() {
            let remedy = "add one file per event type and version, such as order.placed.1.json";
            return Err(invalid(format!("{} has no schema files", folder.display()), remedy));
        }
        Ok(Schemas { compiled, by_type })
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
        self.compiled.validate(&value, *schema).map_err(|error| mismatch(violated_rule(&error)))
    }
}

/// Returns the location of the violated rule in the schema, such as `/properties/total/type`. The location in the
/// payload is omitted, because object keys can be personal data.
fn violated_rule(error: &ValidationError<'_, '_>) -> String {
    let output = error.basic_output();
    let OutputError::Branch(rules) = &output.error else { return "the schema rejects every value".into() };
    let Some(first) = rules.first() else { return "the schema rejects every value".into() };
    match &first.error {
        OutputError::Leaf(ErrorKind::Required { want }) => format!("{} {}", first.keyword_location, want.join(", ")),
        _ => first.keyword_location.clone(),
    }
}

/// Loads schemas and the files that they refer to. Unlike the default loader, it accepts a byte order mark.
struct TextFiles;

impl UrlLoader for TextFiles {
    fn load(&self, url: &str) -> Result<serde_json::Value, Box<dyn std::error::Error>> {
        let path =
            Some(url::Url::parse(url)?).filter(|url| url.scheme() == "file").and_then(|url| url.to_file_path().ok());
        Ok(serde_json::from_str(&postbox_input::text::read(path.ok_or("only files can be referenced")?)?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schemas(files: &[(&str, &str)]) -> Result<Schemas, SchemasError> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("shared")).unwrap();
        files.iter().for_each(|(name, text)| std::fs::write(folder.path().join(name), text).unwrap());
        Schemas::read(folder.path())
    }

    #[test]
    fn an_event_must_fit_the_schema_of_its_type_and_version_and_no_word_of_it_is_told() {
        let order = r#"{"properties": {"total": {"$ref": "shared/money.json"}, "by": {"additionalProperties": {"type": "integer"}}},
            "required": ["total"]}"#;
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
            let said = check(2, payload).unwrap_err();
            let whole = format!("the payload does not match order.placed.2.json: {rule}");
            assert!(said.starts_with(&whole) && !said.contains("secret"), "{said}");
        }
    }

    #[test]
    fn a_file_that_is_no_schema_or_says_no_version_is_refused_by_name() {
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
