//! Template filters that keep a user's name as text in each output language. Names have no control characters.

use super::choices::{Database, Language};
use std::fmt::Write;

/// A string literal in source code.
pub(super) fn literal(text: &str, language: Language) -> String {
    // Go and Python share TOML's `\U` escape of a whole code point. Java and TypeScript escape UTF-16 units, like JSON.
    match language {
        Language::Go | Language::Python => toml(text),
        Language::Java | Language::Typescript => json(text),
        Language::Rust => double_quoted(text, |c| format!("\\u{{{:x}}}", u32::from(c))),
    }
}

pub(super) fn toml(text: &str) -> String {
    double_quoted(text, |c| format!("\\U{:08x}", u32::from(c)))
}

pub(super) fn json(text: &str) -> String {
    double_quoted(text, |c| {
        c.encode_utf16(&mut [0; 2]).iter().fold(String::new(), |mut escaped, unit| {
            let _ = write!(escaped, "\\u{unit:04x}");
            escaped
        })
    })
}

/// Escapes non-ASCII characters other than letters and digits, because compilers reject some invisible ones.
fn double_quoted(text: &str, escape: impl Fn(char) -> String) -> String {
    let escape_one = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_ascii() || c.is_alphanumeric() => c.to_string(),
        _ => escape(c),
    };
    format!("\"{}\"", text.chars().map(escape_one).collect::<String>())
}

pub(super) fn sql(text: &str, database: Database) -> String {
    // By default, MySQL treats a backslash in a string as an escape.
    let text = if database == Database::Mysql { text.replace('\\', "\\\\") } else { text.to_owned() };
    format!("'{}'", text.replace('\'', "''"))
}

pub(super) fn shell(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
}

/// A Markdown code span.
pub(super) fn code(text: &str) -> String {
    let longest_run = text.split(|c| c != '`').map(str::len).max().unwrap_or(0);
    let fence = "`".repeat(longest_run + 1);
    // The spaces keep a backtick at either end of the text from joining the fence. Markdown removes them.
    let padding = if longest_run > 0 { " " } else { "" };
    format!("{fence}{padding}{text}{padding}{fence}")
}

/// Markdown text in a heading or in the middle of a line.
pub(super) fn prose(text: &str) -> String {
    let mut escaped = String::new();
    for c in text.chars() {
        if "\\`*_[]<>&#~$".contains(c) {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_parses_back() {
        let text = "it's \"é\" \\u0022 😀\u{202e}";
        assert_eq!(serde_json::from_str::<String>(&json(text)).unwrap(), text);
        assert_eq!(format!("key = {}", toml(text)).parse::<::toml::Table>().unwrap()["key"].as_str(), Some(text));
        assert_eq!(sql(r"a'\", Database::Mysql), r"'a''\\'");
        assert_eq!(sql(r"a'\", Database::Sqlite), r"'a''\'");
        assert_eq!(shell("a'$b"), r"'a'\''$b'");
    }

    #[test]
    fn markdown_stays_text() {
        assert_eq!(["a*b", "`a``"].map(code), ["`a*b`", "``` `a`` ```"]);
        assert_eq!(prose("<b>[a](b) *c*"), r"\<b\>\[a\](b) \*c\*");
    }
}
