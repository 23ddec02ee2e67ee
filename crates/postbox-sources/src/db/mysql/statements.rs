//! Splits a migration into statements, as the `mysql` client does, and finds the object that each one creates.

/// A table, function, procedure or scheduled event (`CREATE EVENT`) in postbox's database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Object {
    /// In lower case, such as `table`.
    pub(super) kind: String,
    pub(super) name: String,
}

impl std::fmt::Display for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

/// Returns the statements of a script, without line comments and delimiters. Follows `DELIMITER` commands.
pub(super) fn split(script: &str) -> Vec<String> {
    let mut statements = Vec::new();
    let mut current = String::new();
    let mut delimiter = ";";

    // Each round consumes a command, a comment, a delimiter or a token.
    let mut rest = script;
    while let Some(first) = rest.chars().next() {
        let line = &rest[..rest.find('\n').unwrap_or(rest.len())];
        let length = if let Some(new) = line.strip_prefix("DELIMITER ")
            && current.trim().is_empty()
        {
            delimiter = new.split_whitespace().next().unwrap_or(";");
            line.len()
        } else if first == '#' || line.starts_with("-- ") || line.trim_end() == "--" {
            line.len()
        } else if rest.starts_with(delimiter) {
            statements.push(std::mem::take(&mut current));
            delimiter.len()
        } else {
            let length = token_length(rest, first);
            current.push_str(&rest[..length]);
            length
        };
        rest = &rest[length..];
    }

    statements.push(current);
    statements.iter().map(|statement| statement.trim().to_owned()).filter(|statement| !statement.is_empty()).collect()
}

/// The length in bytes of the quoted text, block comment or single character at the start of `text`.
fn token_length(text: &str, first: char) -> usize {
    if text.starts_with("/*") {
        return text.find("*/").map_or(text.len(), |end| end + 2);
    }
    if !matches!(first, '\'' | '"' | '`') {
        return first.len_utf8();
    }

    let quote = first;
    let mut chars = text.char_indices().skip(1);
    while let Some((at, character)) = chars.next() {
        if character == quote {
            return at + 1;
        } else if character == '\\' && quote != '`' {
            chars.next();
        }
    }
    text.len()
}

/// The object that a statement of the form `CREATE KIND {schema}.name` creates. `{schema}` is the migrations'
/// placeholder for the database, and must not have been replaced yet.
pub(super) fn created(statement: &str) -> Option<Object> {
    let mut words = statement.strip_prefix("CREATE ")?.split_whitespace();
    let kind = words.next()?.to_ascii_lowercase();
    let name = words.next()?.strip_prefix("{schema}.")?.split('(').next()?.trim_matches('`');
    ["table", "function", "procedure", "event"].contains(&&*kind).then(|| Object { kind, name: name.to_owned() })
}
