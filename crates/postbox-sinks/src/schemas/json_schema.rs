//! Validates a payload against a JSON Schema. The payload's bytes stay as they are.

use super::json::{Fit, Mismatch};
use jsonschema::error::ValidationErrorKind;
use jsonschema::paths::LocationSegment;
use jsonschema::{Draft, ValidationError, Validator};
use postbox_input::internal::json_schema;
use serde_json::Value;
use std::collections::HashMap;
use url::Url;

/// The base against which the names of references are resolved. Nothing is loaded from it.
const LOCATION: &str = "registry://postbox/postbox-root";

pub(super) struct JsonSchema {
    validator: Validator,
    title: Option<String>,
}

impl JsonSchema {
    /// `imports` has the name and text of each referenced schema. Like a `$ref`, a name is relative to the root's `$id`.
    pub(super) fn compile(text: &str, imports: &[(String, String)]) -> Result<JsonSchema, String> {
        let parse = |text| serde_json::from_str::<Value>(text).map_err(|error| format!("it is not JSON: {error}"));
        let root = parse(text)?;
        let title = root["title"].as_str().map(Into::into);

        let location = Url::parse(LOCATION).expect("the constant is a URL");
        let base = root["$id"].as_str().and_then(|id| location.join(id).ok()).unwrap_or_else(|| location.clone());
        let mut references = HashMap::from([(location, root)]);
        for (name, text) in imports {
            let url = base.join(name).map_err(|_| format!("the name of its reference {name:?} is not a URL"))?;
            references.insert(url, parse(text)?);
        }

        // A schema must not read this host's files, or the network. The default draft is that of Confluent's serializer.
        let load =
            move |uri: &str| Ok(references.get(&Url::parse(uri)?).ok_or("`references` does not name it")?.clone());
        let validator = json_schema::compile(LOCATION, Draft::Draft7, load).map_err(|error| error.to_string())?;
        Ok(JsonSchema { validator, title })
    }

    /// The counterpart of an Avro record's name.
    pub(super) fn title(&self) -> Option<&str> {
        self.title.as_deref()
    }

    pub(super) fn validate(&self, payload: &[u8]) -> Fit {
        // The caller has checked the syntax with `Json::parse`, which accepts numbers of any size.
        let value: Value =
            serde_json::from_slice(payload).map_err(|_| Mismatch::new("has a number that is out of range"))?;
        self.validator.validate(&value).map_err(|error| mismatch(&error))
    }
}

/// Describes a violation without the library's message, which quotes values.
fn mismatch(error: &ValidationError<'_>) -> Mismatch {
    let innermost = match error.kind() {
        ValidationErrorKind::Required { property } => {
            Mismatch::new("is missing").in_field(property.as_str().unwrap_or_default())
        }
        ValidationErrorKind::AdditionalProperties { unexpected } => {
            Mismatch::new("is not in the schema").in_field(unexpected.first().map_or("", |name| name))
        }
        ValidationErrorKind::FalseSchema => Mismatch::new("is not allowed by the schema"),
        kind => Mismatch::new(format!("violates the schema's rule `{}`", kind.keyword())),
    };

    error.instance_path().iter().rev().fold(innermost, |mismatch, step| match step {
        LocationSegment::Property(name) => mismatch.in_field(&name),
        LocationSegment::Index(index) => mismatch.in_item(index),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_price_is_a_multiple_of_a_cent_and_a_pattern_can_look_ahead() {
        let text = r#"{"multipleOf": 0.01, "pattern": "^(?!test)", "contentMediaType": "application/json"}"#;
        let schema = JsonSchema::compile(text, &[]).unwrap();
        let fits = |payload: &str| schema.validate(payload.as_bytes()).is_ok();

        // Most prices have no exact binary form, yet all must pass. The factor 997 spreads them up to about 100,000.
        assert!((0..10_000).all(|cents| fits(&format!("{}.{:02}", cents * 997 / 100, cents % 100))));
        // The string `live` passes although its content is not JSON, because `contentMediaType` is not enforced.
        assert_eq!(["19.99", "19.991", r#""live""#, r#""test""#].map(fits), [true, false, true, false]);
    }

    #[test]
    fn a_violation_names_the_field_and_not_its_value() {
        let text = r#"{"additionalProperties": false, "required": ["lines"],
            "properties": {"lines": {"items": {"$ref": "line.json"}}}}"#;
        let line = r#"{"properties": {"state": {"enum": ["open"]}}}"#;
        let schema = JsonSchema::compile(text, &[("line.json".into(), line.into())]).unwrap();
        let error = |payload: &str| schema.validate(payload.as_bytes()).unwrap_err().to_string();

        assert_eq!(schema.validate(br#"{"lines": [{"state": "open"}]}"#), Ok(()));
        assert_eq!(error(r#"{"lines": [{"state": "secret"}]}"#), "$.lines[0].state violates the schema's rule `enum`");
        assert_eq!(error(r#"{"lines": [], "note": "secret"}"#), "$.note is not in the schema");
        assert_eq!(error("{}"), "$.lines is missing");

        assert!(JsonSchema::compile(r#"{"$ref": "file:///etc/schema.json"}"#, &[]).is_err());
    }
}
