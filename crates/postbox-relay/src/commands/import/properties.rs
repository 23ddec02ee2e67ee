//! Parses Java properties as `java.util.Properties.load` does, and trims the values as Kafka Connect does.

use super::options::Options;

const BLANK: [char; 3] = [' ', '\t', '\u{c}'];

/// If a name repeats, the last value applies.
pub(super) fn parse(text: &str) -> Result<Options, String> {
    let text = text.replace("\r\n", "\n");
    let mut lines = text.split(['\n', '\r']).map(|line| line.trim_start_matches(BLANK)).zip(1..);

    let mut options = Options::new();
    while let Some((first, number)) = lines.next() {
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }

        let mut line = first.to_owned();
        while is_continued(&line) {
            line.pop();
            line.extend(lines.next().map(|(next, _)| next));
        }

        let (name, value) = split(&line);
        let (name, value) = unescape(name).zip(unescape(value)).ok_or_else(|| {
            format!("line {number} has an invalid \\u escape; hint: write a literal backslash as two backslashes")
        })?;
        options.insert(name, value.trim().to_owned());
    }
    Ok(options)
}

/// Whether the line ends with a backslash that is not itself escaped.
fn is_continued(line: &str) -> bool {
    line.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

/// The name ends at the first `=`, `:` or blank that is not escaped.
fn split(line: &str) -> (&str, &str) {
    let mut escaped = false;
    let end = line.find(|c| {
        let ends = !escaped && (c == '=' || c == ':' || BLANK.contains(&c));
        escaped = !escaped && c == '\\';
        ends
    });

    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANK);
    (name, rest.strip_prefix(['=', ':']).unwrap_or(rest))
}

fn unescape(text: &str) -> Option<String> {
    // A `\u` escape is one UTF-16 code unit, so a character may take two of them.
    let mut units = Vec::new();
    let mut characters = text.chars();

    while let Some(character) = characters.next() {
        let escaped = if character == '\\' { characters.next() } else { None };
        let character = match escaped {
            Some('u') => {
                let (digits, rest) = characters.as_str().split_at_checked(4)?;
                units.push(u16::from_str_radix(digits, 16).ok()?);
                characters = rest.chars();
                continue;
            }
            Some('t') => '\t',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('f') => '\u{c}',
            Some(literal) => literal,
            None => character,
        };
        units.extend_from_slice(character.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        // `\PC` matches printable characters. The separator may end with a backslash that continues the line.
        #[test]
        fn escaped_text_is_read_back(name in "\\PC{1,8}", value in "\\PC{0,8}", separator in " ?[=: ] ?(\\\\\r?\n )?") {
            let escaped = |text: &str| text.encode_utf16().map(|unit| format!("\\u{unit:04x}")).collect::<String>();
            let options = super::parse(&format!("# comment\n{}{separator}{}\n", escaped(&name), escaped(&value))).unwrap();
            prop_assert_eq!(Vec::from_iter(options), [(name, value.trim().to_owned())]);
        }

        #[test]
        fn only_a_unicode_escape_can_be_invalid(text in "[\\\\u0é=:# \r\n]{0,20}") {
            prop_assert!(super::parse(&text).is_ok() || text.contains('u'));
        }
    }
}
