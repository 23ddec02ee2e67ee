//! `cargo x version`: sets postbox's version in the crates, the libraries, the chart, the examples and the manual.
//!
//! It goes by the text around a number, because a dependency or a page about an earlier release may have the same one.

use crate::shell;
use crate::tidy::Tree;
use anyhow::{Context, Result, ensure};
use serde_json::json;
use std::ops::Range;

/// The end of a file's path, and the text before the version in such files. White space does not count in that text, and
/// `*` stands for the rest of a package's name.
const PLACES: &[(&str, &str)] = &[
    ("Cargo.toml", "[workspace.package] version = \""),
    ("Cargo.toml", "crates/postbox*\", version = \"="),
    ("Cargo.lock", "name = \"postbox*\" version = \""),
    ("Cargo.lock", "name = \"xtask*\" version = \""),
    ("Cargo.lock", "name = \"embedded\" version = \""),
    ("pyproject.toml", "name = \"postbox\" version = \""),
    ("package.json", "\"name\": \"postbox\", \"version\": \""),
    ("pom.xml", "<groupId>postbox</groupId> <artifactId>*</artifactId> <version>"),
    ("go.mod", "postbox* v"),
    ("clients/go/tasks", "version="),
    ("Chart.yaml", "version:"),
    ("Chart.yaml", "appVersion: \""),
    (".md", "<artifactId>postbox*</artifactId> <version>"),
    (".md", "postbox*@v"),
    (".md", "postbox*-"),
    ("operate/helm.md", "with the tag `"),
];

/// Without a new version, it prints the present one.
pub(crate) fn run(new: Option<&str>) -> Result<()> {
    let tree = Tree::of_repository()?;
    let Some(new) = new.map(|new| new.trim_start_matches('v')) else {
        println!("{}", json!({ "version": current(&tree)? }));
        return Ok(());
    };
    ensure!(is_version(new), "{new:?} is not a version; hint: use three numbers, as in 1.2.3");

    let mut files = 0;
    for (path, text) in tree.files() {
        let updated = with_version(path, text, new);
        if updated != text {
            std::fs::write(shell::root().join(path), updated).with_context(|| format!("cannot write {path}"))?;
            files += 1;
        }
    }

    println!("{}", json!({ "version": new, "files": files }));
    Ok(())
}

/// A rule of `cargo x tidy`: every place has the workspace's version.
pub(crate) fn check(tree: &Tree) -> Vec<String> {
    let version = current(tree).unwrap_or_default();

    let outdated = tree.files().filter(|(path, text)| places(path, text).into_iter().any(|at| text[at] != *version));
    outdated.map(|(path, _)| format!("{path}:1: another version; hint: run `cargo x version {version}`")).collect()
}

fn current(tree: &Tree) -> Result<&str> {
    let manifest = tree.get("Cargo.toml").unwrap_or_default();
    let first = places("Cargo.toml", manifest).into_iter().next().context("Cargo.toml has no version")?;
    Ok(&manifest[first])
}

/// The packagers of the five languages agree on no other form.
fn is_version(text: &str) -> bool {
    let is_number = |part: &str| part.parse::<u32>().is_ok_and(|number| number.to_string() == part);
    text.split('.').count() == 3 && text.split('.').all(is_number)
}

fn with_version(path: &str, text: &str, version: &str) -> String {
    let mut updated = text.to_owned();
    // Replacing from the end keeps the earlier offsets valid if the new version has another length.
    for place in places(path, text).into_iter().rev() {
        updated.replace_range(place, version);
    }
    updated
}

/// Where postbox's version stands in a file.
fn places(path: &str, text: &str) -> Vec<Range<usize>> {
    let patterns = Vec::from_iter(PLACES.iter().filter(|(end, _)| path.ends_with(end)).map(|(_, pattern)| *pattern));
    if patterns.is_empty() {
        return Vec::new();
    }

    let mut places = Vec::new();
    let mut start = 0;
    // Each piece is a run of digits and dots, which may be empty, followed by one other character.
    for piece in text.split_inclusive(|character: char| !character.is_ascii_digit() && character != '.') {
        let number = piece.trim_end_matches(|character: char| !character.is_ascii_digit());
        if is_version(number) && patterns.iter().any(|pattern| ends_with(&text[..start], pattern)) {
            places.push(start..start + number.len());
        }
        start += piece.len();
    }
    places
}

/// Whether the text ends with a pattern of `PLACES`. Each call matches the pattern's last character.
fn ends_with(text: &str, pattern: &str) -> bool {
    let pattern = pattern.trim_end();
    let text = text.trim_end();
    let Some(last) = pattern.chars().last() else { return true };
    let before = &pattern[..pattern.len() - 1];

    if last != '*' {
        return text.strip_suffix(last).is_some_and(|rest| ends_with(rest, before));
    }

    // The text before `*` can be part of the name too, as in `postbox*`, so every length of the rest is tried.
    let name_start =
        text.trim_end_matches(|character: char| character.is_ascii_alphanumeric() || "-/".contains(character));
    (name_start.len()..=text.len()).any(|end| ends_with(&text[..end], before))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_version_of_postbox_changes() {
        for (path, template) in [
            ("Cargo.lock", "name = \"other\"\nversion = \"1.2.3\"\n\nname = \"postbox-auth\"\nversion = \"@\"\n"),
            ("a/go.mod", "\tpostbox/postboxgorm v@\n\tother v1.2.3\n"),
            ("a.md", "Since postbox 1.2.3, install postbox-@.tgz or postbox-go-@.tar.gz."),
        ] {
            assert_eq!(with_version(path, &template.replace('@', "1.2.3"), "1.10.0"), template.replace('@', "1.10.0"));
        }
    }

    #[test]
    fn other_forms_are_refused() {
        assert!(["", "1.2", "1.2.3.4", "1.02.3", "1.2.3-rc1", "1.+2.3"].iter().all(|text| !is_version(text)));
    }
}
