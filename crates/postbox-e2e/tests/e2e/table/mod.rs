//! Existing outbox tables, event stores and the MySQL outbox, through the command line.

/// Defines the tests `NAME::postgres` and `NAME::mysql` for functions that take a [`TableSite`].
/// `NAME.with_short_lease()` calls that method on the site first.
macro_rules! on_both_servers {
    ($($name:ident $(.$adjust:ident())?)*) => { $(
        mod $name {
            use crate::support::site::Server;
            use crate::table::TableSite;

            #[test]
            fn postgres() {
                super::$name(&TableSite::new(Server::Postgres)$(.$adjust())?);
            }

            #[test]
            fn mysql() {
                super::$name(&TableSite::new(Server::MySql)$(.$adjust())?);
            }
        }
    )* };
}

mod catching_up;
mod changes;
mod dba;
pub(crate) mod failures;
mod imported;
mod keys;
mod mapping;
mod older_schema;
mod operations;
mod presets;
mod real_libraries;
mod recognition;
mod replace_guide;
pub(crate) mod restores;
mod values;

use crate::support::harness::Running;
use crate::support::lease;
use crate::support::site::{Server, Site, extends_site};
use serde_json::Value;

/// A typical hand-made outbox, with a serial id and columns for attempts and errors.
const OUTBOX: &str =
    "CREATE TABLE outbox (id serial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text,
    payload jsonb, headers jsonb, created_at timestamptz DEFAULT now(), published_at timestamptz,
    attempt_count int NOT NULL DEFAULT 0, last_error text)";

/// A site whose relay reads an existing table.
struct TableSite {
    site: Site,
}

extends_site!(TableSite);

impl TableSite {
    /// The lease is long because a short one can expire on a busy machine, and the relay would then send events twice.
    fn new(server: Server) -> TableSite {
        TableSite { site: Site::new(server).env(lease::VARIABLE, lease::LONG) }
    }

    /// A user with the database's name, by which a test finds the relay's sessions. Their database will not do, because
    /// MySQL shows another one while a session opens a view of the catalog.
    fn with_own_mysql_user(self) -> TableSite {
        if !self.server.is_mysql() {
            return self;
        }

        let name = &self.database;
        self.sql(&format!("CREATE USER {name}; GRANT ALL ON {name}.* TO {name}"));

        let url = self.url.replace("root@", &format!("{name}@"));
        TableSite { site: self.site.env("DATABASE_URL", &url) }
    }

    fn with_short_lease(self) -> TableSite {
        TableSite { site: self.site.with_short_lease() }
    }

    /// Unlike [`Site::sql`], this translates the column types for MySQL, and returns only the first cell.
    fn sql(&self, sql: &str) -> String {
        let rows = if self.server.is_mysql() { self.site.sql(&for_mysql(sql)) } else { self.site.sql(sql) };
        rows.into_iter().flatten().next().unwrap_or_default()
    }

    /// `table` has further keys of `[source.table]`, and `stream` those of `[stream.main]`. Unless they say otherwise, the
    /// relay reads the table `outbox` and prints to stdout.
    fn configure(&self, table: &str, stream: &str) {
        let sink = if stream.contains("sink =") { "" } else { "sink = \"stdout\"" };
        let name = if table.contains("name =") { "" } else { "name = \"outbox\"" };
        self.write_config(&format!(
            "[source]\ntype = \"table\"\n[source.table]\n{name}\n{table}\n[stream.main]\n{sink}\n{stream}"
        ));
    }

    /// Creates `OUTBOX` and the tables for the relay's state. The arguments are those of `configure`.
    fn install(&self, table: &str, stream: &str) {
        self.sql(OUTBOX);
        self.configure(table, stream);
        self.folder.ok(&["migrate"]);
    }

    /// Inserts one row into `OUTBOX` for each name such as `a1`: the aggregate `a`, and the payload 1.
    fn insert(&self, names: &str) {
        let rows =
            names.split(' ').map(|name| format!("('order', '{}', 'order.placed', '{}')", &name[..1], &name[1..]));
        let rows = Vec::from_iter(rows).join(", ");
        self.sql(&format!("INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES {rows}"));
    }

    fn state(&self, id: &str) -> Value {
        self.folder.json(&["trace", id, "--json"])[0]["state"].take()
    }

    /// Runs a relay until it has printed `count` events.
    fn relay_once(&self, count: usize) -> Vec<Value> {
        let relay = self.folder.leading_relay();
        let stdout = relay.stdout.clone();

        messages(&relay, count);
        self.wait_for_status("pending", 0);
        relay.stop();

        // Only the whole output shows a row that should not have been sent.
        parse_messages(stdout.text().lines())
    }
}

/// Translates SQL that is written for PostgreSQL.
fn for_mysql(sql: &str) -> String {
    let mysql_spellings = [
        (" uuid ", " char(36) "),
        ("bigserial", "serial"),
        ("jsonb", "json"),
        ("bytea", "blob"),
        ("timestamptz", "datetime(6)"),
        ("now()", "now(6)"),
    ];
    let sql = mysql_spellings.iter().fold(sql.to_owned(), |sql, (from, to)| sql.replace(from, to));

    // These modes make MySQL treat double quotes, invalid values and backslashes as PostgreSQL does.
    let settings = "SET NAMES utf8mb4, sql_mode = 'ANSI_QUOTES,STRICT_ALL_TABLES,NO_BACKSLASH_ESCAPES'";
    format!("{settings}; {sql}")
}

/// Waits for `count` messages on a relay's stdout.
pub(crate) fn messages(relay: &Running, count: usize) -> Vec<Value> {
    parse_messages(relay.stdout.wait_until(|lines| lines.len() >= count))
}

fn parse_messages(lines: impl IntoIterator<Item: AsRef<str>>) -> Vec<Value> {
    lines.into_iter().map(|line| line.as_ref().parse().unwrap()).collect()
}

/// Waits for `count` messages, and returns their names as `TableSite::insert` writes them.
pub(crate) fn names(relay: &Running, count: usize) -> String {
    let name = |message: &Value| format!("{}{}", message["aggregate_id"].as_str().unwrap(), message["payload"]);
    Vec::from_iter(messages(relay, count).iter().map(name)).join(" ")
}
