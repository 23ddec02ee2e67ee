//! Checks docs/reference/sql.md and tables.md against the schema. Every comparison is between sets, so it fails both
//! for an undocumented object and for a documented object that does not exist.
//!
//! Column 0 of a page's table is the name or code. Columns 1 and 2 are the type and the default for an outbox, and the types
//! on PostgreSQL and SQLite for a view. In the list of all tables, column 2 names the databases.

use crate::db::Db;
use postbox::schema::{MYSQL, POSTGRES, Part, SQLITE};
use postbox_testkit::services::PgVersion;
use std::collections::BTreeSet;

const SQL: &str = "docs/reference/sql.md";
const TABLES: &str = "docs/reference/tables.md";

type Set = BTreeSet<String>;

/// Returns the text under a second-level heading.
fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    page.split("\n## ").find(|text| text.lines().next() == Some(heading)).expect(heading)
}

/// Returns every piece of `text` between `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> Vec<&'a str> {
    text.split(start).skip(1).map(|rest| rest.split(end).next().unwrap()).collect()
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").replace("( ", "(").replace(" )", ")")
}

/// Joins the given cells of each table row that starts with code. Skips a row if one of those cells is `n/a`.
fn cells(text: &str, columns: &[usize]) -> Set {
    let row = |line: &str| {
        let all: Vec<&str> = line.split('|').skip(1).map(str::trim).collect();
        let chosen: Vec<&str> = columns.iter().map(|&column| all[column]).collect();
        (!chosen.contains(&"n/a")).then(|| one_line(&chosen.join(" ").replace('`', "")))
    };
    text.lines().filter(|line| line.starts_with("| `")).filter_map(row).collect()
}

/// Returns the [`cells`] of a section of the page on tables.
fn table_cells(heading: &str, columns: &[usize]) -> Set {
    cells(section(postbox_testkit::page(TABLES), heading), columns)
}

/// Returns the signatures in a section's `text` blocks, without the schema name.
fn signatures(heading: &str) -> Set {
    let blocks = between(section(postbox_testkit::page(SQL), heading), "```text\n", "```");
    blocks.iter().flat_map(|block| block.split("postbox.").skip(1)).map(one_line).collect()
}

fn first_example(heading: &str) -> &'static str {
    between(section(postbox_testkit::page(SQL), heading), "```sql\n", "```")[0]
}

fn migrations(parts: &[Part]) -> String {
    parts.iter().flat_map(|part| part.steps).map(|step| step.script()).collect()
}

/// Returns the tables and views documented for a database. postbox creates `migration`, `ownership` and
/// `migration_progress` outside the migrations, so they are left out.
fn documented_tables(database: &str) -> Set {
    let rows = table_cells("All tables and views", &[0, 2]);
    let names = rows.iter().filter(|row| row.contains(database)).map(|row| row.split(' ').next().unwrap());
    names.filter(|name| !["migration", "migration_progress", "ownership"].contains(name)).map(String::from).collect()
}

#[track_caller]
fn assert_same(documented: &Set, actual: &Set) {
    assert!(!actual.is_empty(), "found nothing in the schema to compare");

    let missing: Vec<_> = actual.difference(documented).collect();
    let stale: Vec<_> = documented.difference(actual).collect();
    assert!(documented == actual, "not documented: {missing:#?}\nnot in the schema: {stale:#?}");
}

