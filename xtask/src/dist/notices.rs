//! Collects the licences of the crates and C libraries in the binary, which must accompany a copy of it.

use crate::shell;
use anyhow::{Context, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The beginnings of the names of licence files, in upper case.
const NAMES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"];

/// Lists each crate with its licence, and then each distinct licence text with the crates that ship it.
pub(super) fn text() -> Result<String> {
    let mut tree = shell::cargo(&["tree", "--locked", "--package=postbox-relay", "--features=full"]);
    // Build dependencies and procedural macros run at compile time, and are not in the binary.
    tree.args(["--edges=normal,no-proc-macro", "--prefix=none"]);
    let tree = shell::output(tree)?;
    // `cargo tree` appends `(*)` to a crate whose dependencies it has already shown.
    let linked = BTreeSet::from_iter(tree.lines().map(|line| line.trim_end_matches(" (*)")));

    let mut notices = String::from("The postbox binary contains these libraries:\n\n");
    let mut users_by_text: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for package in shell::packages()? {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let name = format!("{} v{}", field("name"), field("version"));
        if !linked.contains(name.as_str()) {
            continue; // also skips the workspace's crates, which `cargo tree` prints with their paths
        }

        notices += &format!("{name}: {}\n", field("license"));
        let folder = Path::new(field("manifest_path")).parent().context("a manifest has no folder")?;
        for text in licences(folder, 1)? {
            users_by_text.entry(text).or_default().insert(name.clone());
        }
    }

    // The binary embeds this JavaScript library, of which Cargo knows nothing.
    notices += "uPlot v1.6.32 (the dashboard's charts): MIT\n";
    let licence = super::read("crates/postbox-relay/dashboard/vendor/LICENSE")?;
    users_by_text.entry(licence.trim().into()).or_default().insert("uPlot v1.6.32".into());

    for (text, users) in users_by_text {
        let rule = "=".repeat(80);
        notices += &format!("\n{rule}\n{}\n{rule}\n\n{text}\n", Vec::from_iter(users).join("\n"));
    }
    Ok(notices)
}

/// Reads the licence files in `folder` and `depth` levels below it. A `-sys` crate has its C library in a subfolder.
fn licences(folder: &Path, depth: u8) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_uppercase();

        if entry.path().is_dir() {
            if depth > 0 {
                texts.extend(licences(&entry.path(), depth - 1)?);
            }
        } else if NAMES.iter().any(|start| name.starts_with(start)) {
            texts.push(String::from_utf8_lossy(&fs::read(entry.path())?).trim().to_owned());
        }
    }
    Ok(texts)
}
