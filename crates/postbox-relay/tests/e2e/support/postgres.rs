//! Creates databases on the installed PostgreSQL, and runs SQL in them.

use crate::support::harness::Folder;
use postbox_testkit::services::{PgVersion, Postgres};

/// A folder whose configuration names a fresh database; and its name.
pub(crate) fn fresh() -> (Folder, String) {
    let url = Postgres::shared(PgVersion::installed()).create_database();
    let database = url.rsplit('/').next().unwrap().to_owned();
    (Folder::new().env("DATABASE_URL", &url), database)
}

/// As `fresh`, with the schema.
pub(crate) fn migrated() -> (Folder, String) {
    let (folder, database) = fresh();
    folder.ok(&["migrate"]);
    (folder, database)
}

pub(crate) fn execute(database: &str, sql: &str) -> Vec<Vec<Option<String>>> {
    Postgres::shared(PgVersion::installed()).execute(database, sql).unwrap()
}

/// A relay that must end by itself, with 1 and all of these words.
pub(crate) fn refused(folder: &Folder, words: &[&str]) {
    let mut relay = folder.relay(&[]);
    assert_eq!(relay.wait(), 1, "{}", relay.stderr.text());
    let said = relay.stderr.text();
    for word in words {
        assert!(said.contains(word), "no {word:?} in: {said}");
    }
}
