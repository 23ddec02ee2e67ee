//! Validates a payload against a JSON Schema. The payload's bytes stay as they are.

use super::json::{Fit, Misfit};
use boon::{Compiler, Draft, ErrorKind, InstanceToken, SchemaIndex, Schemas, SchemeUrlLoader, ValidationError};
use serde_json::Value;

/// The base against which the names of references are resolved. Nothing is loaded from it.
const LOCATION: &str = "registry://postbox/postbox-root";

pub(super) struct JsonSchema {
    schemas: Schemas,
    root: SchemaIndex,
    title: Option<String>,
}

impl JsonSchema {
    pub(super) fn compile(text: &str, imports: &[(String, String)]) -> Result<JsonSchema, String> {
        let parse = |text| serde_json::from_str::<Value>(text).map_err(|error| format!("it is not JSON: {error}"));
        let root = parse(text)?;
        let title = root["title"].as_str().map(Into::into);
        let mut compiler = Compiler::new();
        compiler.set_default_draft(Draft::V7); // as in Confluent's serializer
        compiler.use_loader(Box::new(SchemeUrlLoader::new())); // a schema must not read this host's files
        let location = url::Url::parse(LOCATION).expect("the constant is a URL");
        let base = root["$id"].as_str().and_then(|id| location.join(id).ok()).unwrap_or(location);
        for (name, text) in imports {
            let url = base.join(name).map_err(|_| format!("the name of its reference {name:?} is not a URL"))?;
            compiler.add_resource(url.as_str(), parse(text)?).map_err(|error| error.to_string())?;
        }
        compiler.add_resource(LOCATION, root).map_err(|error| error.to_string())?;
        let mut schemas = Schemas::new();
        let root = compiler.compile(LOCATION, &mut schemas).map_err(|error| format!("{error:#}").replace('\n', " "))?;
        Ok(JsonSchema { schemas, root, title })
    }

    pub(super) fn title(&self) -> Option<&str> {
        self.title.as_deref()
    }

    pub(super) fn validate(&self, payload: &[u8]) -> Fit {
        let value: Value =
            serde_json::from_slice(payload).map_err(|_| Misfit::new("has a number that is out of range"))?;
        self.schemas.validate(&value, self.root).map_err(|error| misfit(&error))
    }
}

/// The library's own messages quote values.
fn misfit(error: &ValidationError<'_, '_>) -> Misfit {
    let has_alternatives = matches!(error.kind, ErrorKind::AnyOf | ErrorKind::OneOf(_));
    if let Some(cause) = error.causes.first().filter(|_| !has_alternatives) {
        return misfit(cause);
    }
    let innermost = match &error.kind {
        ErrorKind::Required { want } => Misfit::new("is missing").in_field(want.first().copied().unwrap_or_default()),
        ErrorKind::AdditionalProperties { got } => {
            Misfit::new("is not in the schema").in_field(got.first().map_or("", |name| name))
        }
        kind => match kind.keyword_path() {
            Some(rule) => Misfit::new(format!("violates the schema's rule `{}`", rule.keyword)),
            None => Misfit::new("is not allowed by the schema"),
        },
    };
    error.instance_location.tokens.iter().rev().fold(innermost, |misfit, token| match token {
        InstanceToken::Prop(name) => misfit.in_field(name),
        InstanceToken::Item(index) => misfit.in_item(*index),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
