//! Lints for documents: the changelog's unreleased section, the structure of decision records, broken links, and the
//! manual's index.

use super::Tree;

/// Checks that the changelog has an `[Unreleased]` section.
pub(super) fn changelog(tree: &Tree) -> Vec<String> {
    let text = tree.get("CHANGELOG.md").unwrap_or_default();
    if text.lines().any(|line| line.starts_with("## [Unreleased]")) {
        return Vec::new();
    }

    vec!["CHANGELOG.md:1: missing `## [Unreleased]`; hint: add the section and list user-visible changes there".into()]
}

const SECTIONS: [&str; 4] = ["## Decision", "## Context", "## Why", "## What would reopen it"];

/// Checks that each decision record has all required sections and a unique four-digit number.
pub(super) fn decisions(tree: &Tree) -> Vec<String> {
    let mut problems = Vec::new();
    for (path, text) in tree.ending(".md").filter(|(path, _)| path.starts_with("docs/internals/decisions/")) {
        let has = |section: &str| text.lines().any(|l| l.starts_with(section));
        let missing = SECTIONS.iter().filter(|section| !has(section));
        problems.extend(missing.map(|section| format!("{path}:1: missing required section `{section}`")));

        let number = path.trim_start_matches("docs/internals/decisions/").split('-').next().unwrap_or_default();
        let has_four_digits = number.len() == 4 && number.bytes().all(|byte| byte.is_ascii_digit());
        if !has_four_digits {
            problems.push(format!("{path}:1: invalid file name; hint: use NNNN-title.md"));
        }

        let same_number =
            tree.files().filter(|(p, _)| p.starts_with(&format!("docs/internals/decisions/{number}-"))).count();
        if same_number > 1 {
            problems.push(format!("{path}:1: duplicate decision number {number}; hint: use the next free number"));
        }
    }
    problems
}

/// Checks that each relative Markdown link points to an existing file, and its anchor to an existing heading.
pub(super) fn links(tree: &Tree) -> Vec<String> {
    let mut problems = Vec::new();
    for (path, text) in tree.ending(".md") {
        for (n, target) in targets(text) {
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() { path.to_string() } else { join(path, file) };
            let links_to_heading = !anchor.is_empty() && file.ends_with(".md");

            if !tree.has(&file) {
                problems.push(format!("{path}:{n}: broken link to `{target}`"));
            } else if links_to_heading && !tree.get(&file).is_some_and(|page| has_heading(page, anchor)) {
                problems.push(format!("{path}:{n}: `{file}` has no heading `#{anchor}`"));
            }
        }
    }
    problems
}

const INDEX: &str = "docs/README.md";

/// Checks that the index links to each page of the manual. The decision records have a list of their own.
pub(super) fn index(tree: &Tree) -> Vec<String> {
    let links = targets(tree.get(INDEX).unwrap_or_default());
    let listed = Vec::from_iter(links.iter().map(|(_, target)| join(INDEX, target)));

    let is_page = |path: &str| path.starts_with("docs/") && path != INDEX && !path.contains("/decisions/");
    let unlisted = tree.ending(".md").filter(|(path, _)| is_page(path) && !listed.iter().any(|page| page == path));
    unlisted.map(|(path, _)| format!("{path}:1: the index does not list this page; hint: add it to {INDEX}")).collect()
}

/// The relative targets of `](target)` outside code, with their lines.
fn targets(text: &str) -> Vec<(usize, &str)> {
    let mut is_in_code = false;
    let mut found = Vec::new();
    for (n, line) in text.lines().enumerate() {
        if line.trim_start().starts_with("```") {
            is_in_code = !is_in_code;
        } else if !is_in_code {
            let all = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
            let relative = all.filter(|target| !target.contains("://") && !target.starts_with("mailto:"));
            found.extend(relative.map(|target| (n + 1, target)));
        }
    }
    found
}

/// Resolves `target` relative to the file `from`, removing `.` and `..`.
fn join(from: &str, target: &str) -> String {
    let mut parts: Vec<&str> = from.split('/').collect();
    parts.pop();

    for name in target.trim_end_matches('/').split('/') {
        match name {
            "." => {}
            ".." => {
                parts.pop();
            }
            name => parts.push(name),
        }
    }
    parts.join("/")
}

/// Derives anchors as GitHub does: in lower case, without punctuation, and with hyphens for spaces.
fn has_heading(text: &str, anchor: &str) -> bool {
    let slug = |heading: &str| -> String {
        let title = heading.trim_start_matches('#').trim().to_lowercase();
        title
            .chars()
            .filter(|c| c.is_alphanumeric() || "-_ ".contains(*c))
            .map(|c| if c == ' ' { '-' } else { c })
            .collect()
    };
    text.lines().any(|l| l.starts_with('#') && slug(l) == anchor)
}

#[cfg(test)]
mod tests {
    use super::super::tests::tree;
    use super::*;

    #[test]
    fn a_changelog_without_unreleased_is_found() {
        assert_eq!(changelog(&tree(&[("CHANGELOG.md", "# Changelog\n\n## [Unreleased]\n")])).len(), 0);
        assert_eq!(changelog(&tree(&[("CHANGELOG.md", "# Changelog\n\n## 0.1.0\n")])).len(), 1);
        assert_eq!(changelog(&tree(&[])).len(), 1);
    }

    #[test]
    fn a_decision_without_a_section_is_found() {
        let whole = SECTIONS.join("\n\ntext\n\n");
        assert_eq!(decisions(&tree(&[("docs/internals/decisions/0001-a.md", &whole)])).len(), 0);

        for section in SECTIONS {
            let planted = whole.replace(section, "## Other");
            assert_eq!(decisions(&tree(&[("docs/internals/decisions/0001-a.md", &planted)])).len(), 1, "{section}");
        }

        assert_eq!(decisions(&tree(&[("docs/internals/decisions/first.md", &whole)])).len(), 1);
        let same_number = tree(&[
            ("docs/internals/decisions/0001-a.md", &whole[..]),
            ("docs/internals/decisions/0001-b.md", &whole[..]),
        ]);
        assert_eq!(decisions(&same_number).len(), 2);
    }

    #[test]
    fn a_page_outside_the_index_is_found() {
        let with_index = |text| index(&tree(&[(INDEX, text), ("docs/start/a.md", "# A\n")]));
        assert_eq!(with_index("[A](start/a.md)").len(), 0);
        assert_eq!(with_index("# Manual").len(), 1);
    }

    #[test]
    fn a_broken_link_is_found() {
        let page = |link: &str| {
            links(&tree(&[("docs/a.md", &format!("see [it]({link}).")[..]), ("b.md", "# The Part, two\n")]))
        };

        for fine in ["../b.md", "../b.md#the-part-two", "../docs", "https://example.com/x"] {
            assert_eq!(page(fine), [""; 0], "{fine}");
        }
        for planted in ["b.md", "../b.md#the-part", "../c.md"] {
            assert_eq!(page(planted).len(), 1, "{planted}");
        }

        let code = tree(&[("a.md", "```\n[x](nowhere.md)\n```\n")]);
        assert_eq!(links(&code).len(), 0, "code is not a link");
    }
}
