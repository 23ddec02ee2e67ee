//! Keeps the public API of the internal crates from growing by accident, because each public item is promised forever.

use super::Tree;

/// The number of `pub` declarations in each internal crate. Change one only for an item that users need.
const PUBLIC_ITEMS: &[(&str, usize)] = &[
    ("postbox-auth", 28),
    ("postbox-engine", 216),
    ("postbox-input", 23),
    ("postbox-postgres", 0),
    ("postbox-sinks", 126),
    ("postbox-sources", 193),
];

const KEYWORDS: &[&str] = &["async", "const", "enum", "fn", "mod", "static", "struct", "trait", "type", "unsafe"];

pub(super) fn check(tree: &Tree) -> Vec<String> {
    PUBLIC_ITEMS.iter().filter_map(|&(name, expected)| problem(tree, name, expected)).collect()
}

fn problem(tree: &Tree, name: &str, expected: usize) -> Option<String> {
    let source = format!("crates/{name}/src/");
    let is_promised = |path: &str| path.strip_prefix(&source).is_some_and(|file| !file.starts_with("internal"));
    let found: usize = tree.ending(".rs").filter(|(path, _)| is_promised(path)).map(|(_, text)| count(text)).sum();
    (found != expected).then(|| {
        format!(
            "{source}lib.rs:1: {found} public items, expected {expected}; hint: keep released items, and put what only \
             sibling crates need into `internal`, or mark it #[doc(hidden)]; for an item that users need, update {}",
            file!()
        )
    })
}

/// Counts the `pub` declarations without `#[doc(hidden)]`. The lint `unreachable_pub` ensures that users can reach them.
fn count(text: &str) -> usize {
    let mut is_hidden = false;
    let mut items = 0;
    for line in text.lines().map(str::trim) {
        let keyword = line.strip_prefix("pub ").and_then(|rest| rest.split(' ').next());
        items += usize::from(!is_hidden && keyword.is_some_and(|keyword| KEYWORDS.contains(&keyword)));
        is_hidden = line == "#[doc(hidden)]" || is_hidden && (line.starts_with("#[") || line.starts_with("///"));
    }
    items
}

#[cfg(test)]
mod tests {
    use super::super::tests::tree;
    use super::*;

    #[test]
    fn only_a_new_promised_item_is_found() {
        let found = |path, text| problem(&tree(&[("crates/a/src/lib.rs", "pub fn old() {}\n"), (path, text)]), "a", 1);
        assert!(found("crates/a/src/new.rs", "impl A {\n    pub async fn new() {}\n}\n").is_some());
        assert!(found("crates/a/src/new.rs", "#[doc(hidden)]\npub fn hidden() {}\npub struct New;\n").is_some());
        assert_eq!(found("crates/a/src/new.rs", "#[doc(hidden)]\n#[derive(Debug)]\npub struct New;\n"), None);
        assert_eq!(found("crates/a/src/new.rs", "pub(crate) fn new() {}\n"), None);
        assert_eq!(found("crates/a/src/internal.rs", "pub fn new() {}\n"), None);
    }
}
