//! Damages a schema with all parts, and follows the hints of `check`. The schema must then be as it was, and an event
//! must travel from the outbox to a worker.
//!
//! A part is a group of tables with its own migrations, such as the outbox or the queue. It is recorded if the table
//! `migration` lists its versions. `on_both!` runs each test on PostgreSQL and on MariaDB.

use crate::receive::{Server, on_both};
use crate::relay::once::once;
use crate::support::harness::Folder;
use crate::support::hints::follow_hints;
use postbox_testkit::services::{MariaDb, PgVersion, Postgres};

on_both! {
    a_copy_without_rows_is_recorded
    emptied_tables_are_recorded
    typical_damage_is_repaired
    an_older_version_is_repaired_and_migrated
    full_tier_each_dropped_object_is_repaired
}

const CONFIG: &str = "[stream.main]\nsink = 'queue'\n[receive.billing]\nfrom = 'queue'\nlease = '1h'";

/// A database, and a relay's configuration for it.
struct Shop {
    server: Server,
    database: String,
    folder: Folder,
}

impl Shop {
    fn empty(server: Server) -> Shop {
        let url = match server {
            Server::Postgres => Postgres::shared(PgVersion::installed()).create_database(),
            Server::MySql => MariaDb::shared().url(&MariaDb::shared().create_database()),
        };
        let database = url.rsplit('/').next().unwrap().to_owned();

        let schema = if server == Server::Postgres { "postbox" } else { &database };
        let folder = Folder::with_config(CONFIG).env("DATABASE_URL", &url).env("POSTBOX__SOURCE__SCHEMA", schema);
        Shop { server, database, folder }
    }

    fn in_use(server: Server) -> Shop {
        let shop = Shop::empty(server);
        shop.folder.ok(&["migrate", "outbox", "queue", "requests"]);
        if server == Server::Postgres {
            shop.folder.ok(&["migrate", "audit"]);
        }

        shop.assert_delivers();
        shop
    }

    /// Returns the cells of all rows.
    fn sql(&self, sql: &str) -> Vec<String> {
        self.server.run(&self.database, sql).unwrap().concat()
    }

    fn shell(&self, line: &str) -> String {
        let exited = self.folder.shell(line);
        assert_eq!(exited.code, Some(0), "{exited:?}");
        exited.stdout
    }

    /// The schema as the server describes it, without the bodies of routines, whose comments differ after a repair.
    fn describe(&self) -> Vec<String> {
        let mut lines = match self.server {
            Server::Postgres => {
                // pg_dump encloses a routine's body in `$$`, or in `$_$` if the body has a dollar sign.
                let dump = self.shell("pg_dump --schema-only \"$DATABASE_URL\"").replace("$_$", "$$");
                let outside_bodies = dump.split("$$").step_by(2);
                let lines = outside_bodies.flat_map(str::lines).filter(|line| !line.starts_with('\\'));
                // A restore drops redundant parentheses, and a column that is added again comes last.
                lines.map(|line| line.replace(['(', ')', ','], "")).collect()
            }
            // The rows of `request_gate` belong to the schema: a migration inserts them, and requests use them as locks.
            Server::MySql => self.sql(
                "SELECT concat_ws(' ', table_name, column_name, column_type, column_default)
                 FROM information_schema.columns
                 WHERE table_schema = database();
                 SELECT concat_ws(' ', table_name, index_name, column_name)
                 FROM information_schema.statistics
                 WHERE table_schema = database();
                 SELECT routine_name FROM information_schema.routines WHERE routine_schema = database();
                 SELECT event_name FROM information_schema.events WHERE event_schema = database();
                 SELECT count(*) FROM request_gate",
            ),
        };

        lines.extend(self.sql("SELECT concat_ws(' ', part, version, checksum) FROM postbox.migration"));
        lines.sort();
        lines
    }

