//! Looks up a password in libpq's password file, whose lines are `host:port:database:user:password`.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The permission bits of a file's group and of all other users.
const GROUP_AND_OTHERS: u32 = 0o077;

/// The values of a connection, in the order of the file's fields.
pub(crate) type Key<'a> = [&'a str; 4];

/// As in libpq, a file that is unreadable or that other users can access is ignored.
pub(crate) fn password(path: &Path, key: Key<'_>) -> Option<String> {
    let mode = path.metadata().ok()?.permissions().mode();
    if mode & GROUP_AND_OTHERS != 0 {
        tracing::warn!("ignoring {}, which other users can access; hint: run chmod 600 on it", path.display());
        return None;
    }

    find(&postbox_input::text::read(path).ok()?, key)
}

/// The password of the first matching line. A field `*` matches any value.
fn find(text: &str, key: Key<'_>) -> Option<String> {
    let matching = |mut line: &str| {
        for wanted in key {
            let (value, rest) = field(line);
            // The wildcard is looked for in the raw line, because an escaped `\*` matches only an asterisk.
            line = rest.filter(|_| line.starts_with("*:") || value == wanted)?;
        }
        Some(field(line).0)
    };

    text.lines().filter(|line| !line.starts_with('#')).find_map(matching)
}

/// Unescapes the first field. Also returns the text after its colon, if it has one.
fn field(line: &str) -> (String, Option<&str>) {
    let mut chars = line.chars();
    let mut value = String::new();
    loop {
        match chars.next() {
            None => return (value, None),
            Some(':') => return (value, Some(chars.as_str())),
            Some('\\') => value.push(chars.next().unwrap_or('\\')),
            Some(c) => value.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::find;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn the_first_matching_line_gives_its_password(fields in prop::array::uniform5(r"[a:\\*é ]{1,5}")) {
            let [host, port, database, user, password] = &fields;
            let escaped = fields.clone().map(|field| field.replace('\\', r"\\").replace(':', r"\:").replace('*', r"\*"));
            let text = format!("#*:*:*:*:comment\nother:*:*:*:no\n*:*:*\n{}\r\n*:*:*:*:last", escaped.join(":"));

            prop_assert_eq!(find(&text, [host, port, database, user]), Some(password.clone()));
            prop_assert_eq!(find(&text, [host, port, database, "nobody"]), Some("last".into()));
        }
    }
}
