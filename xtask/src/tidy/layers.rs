//! Checks that imports point one way between the layers that ARCHITECTURE.md describes.

use super::Tree;

/// A folder, the path that imports from it start with, and its modules from the lowest layer up.
const STACKS: &[(&str, &str, &[&str])] = &[
    (
        "crates/postbox-relay/src/",
        "crate::",
        &[
            "config",
            "telemetry",
            "receive",
            "streams",
            "service",
            "monitor",
            "http",
            "dashboard",
            "run",
            "verify",
            "commands",
            "cli",
        ],
    ),
    (
        "crates/postbox-sources/src/postgres/",
        "postgres::",
        &["connection", "schema", "state", "admin", "retention", "log"],
    ),
];

/// No module names a higher layer by its absolute path.
pub(super) fn check(tree: &Tree) -> Vec<String> {
    let mut problems = Vec::new();
    for (path, text) in tree.ending(".rs") {
        let Some((folder, prefix, layers)) = STACKS.iter().find(|(folder, ..)| path.starts_with(folder)) else {
            continue;
        };
        let module = path[folder.len()..].split(['/', '.']).next().unwrap_or_default();
        let higher: Vec<&str> = layers.iter().copied().skip_while(|layer| *layer != module).skip(1).collect();
        for (n, line) in text.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//")) {
            for layer in line.split(prefix).skip(1).flat_map(first_segments).filter(|name| higher.contains(name)) {
                problems.push(format!(
                    "{path}:{}: `{module}` must not use `{layer}`; hint: move the shared item down",
                    n + 1
                ));
            }
        }
    }
    problems
}

/// `a` for `a::b`, and `a` and `c` for `{a::b, c}`.
fn first_segments(path: &str) -> impl Iterator<Item = &str> {
    let paths = path.strip_prefix('{').map_or(vec![path], |group| group.split(", ").collect());
    paths.into_iter().filter_map(|path| path.split(|c: char| !c.is_alphanumeric() && c != '_').next())
}

#[cfg(test)]
mod tests {
    use super::super::tests::tree;

    #[test]
    fn an_upward_import_is_found() {
        let problems = |line| super::check(&tree(&[("crates/postbox-relay/src/service/a.rs", line)])).len();
        assert_eq!(["use crate::config::run;", "use crate::{client, streams};"].map(problems), [0, 0]);
        assert_eq!(["use crate::cli::Cli;", "use crate::{escape, http};"].map(problems), [1, 1]);
    }
}
