//! Databases on the installed PostgreSQL by name, for the tests of upgrades and libraries. Other tests use `Site`.

use crate::support::harness::Folder;
use crate::support::site::{Server, Site};
use postbox_testkit::services::{PgVersion, Postgres};

/// Creates an empty database. Returns a folder whose `DATABASE_URL` points to it, and the database's name.
pub(crate) fn fresh() -> (Folder, String) {
    let site = Site::new(Server::Postgres);
    (site.folder, site.database)
}

pub(crate) fn execute(database: &str, sql: &str) -> Vec<Vec<Option<String>>> {
    Postgres::shared(PgVersion::installed()).execute(database, sql).unwrap()
}