async fn query(db: &Db, sql: &str) -> Set {
    db.client().await.query(sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

fn sqlite() -> rusqlite::Connection {
    let db = rusqlite::Connection::open_in_memory().unwrap();
    db.execute_batch(&migrations(SQLITE)).unwrap();
    db
}

fn query_sqlite(db: &rusqlite::Connection, sql: &str) -> Set {
    db.prepare(sql).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

#[tokio::test]
async fn postgres_functions_match_the_catalog() {
    let db = Db::fresh(PgVersion::installed()).await;
    // The page omits the casts that PostgreSQL adds to defaults. It describes overloads by a rule, not by signatures.
    // Only overloads have a parameter whose type is a domain (`typtype = 'd'`).
    let sql = r"SELECT regexp_replace(replace(
            format('%s(%s)%s', proname, pg_get_function_arguments(oid), ' RETURNS ' || pg_get_function_result(oid)),
            'timestamp with time zone', 'timestamptz'), '::\w+|\mIN ', '', 'g')
        FROM pg_proc
        WHERE pronamespace = 'postbox'::regnamespace
          AND NOT EXISTS (SELECT FROM pg_type WHERE oid = ANY (proargtypes) AND typtype = 'd')";
    // The page lists internal functions by name only.
    let listing = section(postbox_testkit::page(SQL), "Internal functions");
    let internal = Set::from_iter(listing.split('`').skip(1).step_by(2).map(String::from));
    let as_documented = |signature: String| {
        let name = signature.split('(').next().unwrap();
        internal.get(name).unwrap_or(&signature).clone()
    };

    let mut actual = Set::from_iter(query(&db, sql).await.into_iter().map(as_documented));
    let mut documented = &signatures("PostgreSQL functions") | &internal;

    // It names those of the queue only by their prefix.
    for names in [&mut actual, &mut documented] {
        names.retain(|name| !name.starts_with("queue_"));
    }
    assert_same(&documented, &actual);
}

#[tokio::test]
async fn postgres_tables_match_the_catalog() {
    let db = Db::fresh(PgVersion::installed()).await;
    let tables = "SELECT relname::text FROM pg_class
        WHERE relnamespace = 'postbox'::regnamespace AND relkind IN ('r', 'p', 'v') AND NOT relispartition";
    assert_same(&documented_tables("PostgreSQL"), &query(&db, tables).await);

    let columns = |table: &str| {
        format!(
            r"SELECT concat_ws(' ', column_name, replace(data_type, 'timestamp with time zone', 'timestamptz'),
                CASE WHEN is_nullable = 'NO' THEN 'NOT NULL' END, CASE WHEN is_identity = 'YES' THEN 'identity' END,
                regexp_replace(column_default, '::\w+', ''))
            FROM information_schema.columns
            WHERE table_schema = 'postbox' AND table_name = '{table}'"
        )
    };
    assert_same(&table_cells("Outbox on PostgreSQL", &[0, 1, 2]), &query(&db, &columns("outbox")).await);
    assert_same(&table_cells("Stream lag", &[0, 1]), &query(&db, &columns("lag")).await);
    assert_same(&table_cells("Held events", &[0, 1]), &query(&db, &columns("held_event")).await);

    // `trace` is a function, so its columns appear in `information_schema` only through a view.
    let view = "CREATE VIEW postbox.traced AS SELECT * FROM postbox.trace(NULL)";
    db.client().await.batch_execute(view).await.unwrap();
    assert_same(&table_cells("Event trace", &[0, 1]), &query(&db, &columns("traced")).await);
}

#[test]
fn sqlite_tables_match_the_catalog() {
    let db = sqlite();
    let tables = "SELECT substr(name, 9) FROM sqlite_schema WHERE type IN ('table', 'view') AND name GLOB 'postbox_*'";
    assert_same(&documented_tables("SQLite"), &query_sqlite(&db, tables));

    // The page says "generated" for the primary key, and for a default that is an expression.
    let outbox = "SELECT name || ' ' || type || iif([notnull], ' NOT NULL', '')
            || coalesce(' ' || iif(pk OR dflt_value LIKE '%(%', 'generated', dflt_value), '')
        FROM pragma_table_info('postbox_outbox')";
    assert_same(&table_cells("Outbox on SQLite", &[0, 1, 2]), &query_sqlite(&db, outbox));

    // The computed columns of a SQLite view have no declared type, so only their names are compared.
    for (heading, view) in
        [("Stream lag", "postbox_lag"), ("Held events", "postbox_held_event"), ("Event trace", "postbox_trace")]
    {
        let rows = table_cells(heading, &[0, 2]);
        let names = rows.iter().map(|row| row.split(' ').next().unwrap().to_owned()).collect();
        assert_same(&names, &query_sqlite(&db, &format!("SELECT name FROM pragma_table_info('{view}')")));
    }
}

