//! Keeps the original id of another producer's row or document, which need not be a UUID, in the event's headers.

use postbox_engine::internal::ID_HEADER_MARK;
use std::borrow::Cow;

/// Puts the original id in front of the row's headers. Headers that are not an object stay as they are, and fail in
/// routing.
/// `name` is the header for the id, and `None` adds no header.
pub(crate) fn with_id<'a>(headers: &'a str, name: Option<&str>, id: &str) -> Cow<'a, str> {
    let headers = match headers.trim() {
        "" | "null" | "[]" => "{}", // PHP writes an empty map as []
        text => text,
    };
    let (Some(name), Some(members)) = (name, headers.strip_prefix('{')) else { return headers.into() };

    let separator = if members.trim_start().starts_with('}') { "" } else { "," };
    let id = serde_json::to_string(id).expect("a string always serializes");
    // The result is ` {"name":"id",...}`. The mark is a leading space, which tells the engine that the first member is
    // not one of the row's own headers.
    format!("{ID_HEADER_MARK}{{\"{name}\":{id}{separator}{members}").into()
}

#[cfg(test)]
mod tests {
    use crate::shared::id_header::with_id;

    #[test]
    fn the_original_id_joins_the_headers() {
        let add = |headers| with_id(headers, Some("id"), "a\"b");
        assert_eq!(["", "null", " { } "].map(add), [r#" {"id":"a\"b"}"#, r#" {"id":"a\"b"}"#, r#" {"id":"a\"b" }"#]);
        assert_eq!(add(r#"{"n": 1}"#), r#" {"id":"a\"b","n": 1}"#);
        assert_eq!(add("[1]"), "[1]");
    }
}
