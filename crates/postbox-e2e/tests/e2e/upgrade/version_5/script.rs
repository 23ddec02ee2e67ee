//! The script of `postbox setup --print --from`, on what release 0.5.0 has installed.

use super::VERSION;
use crate::support::harness::Folder;
use crate::upgrade::database::Database;
use crate::upgrade::deployment::connect;

#[test]
fn an_upgrade_on_postgres_has_only_the_missing_versions() {
    let database = Database::restore_queue(VERSION, "postgres-consumers");
    let folder = connect(Folder::new(), &database);

    let script = folder.ok(&["setup", "--print", "--from", "0.5.0", "--no-transaction"]).stdout;
    for table in ["outbox", "inbox", "queue"] {
        assert!(!script.contains(&format!("CREATE TABLE \"postbox\".{table} (")), "{table}");
    }

    // It is safe to repeat.
    database.sql(&script);
    database.sql(&script);
    assert_eq!(database.sql("SELECT postbox.commit_order()"), [["t"]]);

    let report = folder.ok(&["setup"]).stderr;
    assert_eq!(report.matches("nothing to do").count(), 3, "{report}");
}
