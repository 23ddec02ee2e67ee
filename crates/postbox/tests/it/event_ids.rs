//! The inbox takes event ids that are not UUIDs, and PostgreSQL, MySQL and Rust map them to the same UUID.
//!
//! The *inbox* records the ids that a consumer has seen, and `accept` returns true for a new one. An empty id raises PB005,
//! which is error 30005 on MySQL.

use crate::db::Db;
use postbox::schema::{MYSQL, SQLITE};
use postbox::to_event_id;
use postbox_testkit::services::{MariaDb, PgVersion};
use std::collections::BTreeSet;

const UUID: &str = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b";

/// Other notations of [`UUID`].
const NOTATIONS: [&str; 4] = [
    "019A2B3C-4D5E-7F60-8A9B-0C1D2E3F4A5B",
    "019a2b3c4d5e7f608a9b0c1d2e3f4a5b",
    "{019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b}",
    "019a-2b3c-4d5e-7f60-8a9b-0c1d-2e3f-4a5b",
];

/// Ids that must all stay distinct, even if they differ only in case, padding, or the end of a long text. Those that
/// resemble [`UUID`] are hashed too, because PostgreSQL's notation allows only one pair of braces, and hyphens between
/// groups of four.
fn other_ids() -> Vec<String> {
    let plain =
        ["01ARZ3NDEKTSV4RRFFQ69G5FAV", "evt_1Nabc", "evt_1nabc", "42", "042", "42 ", " ", "é🦀"].map(String::from);
    let similar = ["{ID", "ID-", "-ID", "ID\n", "ID0", "{{ID}}", "urn:uuid:ID"].map(|form| form.replace("ID", UUID));
    [&plain[..], &similar, &[UUID.replace("c-4", "-c4"), "x".repeat(4_000), "x".repeat(4_001)]].concat()
}

fn expected(id: &str) -> String {
    to_event_id(id).unwrap().to_string()
}

#[test]
fn the_mapping_never_changes() {
    // This is the start of `printf 42 | sha256sum`, with the version and variant bits of a version 8 UUID.
    assert_eq!(expected("42"), "73475cb4-0a56-8e8d-a8a0-45ced110137e");
    assert_eq!(NOTATIONS.map(expected), [UUID; 4]);

    let distinct = BTreeSet::from_iter(other_ids().iter().map(|id| expected(id)).chain([UUID.into()]));
    assert_eq!(distinct.len(), other_ids().len() + 1);
    assert_eq!(to_event_id(""), None);
}

#[tokio::test]
async fn postgres_accepts_any_id_once() {
    for version in PgVersion::tested() {
        let client = Db::fresh(version).await.client().await;
        let accept = async |id: &str| {
            let sql = "SELECT postbox.accept_any('billing', $1), postbox.to_event_id($1)::text";
            let row = client.query_one(sql, &[&id]).await.expect(id);
            assert_eq!(row.get::<_, String>(1), expected(id), "{id:?}");
            row.get::<_, bool>(0)
        };

        // `accept` takes only UUIDs, and `accept_any` takes any id. They share the inbox, so each notation is a duplicate.
        client.batch_execute(&format!("SELECT postbox.accept('billing', '{UUID}')")).await.unwrap();
        for id in NOTATIONS {
            assert!(!accept(id).await, "{id}");
        }

        for id in other_ids() {
            assert_eq!([accept(&id).await, accept(&id).await], [true, false], "{id:?}");
        }

        // These ids were accepted above, and are duplicates whatever their SQL type.
        for id in ["42", "42::bigint", "'evt_1Nabc'", "'evt_1Nabc'::varchar", &format!("'{UUID}'::uuid")] {
            let row = client.query_one(&format!("SELECT postbox.accept_any('billing', {id})"), &[]).await.expect(id);
            assert!(!row.get::<_, bool>(0), "{id}");
        }

        for id in ["''", "NULL"] {
            let error = client.batch_execute(&format!("SELECT postbox.accept_any('billing', {id})")).await.unwrap_err();
            assert_eq!(error.code().unwrap().code(), "PB005");
        }
    }
}

#[test]
fn mysql_accepts_any_id_once() {
    let server = MariaDb::shared();
    let database = MariaDb::shared().create_database();
    let inbox_part = &MYSQL[0];
    server.run("root", &String::from_iter(inbox_part.steps.iter().map(|step| step.mysql(&database)))).unwrap();

    let run = |sql: &str| server.run("root", &format!("SET NAMES utf8mb4, sql_mode = ''; USE {database}; {sql}"));
    let accept = |id: &str| {
        let id = id.replace('\n', r"\n");
        let sql = format!("SELECT to_event_id('{id}'), accept_any('billing', '{id}'), accept_any('billing', '{id}')");
        run(&sql).unwrap()
    };

    assert_eq!(run(&format!("SELECT accept('billing', '{UUID}')")).unwrap(), "1");
    for id in NOTATIONS {
        assert_eq!(accept(id), format!("{UUID}\t0\t0"));
    }

    for id in other_ids() {
        assert_eq!(accept(&id), format!("{}\t1\t0", expected(&id)), "{id:?}");
    }

    // The number is a duplicate of the text `42`, which was accepted above.
    assert_eq!(run("SELECT accept_any('billing', 42)").unwrap(), "0");

    for id in ["''", "NULL"] {
        let error = run(&format!("SELECT accept_any('billing', {id})")).unwrap_err().to_string();
        assert!(error.starts_with("ERROR 30005"), "{error}");
    }
}

#[test]
fn sqlite_accepts_any_id_once() {
    let mut db = rusqlite::Connection::open_in_memory().unwrap();
    let inbox_part = &SQLITE[1];
    db.execute_batch(inbox_part.steps[0].template).unwrap();
    let tx = db.transaction().unwrap();
    let inbox = postbox::rusqlite::Inbox::new("billing");

    for id in other_ids() {
        let accept = || inbox.accept(&tx, to_event_id(&id).unwrap()).unwrap();
        assert_eq!([accept(), accept()], [true, false], "{id:?}");
    }
}
