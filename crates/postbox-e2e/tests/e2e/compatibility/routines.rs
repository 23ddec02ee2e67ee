//! The migrations no longer have the routines of earlier releases. These tests install each release's own scripts, and compare
//! the upgraded routines with those of a new database.

use crate::support::site::{Server, Site};
use crate::support::terminal::ROOT;

/// The releases 0.3.0 to 0.7.0. The earlier ones have no queue, and no scripts in their repository.
const COMMITS: [&str; 5] = ["53b560c", "74aaa3d", "cefd6d5", "172b727f", "e6b4742b"];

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
    let without = if site.server.is_postgres() {
        r"'--[^\n]*|\s', '', 'g'".to_owned()
    } else {
        format!("'--[^\\n]*|[[:space:]]|{schema}', ''")
    };

    site.sql(&format!(
        "SELECT routine_name, md5(regexp_replace(coalesce(routine_definition, ''), {without}))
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

mod full_tier {
    use super::each_release_gets_the_routines_of_a_new_database;

    crate::support::site::on_all_servers! { each_release_gets_the_routines_of_a_new_database }
}