    /// A plain `INSERT` relies on the columns' defaults.
    fn assert_delivers(&self) {
        let name = postbox_testkit::unique_name("placed");
        self.sql(&format!(
            "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', '{name}')"
        ));
        // `postbox relay --once` must exit with 0, and print no event.
        once(&self.folder, 0, 0);

        let call = if self.server == Server::Postgres { "SELECT * FROM" } else { "CALL" };
        let take = format!("{call} postbox.take('billing', 1000)");
        let taken = self.sql(&take);
        assert!(taken.contains(&name), "{taken:?}");

        // The first column of `take` is the lease.
        self.sql(&format!("SELECT postbox.complete('{}')", taken[0]));
        assert!(self.sql(&take).is_empty());
    }

    fn assert_recovers_to(&self, intact: &[String]) {
        // This fails unless `check` reports a problem, so damage cannot go unnoticed.
        follow_hints(&self.folder, |sql| {
            self.sql(sql);
        });

        let repaired = self.describe();
        let difference = intact.iter().zip(&repaired).find(|(before, after)| before != after);
        assert!(repaired == intact, "{difference:?}");
        self.assert_delivers();
    }

    fn assert_recovers_from(&self, damages: &[impl AsRef<str>]) {
        let intact = self.describe();
        for damage in damages {
            println!("{}", damage.as_ref());
            self.sql(damage.as_ref());
            self.assert_recovers_to(&intact);
        }
    }

    fn tables(&self) -> Vec<String> {
        let schema = if self.server == Server::Postgres { "'postbox'" } else { "database()" };
        self.sql(&format!(
            "SELECT table_name
             FROM information_schema.tables
             WHERE table_schema = {schema} AND table_type = 'BASE TABLE'"
        ))
    }
}

fn a_copy_without_rows_is_recorded(server: Server) {
    let original = Shop::in_use(server);
    let copy = Shop::empty(server);

    if server == Server::Postgres {
        let url = Postgres::shared(PgVersion::installed()).url(&original.database);
        copy.shell(&format!("pg_dump --schema-only '{url}' | psql -qXv ON_ERROR_STOP=1 \"$DATABASE_URL\""));
    } else {
        let login = format!("--no-defaults -h 127.0.0.1 -P {} -u root", MariaDb::shared().port());
        copy.shell(&format!(
            "mariadb-dump {login} --no-data {} | mariadb {login} {}",
            original.database, copy.database
        ));
    }

    copy.assert_recovers_to(&original.describe());
}

/// A test framework's database cleaner empties the tables in these ways.
fn emptied_tables_are_recorded(server: Server) {
    let shop = Shop::in_use(server);
    let disable_triggers = if server == Server::Postgres { "SET session_replication_role = replica;" } else { "" };

    let empty_all = |verb: &str| {
        let statements = shop.tables().into_iter().map(|table| format!("{verb} postbox.{table};"));
        disable_triggers.to_owned() + &String::from_iter(statements)
    };
    shop.assert_recovers_from(&[empty_all("TRUNCATE"), empty_all("DELETE FROM")]);
}

/// A migration tool runs this script on a database that it has loaded from its dump of the schema.
#[test]
fn the_postgres_script_records_what_exists() {
    let shop = Shop::in_use(Server::Postgres);
    let intact = shop.describe();

    shop.sql("TRUNCATE postbox.migration");
    let parts = ["migrate", "outbox", "queue", "requests", "audit", "--print", "--dialect", "postgres"];
    shop.sql(&Folder::new().ok(&parts).stdout);

    assert!(shop.describe() == intact);
    shop.assert_delivers();
}

/// An operator may want writers to choose each id.
#[test]
fn a_dropped_default_of_the_postgres_outbox_only_warns() {
    let shop = Shop::in_use(Server::Postgres);
    shop.sql("ALTER TABLE postbox.outbox ALTER COLUMN event_id DROP DEFAULT");

    assert!(shop.folder.ok(&["check"]).stdout.contains("the default of outbox.event_id"));
}

