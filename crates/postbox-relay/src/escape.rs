//! Escapes text that comes from events, so that it cannot control a terminal, forge a line or mention a chat channel.

/// Control characters, line separators, and the marks that reorder the text around them.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces unsafe characters, except those in `keep`, by their JSON escapes.
fn escape(text: &str, keep: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            _ if !is_unsafe(c) || keep.contains(&c) => escaped.push(c),
            '\n' => escaped.push_str("\\n"),
            _ => escaped.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    escaped
}

/// Text for one line or table cell.
pub(crate) fn line(text: &str) -> String {
    escape(text, &[])
}

/// The first `chars_max` characters of a text, followed by `...` if it has more.
pub(crate) fn shortened(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// A JSON document with the same value. JSON allows C1 controls inside strings, and carriage returns between tokens.
pub(crate) fn json(text: &str) -> String {
    escape(&text.replace('\r', ""), &['\n', '\t'])
}

/// Text for a chat message: Slack's three escapes, inside a code span so that `@channel` and links stay inert.
pub(crate) fn chat(text: &str) -> String {
    let escaped = line(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    format!("`{}`", escaped.replace('`', "'"))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    #[test]
    fn only_unsafe_characters_change() {
        assert_eq!(super::line("é 1\x1b[2J\nFAKE\u{9b}\u{202e}"), r"é 1\u001b[2J\nFAKE\u009b\u202e");
    }

    #[test]
    fn json_keeps_its_value() {
        let text = "{\r\n\t\"a\": \"\u{9b}2J\\n\"}";
        let escaped = super::json(text);

        assert!(!escaped.contains(['\r', '\u{9b}']), "{escaped:?}");
        assert_eq!(escaped.parse::<Value>().unwrap(), text.parse::<Value>().unwrap());
    }
}
