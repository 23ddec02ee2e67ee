//! Compiles a JSON Schema as people write them: patterns may also use the syntax of Java, Python or Rust, such as `(?i)`.

use fancy_regex::Regex;
use jsonschema::{Draft, Keyword, PatternOptions, PatternSyntax, Retrieve, Uri, ValidationError, Validator};
use serde_json::{Value, json};

/// Why a schema cannot be loaded or compiled.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// What `evaluation_path` starts with in every validation error, because `compile` puts the schema behind a reference.
pub const PATH_PREFIX: &str = "/$ref";

/// `load` reads the schema at `uri`, and those that it refers to. `default` is the draft of a schema that names none.
///
/// # Errors
/// A schema is missing or invalid.
pub fn compile(
    uri: &str,
    default: Draft,
    load: impl Fn(&str) -> Result<Value, Error> + Send + Sync + 'static,
) -> Result<Validator, Error> {
    let root = load(uri)?;
    // `PatternSyntax::Engine` accepts the syntax of fancy-regex instead of JavaScript's. The keyword `pattern` is
    // replaced so that `\d` and `\w` keep JavaScript's meaning all the same.
    let mut options = jsonschema::options()
        .with_retriever(Loader(load))
        .with_pattern_options(PatternOptions::fancy_regex().syntax(PatternSyntax::Engine))
        .with_keyword("pattern", |_, pattern, _| {
            let regex = pattern.as_str().and_then(|pattern| Regex::new(&with_ascii_classes(pattern)).ok());
            let invalid = || ValidationError::custom(format!("{pattern} is not a regular expression"));
            Ok(Box::new(Pattern(regex.ok_or_else(invalid)?)))
        });
    if root.get("$schema").is_none() {
        options = options.with_draft(default);
    }

    // `contentMediaType` and `contentEncoding` only describe a string, so they must not reject a payload.
    options = options.without_content_media_type_support("application/json");
    for encoding in ["base16", "base32", "base32hex", "base64", "base64url"] {
        options = options.without_content_encoding_support(encoding);
    }

    // Schemas of draft 7 use these formats of later drafts.
    for format in ["duration", "uuid"] {
        let later = jsonschema::options().should_validate_formats(true).build(&json!({ "format": format }))?;
        options = options.with_format(format, move |text: &str| later.is_valid(&text.into()));
    }

    // With formats, the meta-schema would refuse every pattern that is not JavaScript's. So the schema is checked without
    // them, and then compiled behind a reference, which the library does not check again.
    options.clone().with_base_uri(uri).should_validate_formats(false).build(&root)?;
    Ok(options.with_draft(default).build(&json!({ "$ref": uri }))?)
}

struct Loader<F>(F);

impl<F: Fn(&str) -> Result<Value, Error> + Send + Sync> Retrieve for Loader<F> {
    fn retrieve(&self, uri: &Uri<String>) -> Result<Value, Error> {
        self.0(uri.as_str())
    }
}

struct Pattern(Regex);

impl<'i> Keyword<'i> for Pattern {
    fn validate(&self, instance: &'i Value) -> Result<(), ValidationError<'i>> {
        if self.is_valid(instance) { Ok(()) } else { Err(ValidationError::custom("does not match the pattern")) }
    }

    fn is_valid(&self, instance: &'i Value) -> bool {
        // A pattern applies only to strings. A match that exceeds the backtracking limit counts as a mismatch.
        instance.as_str().is_none_or(|text| self.0.is_match(text).unwrap_or(false))
    }
}

/// Gives escapes their meaning in JavaScript, which JSON Schema prescribes. In Rust, `\d` and `\w` also match beyond ASCII.
fn with_ascii_classes(pattern: &str) -> String {
    let mut translated = String::new();
    let mut characters = pattern.chars();

    while let Some(character) = characters.next() {
        let escaped = if character == '\\' { characters.next() } else { None };
        match escaped {
            Some('d') => translated.push_str("[0-9]"),
            Some('D') => translated.push_str("[^0-9]"),
            Some('w') => translated.push_str("[A-Za-z0-9_]"),
            Some('W') => translated.push_str("[^A-Za-z0-9_]"),
            // `\cJ` is Ctrl-J, whose code is that of the letter modulo 32.
            Some('c') => translated.extend(characters.next().and_then(|letter| char::from_u32(u32::from(letter) % 32))),
            Some(other) => translated.extend(['\\', other]),
            None => translated.push(character),
        }
    }
    translated
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compiled(schema: Value) -> Result<Validator, Error> {
        compile("file:///a.json", Draft::Draft7, move |_| Ok(schema.clone()))
    }

    #[test]
    fn patterns_and_formats_accept_and_refuse_what_their_authors_mean() {
        for (schema, valid, invalid) in [
            (json!({"pattern": "(?i)^eur$"}), "EUR", "USD"),
            (json!({"pattern": r"\A[[:alpha:]]\pL\z"}), "aü", "1ü"),
            // `\d` must not match an Arabic-Indic digit.
            (json!({"pattern": r"^[\d-]+[^]]$"}), "1-2x", "٣x"),
            (json!({"pattern": "^(?!test)"}), "live", "test"),
            (json!({"format": "uuid"}), "0193a1b2-0000-7000-8000-000000000001", "7"),
            (json!({"contentEncoding": "base32", "maxLength": 1}), "?", "??"),
            // A local reference must still resolve if `$id` differs from the URI of the file.
            (json!({"$id": "urn:a:b", "allOf": [{"$ref": "#/$defs/a"}], "$defs": {"a": {"const": "a"}}}), "a", "b"),
            // The schema's own draft wins. In 2020-12, `format` is only an annotation, so "a" need not be a UUID.
            (
                json!({"$schema": "https://json-schema.org/draft/2020-12/schema", "format": "uuid", "const": "a"}),
                "a",
                "b",
            ),
        ] {
            let validator = compiled(schema.clone()).unwrap();

            assert!(validator.is_valid(&valid.into()), "{schema}");
            assert!(!validator.is_valid(&invalid.into()), "{schema}");
        }
    }

    #[test]
    fn an_invalid_schema_is_refused() {
        for schema in [json!({"pattern": "("}), json!({"type": "text"}), json!({"title": 1})] {
            assert!(compiled(schema.clone()).is_err(), "{schema}");
        }
    }
}