fn typical_damage_is_repaired(server: Server) {
    let common = [
        "ALTER TABLE postbox.outbox ALTER COLUMN event_id DROP DEFAULT",
        "ALTER TABLE postbox.queue_consumer DROP COLUMN recognition",
        "ALTER TABLE postbox.queue_receiver ALTER COLUMN last_id DROP DEFAULT",
        "TRUNCATE postbox.migration; DROP TABLE postbox.queue_counter",
        "DROP TABLE postbox.outbox, postbox.queue, postbox.inbox CASCADE",
    ];
    let server_specific: &[&str] = match server {
        Server::Postgres => &[
            "DROP FUNCTION postbox.uuid7 CASCADE",
            "DROP FUNCTION postbox.audit_stays, postbox.inbox_expire, postbox.record_failure CASCADE",
            "ALTER TABLE postbox.inbox_3 DROP CONSTRAINT inbox_3_pkey",
            "ALTER TABLE postbox.inbox DETACH PARTITION postbox.inbox_4; DROP TABLE postbox.inbox_5",
        ],
        Server::MySql => &[
            "ALTER TABLE postbox.inbox DROP PRIMARY KEY; ALTER TABLE postbox.queue_lane DROP KEY queue_lane_due",
            "DROP TABLE postbox.table_held; DROP PROCEDURE postbox.queue_sweep",
            "TRUNCATE postbox.table_identity; TRUNCATE postbox.request_gate",
        ],
    };

    Shop::in_use(server).assert_recovers_from(&[&common, server_specific].concat());
}

/// The files of the current schema do not describe an older version, so `repair` must use that version's migrations.
fn an_older_version_is_repaired_and_migrated(server: Server) {
    use postbox::schema::{MYSQL, POSTGRES, Part};
    let shop = Shop::empty(server);

    for part in if server == Server::Postgres { POSTGRES } else { MYSQL } {
        // From version 7 on, PostgreSQL's queue needs the newest inbox.
        let version = (part.steps.len() - 1).clamp(1, 6);
        let older = Part { steps: &part.steps[..version], ..*part };
        let week = std::time::Duration::from_secs(7 * 86_400);
        // The last argument is the retention on PostgreSQL, and the installed version (none) on MySQL.
        shop.sql(&match server {
            Server::Postgres => postbox_sources::postgres::migrate::script("postbox", &older, week).unwrap(),
            Server::MySql => postbox_sources::mysql::script(&shop.database, &older, 0),
        });
    }
    if server == Server::MySql {
        shop.folder.ok(&["migrate", "outbox"]); // adds the tables for the relay's state
    }
    let intact = shop.describe();

    shop.sql("DROP TABLE postbox.queue_consumer, postbox.queue_lease, postbox.inbox CASCADE");
    if server == Server::Postgres {
        shop.sql("DROP TABLE postbox.held, postbox.audit CASCADE; DROP FUNCTION postbox.uuid7 CASCADE");
    }
    shop.folder.ok(&["repair", "--yes"]);
    assert!(shop.describe() == intact);

    shop.folder.ok(&["migrate"]);
    shop.assert_delivers();
}

fn full_tier_each_dropped_object_is_repaired(server: Server) {
    let shop = Shop::in_use(server);

    let mut damages = shop.sql(match server {
        Server::Postgres => {
            "SELECT format('DROP ROUTINE %s CASCADE', oid::regprocedure)
             FROM pg_proc
             WHERE pronamespace = 'postbox'::regnamespace
             UNION ALL
             SELECT format('DROP DOMAIN %s CASCADE', oid::regtype)
             FROM pg_type
             WHERE typnamespace = 'postbox'::regnamespace AND typtype = 'd'"
        }
        Server::MySql => {
            "SELECT concat('DROP ', routine_type, ' postbox', '.', routine_name)
             FROM information_schema.routines
             WHERE routine_schema = database()"
        }
    });

    // An operator drops the audit trail's old years, and a migration creates its own table of progress.
    let tables = shop.tables().into_iter().filter(|name| !name.starts_with("audit_2") && name != "migration_progress");
    damages.extend(tables.map(|table| format!("DROP TABLE postbox.{table} CASCADE")));

    shop.assert_recovers_from(&damages);
}
