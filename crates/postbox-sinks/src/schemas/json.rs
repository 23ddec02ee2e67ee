//! Parses a payload for the encoders, and defines the error for a value that does not fit its schema.
//!
//! The parsed document keeps each number's digits and the order of each object's members.

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;

/// Bounds the stack, for encoding and for decoding.
pub(super) const DEPTH_MAX: usize = 64;

/// A name in a path is cut to this length.
const NAME_CHARS_MAX: usize = 60;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Json<'a> {
    Null,
    Bool(bool),
    Number(&'a str),
    String(Cow<'a, str>),
    Array(Vec<Json<'a>>),
    /// No name occurs twice.
    Object(Vec<(Cow<'a, str>, Json<'a>)>),
}

/// Why a payload does not fit its schema. It names fields, and never quotes a value.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Mismatch {
    /// The steps from the value up to the root.
    path: Vec<String>,
    problem: String,
}

/// The result of fitting a value to its schema.
pub(super) type Fit<T = ()> = Result<T, Mismatch>;

impl Mismatch {
    pub(super) fn new(problem: impl Into<String>) -> Mismatch {
        Mismatch { path: Vec::new(), problem: problem.into() }
    }

    pub(super) fn expected(kind: &str, found: &Json<'_>) -> Mismatch {
        Mismatch::new(format!("is {}, but must be {kind}", found.kind()))
    }

    pub(super) fn in_field(mut self, name: &str) -> Mismatch {
        let shortened = String::from_iter(name.chars().take(NAME_CHARS_MAX));
        self.path.push(format!(".{}", shortened.escape_debug()));
        self
    }

    pub(super) fn in_item(mut self, index: usize) -> Mismatch {
        self.path.push(format!("[{index}]"));
        self
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = String::from_iter(self.path.iter().rev().map(String::as_str));
        write!(f, "${path} {}", self.problem)
    }
}

/// Borrows a string that has no escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// An object's members in their order, with any repeated names, which a map would hide. It is also its own visitor.
struct Members<'a>(Vec<(Text<'a>, &'a RawValue)>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Members(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Members<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Members<'de>, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

impl<'a> Json<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Fit<Json<'a>> {
        let text = std::str::from_utf8(bytes).map_err(|_| Mismatch::new("is not JSON"))?;
        Json::from_text(text.trim_ascii(), 0)
    }

    /// Only a raw value has the digits of a number, so each level is parsed on its own.
    fn from_text(text: &'a str, depth: usize) -> Fit<Json<'a>> {
        let invalid = |_| Mismatch::new("is not valid JSON");
        Ok(match text.as_bytes().first() {
            _ if depth > DEPTH_MAX => return Err(Mismatch::new(format!("is nested deeper than {DEPTH_MAX} levels"))),
            Some(b'{') => Json::object(serde_json::from_str(text).map_err(invalid)?, depth)?,
            Some(b'[') => {
                let items: Vec<&RawValue> = serde_json::from_str(text).map_err(invalid)?;
                let item =
                    |(n, item): (usize, &'a RawValue)| Json::from_text(item.get(), depth + 1).map_err(|e| e.in_item(n));
                Json::Array(items.into_iter().enumerate().map(item).collect::<Fit<_>>()?)
            }
            Some(b'"') => Json::String(serde_json::from_str::<Text<'_>>(text).map_err(invalid)?.0),
            _ => match serde_json::from_str::<&RawValue>(text).map_err(invalid)?.get() {
                "null" => Json::Null,
                "true" => Json::Bool(true),
                "false" => Json::Bool(false),
                number => Json::Number(number),
            },
        })
    }

    fn object(Members(members): Members<'a>, depth: usize) -> Fit<Json<'a>> {
        let mut names = Vec::from_iter(members.iter().map(|(name, _)| &*name.0));
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(Mismatch::new("occurs twice").in_field(pair[0]));
        }

        let member = |(Text(name), value): (Text<'a>, &'a RawValue)| match Json::from_text(value.get(), depth + 1) {
            Ok(value) => Ok((name, value)),
            Err(mismatch) => Err(mismatch.in_field(&name)),
        };
        members.into_iter().map(member).collect::<Fit<_>>().map(Json::Object)
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        if let Json::String(text) = self { Some(text) } else { None }
    }

    /// The value of a string, in either base64 alphabet.
    pub(super) fn base64(&self) -> Fit<Vec<u8>> {
        use base64::prelude::{BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD, Engine};

        let text = self.as_str().ok_or_else(|| Mismatch::expected("a base64 string", self))?.trim_end_matches('=');
        let bytes = BASE64_STANDARD_NO_PAD.decode(text).or_else(|_| BASE64_URL_SAFE_NO_PAD.decode(text));
        bytes.map_err(|_| Mismatch::new("is not base64"))
    }

    pub(super) fn kind(&self) -> &'static str {
        match self {
            Json::Null => "null",
            Json::Bool(_) => "a boolean",
            Json::Number(_) => "a number",
            Json::String(_) => "a string",
            Json::Array(_) => "an array",
            Json::Object(_) => "an object",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_digits_and_errors_have_a_path() {
        assert_eq!(Json::parse(b" [1.10e400] ").unwrap(), Json::Array(vec![Json::Number("1.10e400")]));

        let error = |text: &str| Json::parse(text.as_bytes()).unwrap_err().to_string();
        assert_eq!(error(r#"{"a": [0, {"b": 1, "b": 2}]}"#), "$.a[1].b occurs twice");
        // Half of a surrogate pair fails only when its string is decoded, so the error has a path.
        assert_eq!(error(r#"{"a": "\ud800"}"#), "$.a is not valid JSON");
        assert!(error(&("[".repeat(100_000) + &"]".repeat(100_000))).ends_with("deeper than 64 levels"));
        assert_eq!(["", "1 2", "nul"].map(error), ["$ is not valid JSON"; 3]);
    }
}
