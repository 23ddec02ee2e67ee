//! Rotates the credentials on MariaDB and MySQL, and drops the user who migrated. That user is the definer of postbox's
//! routines, views and events.

use crate::relay::once::once;
use crate::support::harness::Folder;
use crate::support::hints::follow_hint;
use crate::support::site::{Server, Site};
use postbox_testkit::unique_name;

const CONFIG: &str = "[stream.main]\nsink = 'queue'\n[receive.billing]\nfrom = 'queue'\nlease = '1h'";
const PROBLEM: &str = "no longer exists";

macro_rules! on_mysql_servers {
    ($($test:ident)*) => {$(
        mod $test {
            #[test]
            fn mysql() {
                super::$test(super::Server::MySql);
            }

            #[test]
            fn mysql_8() {
                super::$test(super::Server::MySql8);
            }
        }
    )*};
}

on_mysql_servers! {
    a_dropped_definer_is_named_and_repaired
    an_administrator_keeps_single_grants
    the_definer_of_one_procedure_is_found
}

/// An account with all privileges on the site's database, and a folder in which `postbox` logs in with it.
struct User {
    name: String,
    folder: Folder,
}

impl User {
    fn create(site: &Site) -> User {
        let name = unique_name("user");
        site.sql(&format!("CREATE USER {name}; GRANT ALL ON {}.* TO {name}", site.database));

        let folder = site.folder.clone().env("DATABASE_URL", &site.url.replace("root@", &format!("{name}@")));
        User { name, folder }
    }

    /// The servers have a binary log, so creating a function needs SUPER.
    fn allow_functions(&self, site: &Site) {
        site.sql(&format!("GRANT SUPER ON *.* TO {}", self.name));
    }

    fn run(&self, site: &Site, sql: &str) -> String {
        site.mysql().run(&self.name, &format!("USE {}; {sql}", site.database)).unwrap()
    }

    fn remove(self, site: &Site) {
        site.sql(&format!("DROP USER {}", self.name));
    }
}

fn migrated_by_a_user(server: Server) -> (Site, User) {
    let site = Site::new(server);
    site.write_config(CONFIG);

    let user = User::create(&site);
    user.allow_functions(&site);
    user.folder.ok(&["migrate", "outbox", "queue", "requests"]);
    (site, user)
}

fn publish(site: &Site, numbers: std::ops::Range<u32>) {
    let rows = Vec::from_iter(numbers.map(|number| format!("('order', '1', 'e{number}')"))).join(", ");
    site.sql(&format!("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES {rows}"));
}

/// Applies the queued events as a worker does, and returns their types.
fn apply(site: &Site) -> String {
    let taken = site.call("take('billing', 100)").unwrap();
    site.sql(&format!("SELECT complete('{}')", taken[0][0]));

    Vec::from_iter(taken.iter().map(|row| row[2].as_str())).join(" ")
}

fn count_routines(site: &Site) -> i64 {
    site.number("SELECT count(*) FROM information_schema.routines WHERE routine_schema = database()")
}

fn a_dropped_definer_is_named_and_repaired(server: Server) {
    let (site, old) = migrated_by_a_user(server);
    old.run(
        &site,
        "DROP FUNCTION inbox_retention;
         CREATE FUNCTION inbox_retention() RETURNS int DETERMINISTIC NO SQL RETURN 400;
         ALTER EVENT request_expire DISABLE",
    );
    publish(&site, 0..5);
    once(&old.folder, 0, 0);
    let routines = count_routines(&site);

    // A definer that exists is no problem, even for a user who may not look it up.
    let new = User::create(&site);
    assert!(!new.folder.ok(&["check"]).stdout.contains(PROBLEM));

    let definer = format!("definer {}@% {PROBLEM}", old.name);
    old.remove(&site);
    publish(&site, 5..10);

    let report = new.folder.check(3, &[&definer]);
    assert!(!report.contains("check the user, the password"), "{report}");
    new.folder.run(&["consumers", "add", "mail"]).failed_with(2, &["definer"]);
    assert!(new.folder.ok(&["migrate"]).stderr.contains(&definer));

    // A user who could drop the functions, but not create them, drops none.
    new.folder.run(&["repair", "--yes"]).failed_with(1, &["log_bin_trust_function_creators"]);
    assert_eq!(count_routines(&site), routines);

    let relay = new.folder.relay(&[]);
    new.allow_functions(&site);
    follow_hint(&new.folder, &definer);
    site.wait_for_sql("SELECT count(*) FROM queue_event", "10");
    relay.stop();

    assert_eq!(apply(&site), "e0 e1 e2 e3 e4 e5 e6 e7 e8 e9");
    assert_eq!(count_routines(&site), routines);
    assert_eq!(site.number("CALL inbox_expire(); CALL request_expire(); SELECT inbox_retention()"), 400);

    let list_events = "SELECT concat(definer, ' ', status)
        FROM information_schema.events
        WHERE event_schema = database()
        ORDER BY event_name";
    assert_eq!(
        site.sql(list_events).concat(),
        ["ENABLED", "DISABLED"].map(|status| format!("{}@% {status}", new.name))
    );
    assert!(new.folder.ok(&["repair", "--yes"]).stderr.contains("nothing to repair"));
}

fn an_administrator_keeps_single_grants(server: Server) {
    let (site, old) = migrated_by_a_user(server);
    let worker = User { name: unique_name("worker"), folder: Folder::new() };
    site.sql(&format!(
        "CREATE USER {0};
         GRANT EXECUTE ON PROCEDURE take TO {0};
         GRANT EXECUTE ON FUNCTION complete TO {0};
         GRANT SELECT ON queue_event TO {0}",
        worker.name
    ));
    old.remove(&site);

    follow_hint(&site.folder, PROBLEM);
    publish(&site, 0..1);
    once(&site.folder, 0, 0);

    assert_eq!(worker.run(&site, "SELECT event_type FROM queue_event"), "e0");
    let taken = worker.run(&site, "CALL take('billing', 1)");
    let (lease, _) = taken.split_once('\t').unwrap();
    assert_eq!(worker.run(&site, &format!("SELECT complete('{lease}')")), "1");
}

/// An upgrade or a repair by another user leaves such a mix.
fn the_definer_of_one_procedure_is_found(server: Server) {
    let (site, owner) = migrated_by_a_user(server);
    let other = User::create(&site);
    site.sql("DROP PROCEDURE take");
    other.folder.ok(&["repair", "--yes"]);
    publish(&site, 0..1);
    once(&owner.folder, 0, 0);

    // The check calls the procedure, which must take no event.
    assert!(!owner.folder.ok(&["check"]).stdout.contains(PROBLEM));
    other.remove(&site);

    owner.folder.check(3, &[PROBLEM, "procedure take"]);
    follow_hint(&owner.folder, PROBLEM);
    assert_eq!(apply(&site), "e0");
}
