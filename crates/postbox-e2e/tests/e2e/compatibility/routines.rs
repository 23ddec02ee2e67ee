//! The migrations no longer have the routines of earlier releases. These tests therefore install each release's own scripts, and
//! upgrade its routines.

use crate::support::site::{Server, Site};
use crate::support::terminal::ROOT;

/// The releases 0.3.0 to 0.7.0. The earlier ones have no queue, and no scripts in their repository.
const COMMITS: [&str; 5] = ["53b560c", "74aaa3d", "cefd6d5", "172b727f", LAST_RELEASE];
const LAST_RELEASE: &str = "e6b4742b";

fn install_release(site: &Site, commit: &str) {
    let dialect = if site.server.is_postgres() { "postgres" } else { "mysql" };

    for part in ["outbox", "queue"] {
        let show = format!("git -C '{ROOT}' show {commit}:clients/go/schema/{dialect}/{part}.sql");
        let script = site.folder.shell(&show).stdout;
        assert!(script.contains("CREATE TABLE"), "{show}");

        if site.server.is_postgres() {
            site.sql(&format!("BEGIN; {script} COMMIT"));
        } else {
            site.mysql().run("root", &script.replace("`postbox`", &format!("`{}`", site.database))).unwrap();
        }
    }
}

/// Each routine's name and body, without comments and white space.
fn routines(site: &Site) -> Vec<Vec<String>> {
    let schema = site.schema();
    let definition = "coalesce(routine_definition, '')";
    let digest = if site.server.is_postgres() {
        format!(r"md5(regexp_replace({definition}, '--[^\n]*|\s', '', 'g'))")
    } else {
        format!(r"sha2(regexp_replace({definition}, '--[^\n]*|[[:space:]]|{schema}', ''), 256)")
    };

    site.sql(&format!(
        "SELECT routine_name, {digest}
         FROM information_schema.routines
         WHERE routine_schema = '{schema}'
         ORDER BY 1, 2"
    ))
}

fn each_release_gets_the_routines_of_a_new_database(server: Server) {
    let new = Site::new(server);
    new.folder.ok(&["setup"]);
    let expected = routines(&new);

    for commit in COMMITS {
        let site = Site::new(server);
        install_release(&site, commit);
        site.folder.ok(&["setup"]);

        let upgraded = routines(&site);
        let differences = Vec::from_iter(upgraded.iter().filter(|routine| !expected.contains(routine)));
        assert!(differences.is_empty() && upgraded.len() == expected.len(), "{commit}: {differences:?}");
    }
}

/// MySQL cannot replace a routine atomically. On PostgreSQL, a call that waits for the migration goes on with its old definition.
fn no_call_fails_while_the_routines_are_replaced(server: Server) {
    let dispatch = format!("dispatch_leases('billing', '{}', 'old', 1, '{{}}', 1, 1, '{{}}')", uuid::Uuid::now_v7());
    let take = if server.is_postgres() { "SELECT * FROM" } else { "CALL" };

    for call in [format!("{take} postbox.take('billing', 1);"), format!("CALL postbox.{dispatch};")] {
        let site = Site::new(server);
        install_release(&site, LAST_RELEASE);
        site.call("subscribe('billing')").unwrap();

        // Each call on PostgreSQL needs a transaction of its own.
        let calls = call.repeat(if server.is_postgres() { 1 } else { 500 });
        site.sql(&call);

        std::thread::scope(|scope| {
            let migration = scope.spawn(|| site.folder.ok(&["setup"]));
            while !migration.is_finished() {
                site.sql(&calls);
            }
        });
    }
}

mod full_tier {
    use super::*;

    crate::support::site::on_all_servers! {
        each_release_gets_the_routines_of_a_new_database
        no_call_fails_while_the_routines_are_replaced
    }

    /// MySQL deletes the grants of a routine that is dropped.
    #[test]
    fn a_replaced_mysql_routine_keeps_its_grants() {
        let site = Site::new(Server::MySql);
        install_release(&site, LAST_RELEASE);

        let user = postbox_testkit::unique_name("receiver");
        site.sql(&format!("CREATE USER {user}; GRANT EXECUTE ON PROCEDURE postbox.queue_resolve TO {user}"));
        let granted = site.sql(&format!("SHOW GRANTS FOR {user}"));

        // The grant on a routine that the migration removes is no loss.
        site.sql(&format!("GRANT EXECUTE ON PROCEDURE postbox.expect_consumers TO {user}"));

        let setup = site.folder.ok(&["setup"]);
        assert!(!setup.stderr.contains("has lost a grant"), "{}", setup.stderr);
        assert_eq!(site.sql(&format!("SHOW GRANTS FOR {user}")), granted);
    }
}
