//! Derives the topic from the routing column, as Kafka Connect's `RegexRouter` does.

use regex_lite::Regex;

/// Debezium's default, which captures the whole value and therefore needs no matching.
pub(super) const DEFAULT_REGEX: &str = "(?<routedByValue>.*)";

pub(super) struct TopicRule {
    /// The pattern anchored at both ends, and as written. `None` for [`DEFAULT_REGEX`].
    regexes: Option<(Regex, Regex)>,
    replacement: Vec<Piece>,
}

/// A part of `topic_replacement`.
enum Piece {
    Text(String),
    Group(usize),
}

impl TopicRule {
    pub(super) fn new(pattern: &str, replacement: &str) -> Result<TopicRule, String> {
        let compile = |text: &str| {
            Regex::new(text).map_err(|error| {
                format!(
                    "`topic_regex` {pattern:?} is not supported: {error}; \
                     hint: rewrite it without look-around, backreferences and Unicode classes"
                )
            })
        };
        let regexes = match pattern {
            DEFAULT_REGEX => None,
            _ => Some((compile(&format!(r"\A(?:{pattern})\z"))?, compile(pattern)?)),
        };

        // The name of each group by its number. Group 0 is the whole match, and has none.
        let groups = match &regexes {
            Some((_, regex)) => regex.capture_names().collect(),
            None => vec![None, Some("routedByValue")],
        };
        let replacement = parse_replacement(replacement, &groups).ok_or_else(|| {
            format!(
                "`topic_replacement` {replacement:?} refers to a group that `topic_regex` does not have; \
                 hint: write $1 or ${{name}} for an existing group"
            )
        })?;
        Ok(TopicRule { regexes, replacement })
    }

    /// The topic for a value of the routing column. A value that does not match the pattern entirely is itself the
    /// topic.
    pub(super) fn topic(&self, route: &str) -> String {
        let mut topic = String::with_capacity(route.len() + 32);
        let Some((whole, regex)) = &self.regexes else {
            self.replace(|_| route, &mut topic);
            return topic;
        };

        // Java tests the whole value, but then replaces the first match, which can be shorter.
        let Some(groups) = regex.captures(route) else { return route.into() };
        if !whole.is_match(route) {
            return route.into();
        }

        let matched = groups.get(0).map_or(0..0, |matched| matched.range());
        topic.push_str(&route[..matched.start]);
        self.replace(|n| groups.get(n).map_or("", |group| group.as_str()), &mut topic);
        topic + &route[matched.end..]
    }

    /// Appends the replacement. `group` gives the text of a group by its number.
    fn replace<'a>(&self, group: impl Fn(usize) -> &'a str, out: &mut String) {
        for piece in &self.replacement {
            match piece {
                Piece::Text(text) => out.push_str(text),
                Piece::Group(n) => out.push_str(group(*n)),
            }
        }
    }
}

/// Parses Java's replacement syntax: `$1`, `${name}`, and a backslash before a literal character.
/// `None` if the syntax is invalid, or refers to a group that `groups` lacks.
fn parse_replacement(mut rest: &str, groups: &[Option<&str>]) -> Option<Vec<Piece>> {
    let mut pieces = Vec::new();
    while let Some(at) = rest.find(['$', '\\']) {
        pieces.push(Piece::Text(rest[..at].into()));
        let after = &rest[at + 1..];
        // `length` is the number of bytes that the piece takes from `after`.
        let (piece, length) = if rest[at..].starts_with('\\') {
            let literal = after.chars().next()?;
            (Piece::Text(literal.into()), literal.len_utf8())
        } else if let Some(named) = after.strip_prefix('{') {
            let (name, _) = named.split_once('}')?;
            (Piece::Group(groups.iter().position(|group| *group == Some(name))?), name.len() + 2)
        } else {
            // Java takes as many digits as still name a group.
            let digits = after.bytes().take_while(u8::is_ascii_digit).count();
            let group = |length: usize| after[..length].parse().ok().filter(|n| *n < groups.len());
            (1..=digits).rev().find_map(|length| Some((Piece::Group(group(length)?), length)))?
        };
        pieces.push(piece);
        rest = &after[length..];
    }
    pieces.push(Piece::Text(rest.into()));
    Some(pieces)
}
