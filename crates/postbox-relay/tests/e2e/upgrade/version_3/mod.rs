//! Upgrades from format version 3. Release 0.3.0 wrote the data in `tests/fixtures/v3`. Its own outboxes have the same
//! tables as in version 2, so they have no fixture here. That on MySQL has the side tables of an existing table.
//!
//! Each test of stored data runs twice, because postbox must work both before and after `postbox migrate`. Each replaces
//! the stored times that postbox compares with the clock, so that no fixture expires.

mod mongodb;
mod programs;
mod receive;
mod table;
mod wal;

use super::fixture::Version;
use postbox_testkit::services::MariaDb;

const VERSION: Version = Version(3);

/// Loads a fixture into the shared server, and returns its database. That keeps its original name, which the stored
/// routines and the derived event ids contain. Only one test may therefore use each fixture.
fn restore_on_mysql(name: &str) -> String {
    let database = format!("upgrade_v3_{}", name.replace('-', "_"));
    let dump = VERSION.unzip(&format!("{name}.sql.gz"));

    MariaDb::shared().run("root", &format!("DROP DATABASE IF EXISTS {database};\n{dump}")).unwrap();
    database
}

fn run_on_mysql(database: &str, sql: &str) -> String {
    MariaDb::shared().run("root", &format!("USE {database}; SET NAMES utf8mb4; {sql}")).unwrap()
}
