//! Compares the values in the table of limits with the product. A row is found by an identifier in it, so its wording is
//! free to change.

use crate::support::harness::Folder;
use crate::support::site::{Server, Site};
use postbox_testkit::page;

const LIMITS: &str = "docs/reference/limits.md";

/// The second cell of the row that contains `identifier`, without digit separators.
fn value(identifier: &str) -> String {
    let row = page(LIMITS).lines().find(|line| line.starts_with('|') && line.contains(identifier));
    row.expect(identifier).split(" | ").nth(1).unwrap().replace(',', "")
}

fn number(identifier: &str) -> usize {
    value(identifier).split(' ').next().unwrap().parse().unwrap()
}

#[test]
fn documented_limits_match_the_default_configuration() {
    let defaults = Folder::new().ok(&["config", "default"]).stdout;
    // This section's table has the columns Limit, Default and Setting first. Its header row is skipped.
    let section = page(LIMITS).split("\n## ").find(|section| section.contains("`relay.lease`")).unwrap();
    let rows: Vec<&str> = section.lines().filter(|line| line.starts_with("| ")).skip(1).collect();
    assert!(!rows.is_empty());

    for row in rows {
        let cells: Vec<&str> = row.split(" | ").collect();
        let documented = cells[1];
        let mut path = cells[2].trim_matches('`').rsplit('.');
        let key = path.next().unwrap();

        // Several sinks have keys of the same name.
        let table = path.next().and_then(|table| defaults.find(&format!("[stream.main.{table}]\n")));
        let defaults = &defaults[table.unwrap_or(0)..];
        let assignment = format!("{key} = ");
        let line = defaults.lines().find(|line| line.trim_start_matches("# ").starts_with(&assignment)).expect(row);

        if documented == "none" {
            // A key without a default is printed only as an example in a comment.
            assert!(line.starts_with('#'), "{key} has a default: {line}");
        } else {
            let value = line.split_once(" = ").unwrap().1.split_whitespace().next().unwrap();
            assert_eq!(documented.replace(',', ""), value.trim_matches('"'), "{key}");
        }
    }
}

#[test]
fn documented_limits_match_constants_and_schema() {
    assert_eq!(number("postbox.payload_max()"), postbox::PAYLOAD_BYTES_MAX);
    // An identifier with `test:` is an HTML comment in the row. `PIECE` is the batch size of an admin operation.
    assert_eq!(number("test: piece"), postbox_sources::acts::PIECE);
    // The row gives a multiple of `relay.events_max`, for which any value will do.
    assert_eq!(number("test: duplicates") * 8192, postbox_engine::repeated_max(8192));

    let site = Site::new(Server::Postgres);
    site.folder.ok(&["migrate", "outbox", "inbox", "requests"]);
    for function in ["postbox.payload_max()", "postbox.inbox_retention()", "postbox.request_retention()"] {
        let documented = value(function).replace(" bytes", "");
        assert_eq!(site.sql(&format!("SELECT {function}")), [[documented]], "{function}");
    }

    for (dialect, part, expected) in [
        ("postgres", "outbox", format!("(shards BETWEEN 1 AND {})", number("test: shards"))),
        ("postgres", "outbox", format!("LIMIT {} / shards", number("test: pending"))),
        ("postgres", "requests", format!("patience interval DEFAULT '{}'", value("`patience`"))),
        ("postgres", "requests", format!("octet_length(key) > {} THEN", number("PB007"))),
        ("mysql", "inbox", format!("aggregate_id   varbinary({})", number("test: mysql-id"))),
    ] {
        let schema = Folder::new().ok(&["migrate", part, "--print", "--dialect", dialect]).stdout;
        assert!(schema.contains(&expected), "the schema does not contain `{expected}`");
    }
}
