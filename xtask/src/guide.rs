//! `cargo x guide`: builds the guide with mdBook. Every file that the guide links to, directly or indirectly, is
//! included under its repository path so that relative links keep working.

use crate::shell;
use crate::tidy::{join, targets};
use anyhow::{Context, Result};
use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;

const SUMMARY: &str = "docs/guide/SUMMARY.md";
const MDBOOK: &str = "0.5.4";

/// Installs mdBook and builds the book, both under the target directory, then prints the path of the index page.
pub(crate) fn guide() -> Result<()> {
    let target = shell::root().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()));
    let (tools, book) = (target.join("tools"), target.join("guide"));
    if !tools.join("bin/mdbook").exists() {
        let mut install = shell::cargo(&["install", "mdbook", "--version", MDBOOK, "--locked", "--root"]);
        install.arg(&tools).env_remove("RUSTC_WORKSPACE_WRAPPER");
        shell::run(install)?;
    }
    if book.exists() {
        fs::remove_dir_all(&book)?;
    }
    let text = fs::read_to_string(shell::root().join(SUMMARY))?;
    let (mut summary, mut seen, mut waiting) = (text.clone(), BTreeSet::new(), Vec::new());
    for (_, page) in targets(&text) {
        let place = join(SUMMARY, page);
        summary = summary.replace(&format!("({page})"), &format!("({place})"));
        seen.insert(place.clone());
        waiting.push(place);
    }
    summary += "\n# More\n\n";
    while let Some(place) = waiting.pop() {
        let (from, to) = (shell::root().join(&place), book.join("src").join(&place));
        fs::create_dir_all(to.parent().context("the page has no parent directory")?)?;
        fs::copy(&from, to).with_context(|| format!("cannot copy {place}"))?;
        if !place.ends_with(".md") {
            continue;
        }
        for (_, target) in targets(&fs::read_to_string(from)?) {
            let linked = join(&place, target.split('#').next().unwrap_or_default());
            let file = shell::root().join(&linked);
            if target.starts_with('#') || !file.is_file() || !seen.insert(linked.clone()) {
                continue;
            }
            if linked.ends_with(".md") {
                let page = fs::read_to_string(file)?;
                let title = page.lines().next().unwrap_or_default().trim_start_matches("# ");
                writeln!(summary, "- [{title}]({linked})")?;
            }
            waiting.push(linked);
        }
    }
    fs::write(book.join("src/SUMMARY.md"), summary)?;
    fs::write(book.join("book.toml"), "[book]\ntitle = \"postbox\"\n")?;
    let mut build = std::process::Command::new(tools.join("bin/mdbook"));
    build.arg("build").arg(&book);
    shell::run(build)?;
    println!("{}", book.join("book/index.html").display());
    Ok(())
}
