//! The oldest version of MySQL that the manual promises is one that the tests run on.

use postbox_testkit::page;
use postbox_testkit::services::MariaDb;

/// Each version that a page promises, as in "MySQL 8.4 or later".
fn promised() -> Vec<&'static str> {
    let pages = ["docs/libraries/mysql.md", "docs/sources/overview.md"].map(page);
    let mentions = pages.into_iter().flat_map(|page| page.split("MySQL").skip(1));

    let versions = mentions.filter_map(|rest| Some(rest.split_once(" or later")?.0.trim()));
    versions.filter(|version| version.chars().all(|letter| letter.is_ascii_digit() || letter == '.')).collect()
}

#[test]
fn the_oldest_promised_mysql_8_is_tested() {
    let tested = MariaDb::shared_mysql().run("root", "SELECT substring_index(version(), '.', 2)").unwrap();
    assert_eq!(promised(), [tested.as_str(); 2]);
}
