//! Tests the upgrade of existing tables and an event store, from database dumps that release 0.3.0 wrote.
//!
//! A real upgrade stays in its database, but a restore gives the table and its sequence new object ids. The tests replace
//! those in the baseline, and leave its keys and row digests as 0.3.0 wrote them.
//!
//! A baseline is the description of its table that a stream stores, to notice later changes. `published` is the stored
//! event with the key 1. `Fixture::delivers` asserts that the events that the old release stored keep their states, and are
//! sent once and in order.

use super::VERSION;
use crate::support::harness::Folder;
use crate::support::site::{Server, Site};
use crate::upgrade::database::Database;
use crate::upgrade::fixture::{Fixture, adopt_baseline, insert, refresh_held_times};

/// Leaves the unsent rows behind. Only the stored id of the table leads to them.
const SWAP_TABLE: &str = "
    ALTER TABLE outbox RENAME TO former;
    CREATE TABLE outbox (LIKE former INCLUDING ALL)";

/// Gives a new row the key of `published`. The table's id sequence is not reset, so only the stored digest shows the change.
const REUSE_KEY: &str = "
    DELETE FROM outbox
    WHERE id = 1;
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
    VALUES (1, 'order', 'n', 'good', '1')";

/// Asks for `published` to be sent again. It would look like a reused key if the rule for digests changed.
const RESEND_ROW: &str = "
    UPDATE outbox
    SET published_at = NULL
    WHERE id = 1";

/// A test of a restored source. Its second argument runs SQL in the source's database.
type Test<'a> = &'a dyn Fn(&Fixture<'_>, &dyn Fn(&str));

fn with_postgres(name: &str, source: &str, test: Test<'_>) {
    let Site { folder, database, .. } = Site::new(Server::Postgres);
    let sql = |sql: &str| drop(Site::existing(&database).sql(sql));
    sql(&VERSION.unzip(&format!("{name}.sql.gz")));
    // The dump has fixed timestamps. This makes its retries due and keeps its discarded event within retention, on any date.
    sql(&refresh_held_times("postbox"));
    sql(&adopt_baseline("postbox", "outbox"));

    let write = &|name: &str| sql(&insert("outbox", name));
    // `parts` are the arguments of `postbox migrate`, which needs none here.
    test(&Fixture { version: VERSION, name, folder: &folder, source, parts: &[], write }, &sql);
}

fn with_postgres_table(test: Test<'_>) {
    with_postgres("postgres-table", "type = 'table'\ntable.name = 'outbox'", test);
}

fn with_event_store(test: Test<'_>) {
    with_postgres("event-store", "type = 'event_store'\nevent_store.name = 'outbox'", test);
}

fn with_mysql_table(test: Test<'_>) {
    let name = "mysql-table";
    let database = Database::restore(VERSION, name);
    let schema = database.schema();
    let sql = |sql: &str| drop(database.sql(sql));
    sql(&refresh_held_times(schema));

    let folder = Folder::new().env("DATABASE_URL", &database.url);
    let source = &format!("schema = '{schema}'\ntype = 'table'\ntable = {{ name = 'outbox', time_zone = '+00:00' }}");
    let write = &|name: &str| sql(&insert("outbox", name));
    test(&Fixture { version: VERSION, name, folder: &folder, source, parts: &[], write }, &sql);
}

fn delivers(with_source: fn(Test<'_>)) {
    with_source(&|fixture, _| fixture.delivers());
}

/// Makes the change before the current binary first runs, so that only the baseline of 0.3.0 can reveal it.
fn detects(with_source: fn(Test<'_>), change: &str, problem: &str) {
    with_source(&|fixture, sql| {
        sql(change);
        fixture.stops_with(problem);
    });
}

fn accepts(with_source: fn(Test<'_>), change: &str) {
    with_source(&|fixture, sql| {
        sql(change);
        fixture.upgrade();
        fixture.folder.ok(&["check"]);
    });
}

#[test]
fn postgres_delivers_each_event() {
    delivers(with_postgres_table);
}

#[test]
fn postgres_keeps_its_baseline() {
    detects(with_postgres_table, SWAP_TABLE, "unsent rows are left in public.former");
    // An event's id derives from its row's key, so a reused key repeats an id.
    detects(with_postgres_table, REUSE_KEY, "consumers would drop them as duplicates");
    accepts(with_postgres_table, RESEND_ROW);
}

#[test]
fn mysql_delivers_each_event_and_keeps_its_baseline() {
    delivers(with_mysql_table);
    detects(with_mysql_table, REUSE_KEY, "consumers would drop them as duplicates");
    accepts(with_mysql_table, RESEND_ROW);
}

/// The stored checkpoint has a gap: the old relay passed one event's position before that event committed.
#[test]
fn an_event_store_delivers_each_event() {
    delivers(with_event_store);
}

#[test]
fn an_event_store_keeps_its_baseline() {
    detects(with_event_store, SWAP_TABLE, "unsent rows are left in public.former");
    // An event store is read by position, and its checkpoint has already passed the reused one.
    detects(with_event_store, REUSE_KEY, "they would never be sent");
}
