//! Creates databases on the installed PostgreSQL, and runs SQL in them.

use crate::support::harness::Folder;
use postbox_testkit::services::{PgVersion, Postgres};

/// Creates an empty database. Returns a folder whose `DATABASE_URL` points to it, and the database's name.
pub(crate) fn fresh() -> (Folder, String) {
    let url = Postgres::shared(PgVersion::installed()).create_database();
    let database = url.rsplit('/').next().unwrap().to_owned();
    (Folder::new().env("DATABASE_URL", &url), database)
}

/// Like `fresh`, and runs `postbox migrate`.
pub(crate) fn migrated() -> (Folder, String) {
    let (folder, database) = fresh();
    folder.ok(&["migrate"]);
    (folder, database)
}

pub(crate) fn execute(database: &str, sql: &str) -> Vec<Vec<Option<String>>> {
    Postgres::shared(PgVersion::installed()).execute(database, sql).unwrap()
}

/// Starts a relay, and asserts that it exits with 1 and prints all of `words` on stderr.
pub(crate) fn refused(folder: &Folder, words: &[&str]) {
    let mut relay = folder.relay(&[]);
    assert_eq!(relay.wait(), 1, "{}", relay.stderr.text());

    let stderr = relay.stderr.text();
    for word in words {
        assert!(stderr.contains(word), "no {word:?} in: {stderr}");
    }
}