#[test]
fn mysql_routines_and_tables_match_the_migrations() {
    // A function's signature ends at `[NOT] DETERMINISTIC`, and a procedure's at `READS` or `MODIFIES`.
    let sql = one_line(&migrations(MYSQL)).replace(" CHARACTER SET utf8mb4", "").replace(" COLLATE utf8mb4_bin", "");
    let sql = sql.replace(" READS ", " MODIFIES ");
    let functions = between(&sql, "CREATE FUNCTION {schema}.", " DETERMINISTIC");
    let procedures = between(&sql, "CREATE PROCEDURE {schema}.", " MODIFIES");
    let routines = functions.iter().chain(&procedures).map(|text| text.trim_end_matches(" NOT").to_owned());
    // Workers do not call the queue's other routines.
    let routines = routines.filter(|routine| !routine.starts_with("queue_"));
    assert_same(&signatures("MySQL and MariaDB"), &routines.collect());

    let tables = ["CREATE TABLE {schema}.", " VIEW {schema}."].map(|start| between(&sql, start, " "));
    let tables = tables.concat().into_iter().map(String::from);
    assert_same(&documented_tables("MySQL"), &tables.collect());
}

#[test]
fn error_codes_match_the_migrations() {
    let documented =
        |heading: &str, columns: &[usize]| cells(between(postbox_testkit::page(SQL), heading, "\n#")[0], columns);

    let sql = migrations(POSTGRES);
    // `RAISE` is followed by a level, or by a condition name that the page lists under its SQLSTATE.
    let conditions = [between(&sql, "ERRCODE = '", "'"), between(&sql, "RAISE ", " ")].concat();
    let codes = conditions.into_iter().filter(|name| !["EXCEPTION", "WARNING"].contains(name)).map(|name| match name {
        "unique_violation" => "23505",
        "check_violation" => "23514",
        "insufficient_privilege" => "42501",
        "lock_not_available" => "55P03",
        code => code,
    });
    assert_same(&documented("### Raised by postbox on PostgreSQL", &[0]), &codes.map(String::from).collect());

    let sql = migrations(MYSQL).replace("' SET MYSQL_ERRNO =", "");
    let codes = between(&sql, "SIGNAL SQLSTATE '", ",").into_iter().map(String::from);
    assert_same(&documented("### Raised by postbox on MySQL", &[0, 1]), &codes.collect());

    let sql = migrations(SQLITE);
    let messages = [between(&sql, "CONSTRAINT \"", "\""), between(&sql, "RAISE(ABORT, '", "'")].concat();
    let messages = messages.into_iter().map(String::from);
    assert_same(&documented("### Raised by postbox on SQLite", &[0]), &messages.collect());
}

#[test]
fn reserved_headers_match_the_library() {
    let list = between(postbox_testkit::page(SQL), "These names are reserved:", ".")[0];
    let documented = list.split('`').skip(1).step_by(2).map(String::from).collect();
    assert_same(&documented, &postbox::HEADERS_RESERVED.map(String::from).into());
}

#[tokio::test]
async fn the_examples_publish_an_event_with_headers() {
    let orders = "CREATE TABLE orders (id integer, total integer)";
    let published = "SELECT event_type || ' ' || (headers ->> 'tenant_id') FROM";
    let expected = Set::from(["order.placed acme".to_owned()]);

    let db = Db::fresh(PgVersion::installed()).await;
    db.client().await.batch_execute(&format!("{orders}; {}", first_example("Publish an event"))).await.unwrap();
    assert_eq!(query(&db, &format!("{published} postbox.outbox")).await, expected);

    // `query` reads text, so the returned id needs a cast.
    let example = first_example("PostgreSQL functions").replace(")) FROM", "))::text FROM");
    assert_eq!(query(&db, &example).await.len(), 1);

    let db = sqlite();
    db.execute_batch(&format!("{orders}; {}", first_example("SQLite"))).unwrap();
    assert_eq!(query_sqlite(&db, &format!("{published} postbox_outbox")), expected);
}
