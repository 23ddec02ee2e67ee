//! Creates the database of one DBA trial, with the application's table, and runs the trial's SQL in it.
//!
//! A trial applies random DBA operations to the table while events are written. Event number 7 has the type `e7`.

use super::operations;
use crate::support::harness::Folder;
use crate::support::lease;
use postbox_testkit::services::{MariaDb, Postgres};
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Source {
    Outbox,
    Table,
    EventStore,
    Wal,
    MySqlOutbox,
    MySqlTable,
}

const POSTGRES_TABLE: &str = "CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text,
    event_type text, payload jsonb, created_at timestamptz DEFAULT now(), published_at timestamptz)";

const PARTITIONS: &str = "PARTITION BY HASH (id);
    CREATE TABLE outbox_even PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE outbox_odd PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 1)";

/// Operations move the table into the schema `away`, and change the payload's type, for example to `bytes`. `payload_text`
/// reads a payload of any type as text, and recognizes `bytea` by the backslash of its hex format.
const POSTGRES_HELPERS: &str = "CREATE SCHEMA away; CREATE DOMAIN bytes AS bytea;
    CREATE FUNCTION payload_text(anyelement) RETURNS text LANGUAGE sql AS $$
      SELECT CASE WHEN left($1::text, 1) = '\\' THEN convert_from($1::text::bytea, 'UTF8') ELSE $1::text END $$";

const MYSQL_TABLE: &str =
    "CREATE TABLE outbox (id bigint AUTO_INCREMENT PRIMARY KEY, aggregate_type text, aggregate_id text,
    event_type text, payload text, created_at datetime(6) DEFAULT current_timestamp(6), published_at datetime(6))";

pub(super) struct Database<'a> {
    source: Source,
    /// `None` on MySQL.
    server: Option<&'a Postgres>,
    name: String,
    pub(super) folder: Folder,
}

impl<'a> Database<'a> {
    pub(super) fn new(source: Source, server: &'a Postgres, is_partitioned: bool) -> Database<'a> {
        let (server, name, url) = match source {
            Source::MySqlOutbox | Source::MySqlTable => {
                let name = MariaDb::shared().create_database();
                (None, name.clone(), MariaDb::shared().url(&name))
            }
            _ => {
                let url = server.create_database();
                (Some(server), url.rsplit('/').next().unwrap().into(), url)
            }
        };

        let keys = match source {
            Source::Outbox | Source::MySqlOutbox => "",
            Source::Table | Source::MySqlTable => "type = 'table'\ntable.name = 'outbox'",
            Source::EventStore => "type = 'event_store'\nevent_store.name = 'outbox'",
            Source::Wal => "type = 'wal'\nwal = { table = 'outbox', allow_unbounded_wal = true }",
        };
        // On MySQL, a schema is a database of the shared server, so each trial keeps postbox's tables in its own.
        let config = format!(
            "http.listen = 'off'\n[source]\nschema = '{}'\n{keys}\n[stream.main]\nsink = 'stdout'\nretry.pause_max = '200ms'",
            if server.is_some() { "postbox" } else { &name }
        );
        let folder = Folder::with_config(&config).env("DATABASE_URL", &url).env(lease::VARIABLE, lease::SHORT);

        let database = Database { source, server, name, folder };
        database.create_table(is_partitioned);
        database.folder.ok(&["migrate"]);
        database
    }

    /// Creates no table for postbox's own outbox, which `postbox migrate` does.
    fn create_table(&self, is_partitioned: bool) {
        let partitions = if is_partitioned { PARTITIONS } else { "" };
        let sql = match self.source {
            Source::MySqlOutbox => return,
            Source::MySqlTable => MYSQL_TABLE.to_owned(),
            Source::Outbox => POSTGRES_HELPERS.to_owned(),
            _ => format!("{POSTGRES_HELPERS}; {POSTGRES_TABLE} {partitions}"),
        };
        self.sql(&sql).unwrap();
    }

    pub(super) fn operations(&self) -> Vec<&'static str> {
        use operations::{MYSQL, MYSQL_TABLE, POSTGRES, POSTGRES_TABLE, PUBLICATION};
        match self.source {
            Source::Outbox => POSTGRES.into(),
            Source::Table | Source::EventStore => [POSTGRES, POSTGRES_TABLE].concat(),
            // Listing the publication's operations twice makes them twice as likely.
            Source::Wal => [POSTGRES, POSTGRES_TABLE, PUBLICATION, PUBLICATION].concat(),
            Source::MySqlOutbox => MYSQL.into(),
            Source::MySqlTable => [MYSQL, MYSQL_TABLE].concat(),
        }
    }

    /// Returns the first column.
    pub(super) fn sql(&self, sql: &str) -> Result<Vec<String>, String> {
        match self.server {
            Some(server) => {
                let rows = server.execute(&self.name, sql).map_err(|error| format!("{error:#}"))?;
                Ok(rows.into_iter().filter_map(|row| row.into_iter().next()?).collect())
            }
            None => {
                let output = MariaDb::shared().run("root", &format!("USE {}; {sql}", self.name));
                Ok(output.map_err(|error| format!("{error:#}"))?.lines().map(Into::into).collect())
            }
        }
    }

    /// Fills in the names in an operation: `{t}` is the table, `{s}` the sequence of its ids, and `{n}` is `number`.
    pub(super) fn expand(&self, operation: &str, number: u64) -> String {
        let schema = if self.source == Source::Outbox { "postbox" } else { "public" };
        let table = if self.server.is_some() { format!("{schema}.outbox") } else { "outbox".into() };
        let mut sql = operation.replace("{t}", &table).replace("{schema}", schema).replace("{n}", &number.to_string());

        if sql.contains("{s}") {
            // The column's default names the sequence in quotes. An identity column has no default, and needs the function.
            let sequence = format!(
                "SELECT coalesce(substring(column_default FROM '''(.*)'''), pg_get_serial_sequence('{table}', 'id'))
                 FROM information_schema.columns
                 WHERE (table_schema, table_name, column_name) = ('{schema}', 'outbox', 'id')"
            );
            sql = sql.replace("{s}", &self.sql(&sequence).unwrap()[0]);
        }

        sql.replace("{columns}", "id, aggregate_type, aggregate_id, event_type, payload, created_at, published_at")
    }

    /// The numbers of the events that are in the table, or in any table that has come from it.
    pub(super) fn existing(&self) -> BTreeSet<u64> {
        let tables = match self.server {
            Some(_) => "SELECT oid::regclass FROM pg_class WHERE relname LIKE 'outbox%' AND relkind = 'r'",
            None => "SELECT 'outbox'",
        };
        let selects = self.sql(tables).unwrap().into_iter().map(|table| format!("SELECT event_type FROM {table}"));
        self.numbers(&Vec::from_iter(selects).join(" UNION "))
    }

    /// The numbers of the events that are in the table or in its current children.
    pub(super) fn in_table(&self) -> BTreeSet<u64> {
        self.numbers(&self.expand("SELECT event_type FROM {t}", 0))
    }

    /// Runs a query for event types such as `e7`, and returns their numbers.
    fn numbers(&self, select: &str) -> BTreeSet<u64> {
        self.sql(select).unwrap().iter().map(|kind| kind[1..].parse().unwrap()).collect()
    }
}

impl Drop for Database<'_> {
    fn drop(&mut self) {
        let _ = match self.server {
            Some(server) => server.execute("postgres", &format!("DROP DATABASE {} (FORCE)", self.name)).map(drop),
            None => MariaDb::shared().run("root", &format!("DROP DATABASE {}", self.name)).map(drop),
        };
    }
}
