//! Word substitution, which turns an example about orders or payments into a service for the user's aggregate.

/// The forms in which an aggregate appears in source code.
#[derive(Clone, Copy)]
pub(super) struct Words<'a> {
    pub(super) singular: &'a str,
    pub(super) plural: &'a str,
    pub(super) event: &'a str,
    /// The operation name under which request receipts are stored.
    pub(super) operation: &'a str,
}

impl<'a> Words<'a> {
    /// The action in the audit trail: `placed` for `order.placed`.
    fn action(&self) -> &'a str {
        self.event.split_once('.').map_or("", |(_, action)| action)
    }
}

/// Replaces every form of `old` by the same form of `new`.
pub(super) fn rename(text: &str, old: Words<'_>, new: Words<'_>) -> String {
    let (old_with_article, new_with_article) =
        (format!("{} {}", article(old.singular), old.singular), format!("{} {}", article(new.singular), new.singular));
    let pairs = [
        (old.event, new.event),
        (old.operation, new.operation),
        (&old_with_article, &new_with_article),
        (old.plural, new.plural),
        (old.singular, new.singular),
        (old.action(), new.action()),
    ];
    replace(text, &pairs.map(|(old, new)| both_cases(old, new)).concat())
}

/// Returns a replacement in lowercase and capitalized.
pub(super) fn both_cases(old: &str, new: &str) -> [(String, String); 2] {
    [(old.to_owned(), new.to_owned()), (capitalize(old), capitalize(new))]
}

/// Replaces whole words and parts of identifiers in a single pass. The first matching pair wins.
pub(super) fn replace(text: &str, pairs: &[(String, String)]) -> String {
    let (mut output, mut rest) = (String::new(), text);
    while !rest.is_empty() {
        let before = output.chars().next_back();
        let found = pairs.iter().find(|(old, _)| {
            // In camel case (`placeOrder`), a capital letter also starts a word.
            let begins =
                before.is_none_or(|c| !c.is_alphanumeric() || c.is_lowercase() && old.starts_with(char::is_uppercase));
            let behind = rest.strip_prefix(old.as_str()).filter(|_| begins && !old.is_empty());
            behind.is_some_and(|behind| !behind.starts_with(|c: char| c.is_ascii_lowercase()))
        });
        let (old, new) = match found {
            Some((old, new)) => (old.len(), new.as_str()),
            None => {
                let first = rest.chars().next().map_or(1, char::len_utf8);
                (first, &rest[..first])
            }
        };
        output += new;
        rest = &rest[old..];
    }
    output
}

/// Guesses the indefinite article from the first letter: a user, an order.
pub(super) fn article(singular: &str) -> &'static str {
    if singular.starts_with(['a', 'e', 'i', 'o']) { "an" } else { "a" }
}

pub(super) fn capitalize(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map_or(String::new(), |first| first.to_uppercase().chain(letters).collect())
}

pub(super) fn plural(singular: &str) -> String {
    match singular.strip_suffix('y') {
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{stem}ies"),
        _ if singular.ends_with(['s', 'x', 'z']) || singular.ends_with("ch") || singular.ends_with("sh") => {
            format!("{singular}es")
        }
        _ => format!("{singular}s"),
    }
}
