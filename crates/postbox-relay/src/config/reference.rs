//! The default configuration file, which documents every key, and a reader for its layout.
//!
//! `## ` lines describe the table or key that follows. A key's value is its default, unless the description starts with
//! "Required." or ends with "Default: ..". Then the value is an example.

/// The commented default configuration, as `postbox config default` prints it.
pub const DEFAULT_TOML: &str = constcat::concat!(
    include_str!("source.toml"),
    include_str!("wal.toml"),
    include_str!("debezium.toml"),
    include_str!("dynamodb.toml"),
    include_str!("mongodb.toml"),
    include_str!("tenants.toml"),
    include_str!("default.toml"),
    include_str!("registry.toml"),
    postbox_sinks::registry::DEFAULT_TOML,
    include_str!("receive.toml")
);

/// A table header or a key in the default file.
#[cfg_attr(not(test), allow(dead_code, reason = "tests check the descriptions, and render them for the manual"))]
pub(crate) struct Entry {
    pub(crate) table: &'static str,
    /// The key and its value. `None` for the table header.
    pub(crate) setting: Option<(&'static str, &'static str)>,
    pub(crate) description: String,
}

/// All described tables and keys, in the order of the file.
pub(crate) fn entries() -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut table = "";
    let mut description = Vec::new();

    for line in DEFAULT_TOML.lines() {
        if let Some(text) = line.strip_prefix("## ") {
            description.push(text);
            continue;
        }

        // A table or key that is commented out counts as an entry too.
        let line = line.strip_prefix("# ").unwrap_or(line);
        let description = std::mem::take(&mut description).join(" ");
        if let Some(name) = line.strip_prefix('[') {
            table = name.trim_end_matches(']');
        }
        // A description that is followed by a blank line belongs to no entry.
        if !line.is_empty() && !description.is_empty() {
            entries.push(Entry { table, setting: line.split_once(" = "), description });
        }
    }
    entries
}
