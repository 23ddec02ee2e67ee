//! Sequence numbers, the inbox, idempotent requests and the audit trail on SQLite.
//!
//! The inbox's `accept` admits an event id once, `accept_newer` any higher version of an aggregate, and `accept_in_order`
//! only its next sequence number. A `Receipt` stores a request's response, which `begin` returns to a retry.

use postbox::rusqlite::{Inbox, Outbox, Receipt, publish};
use postbox::{Event, EventId, InOrder, ReceiptError};
use rusqlite::{Connection, TransactionBehavior};

fn shop() -> Connection {
    let db = Connection::open_in_memory().unwrap();
    for step in postbox::schema::SQLITE.iter().flat_map(|part| part.steps) {
        db.execute_batch(step.template).unwrap();
    }
    db
}

fn begin(db: &mut Connection) -> rusqlite::Transaction<'_> {
    db.transaction_with_behavior(TransactionBehavior::Immediate).unwrap()
}

fn event_id() -> EventId {
    Event::new("order", "42", "order.paid").id()
}

fn count(db: &Connection, table: &str) -> i64 {
    db.query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get(0)).unwrap()
}

#[test]
fn an_aggregates_numbers_are_used_once() {
    let mut db = shop();
    let outbox = Outbox::default();
    let tx = begin(&mut db);
    let event = |seq| Event::new("order", "42", "order.moved").aggregate_seq(seq);

    for expected in 1..=3 {
        let seq = outbox.next_seq(&tx, "order", "42").unwrap();
        assert_eq!(seq, expected);
        publish(&tx, &event(seq)).unwrap();
    }

    // A service may supply a number itself, such as its row's version. `next_seq` then continues from there.
    publish(&tx, &event(9)).unwrap();
    assert_eq!(outbox.next_seq(&tx, "order", "42").unwrap(), 10);

    for used in [9, 2] {
        let error = publish(&tx, &event(used)).unwrap_err().to_string();
        assert!(error.contains("has had an event with this aggregate_seq"), "{error}");
    }
    tx.commit().unwrap();

    // The schema enforces the rule, so it also holds for a writer without the library.
    let plain = "
        INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type, aggregate_seq)
        VALUES ('order', '42', 'x', 9)";
    db.execute(plain, []).unwrap_err();
    assert_eq!(count(&db, "postbox_outbox"), 4);
}

#[test]
fn events_are_applied_once_and_in_order() {
    use InOrder::{Apply, Duplicate, Gap};

    let mut db = shop();
    let inbox = Inbox::new("billing");
    let id = event_id();

    let tx = begin(&mut db);
    let failing = |_: &rusqlite::Transaction<'_>| Err::<(), Box<dyn std::error::Error>>("away".into());
    inbox.once(&tx, id, failing).unwrap_err();
    tx.rollback().unwrap();

    let tx = begin(&mut db);
    let effect = |_: &rusqlite::Transaction<'_>| Ok::<_, postbox::DatabaseError>("done");
    assert_eq!(inbox.once(&tx, id, effect).unwrap(), Some("done"));
    assert_eq!(inbox.once(&tx, id, effect).unwrap(), None);
    assert!(Inbox::new("mail").accept(&tx, id).unwrap());

    let ids: Vec<EventId> = (0..8).map(|_| event_id()).collect();
    let accept = |seq: i64| inbox.accept_in_order(&tx, ("order", "42"), seq, ids[seq as usize]).unwrap();
    assert_eq!([2, 1, 1, 3, 2, 3, 2].map(accept), [Gap, Apply, Duplicate, Gap, Apply, Apply, Duplicate]);
    // Both functions share the aggregate's position, so version 5 makes 6 the next sequence number.
    assert_eq!([5, 4, 5].map(|seq| inbox.accept_newer(&tx, ("order", "42"), seq).unwrap()), [true, false, false]);
    assert_eq!([5, 7, 6].map(accept), [Duplicate, Gap, Apply]);
    // The counts cover every call on `inbox`. The two first calls of `once` count as `Apply`, and the third as `Duplicate`.
    assert_eq!([Apply, Duplicate, Gap].map(|outcome| inbox.count_of(outcome)), [7, 6, 3], "rollbacks count too");

    // Another event id with the latest number is no redelivery, so it is reported as a unique violation.
    let error = inbox.accept_in_order(&tx, ("order", "42"), 6, id).unwrap_err();
    assert_eq!(error.sqlstate(), Some("23505"));
    assert!(error.to_string().contains("two events with the number 6"), "{error}");
}

/// As on PostgreSQL, a number below 1 is an error, not a gap or a duplicate.
#[test]
fn numbers_start_at_1_whatever_version_was_recorded() {
    let mut db = shop();
    let inbox = Inbox::new("ledger");
    let tx = begin(&mut db);
    let accept = |seq| inbox.accept_in_order(&tx, ("order", "42"), seq, event_id());

    for (state, first) in [(-5, InOrder::Apply), (i64::MAX, InOrder::Duplicate)] {
        for seq in [0, i64::MIN] {
            assert_eq!(accept(seq).unwrap_err().sqlstate(), Some("PB005"));
        }
        assert!(inbox.accept_newer(&tx, ("order", "42"), state).unwrap());
        assert_eq!(accept(1).unwrap(), first);
    }
}

/// Each insert deletes up to two expired rows of its table. Ids expire after 30 days, and requests after 7.
#[test]
fn inserts_delete_expired_rows() {
    let mut db = shop();
    let inbox = Inbox::new("billing");
    let old = "WITH RECURSIVE n(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < 100)
        INSERT INTO postbox_inbox
        SELECT n, 'billing', (unixepoch() - 86400 * iif(n <= 50, 31, 29)) * 1000
        FROM n;

        INSERT INTO postbox_request (operation, key, request_hash, created_at)
        VALUES ('a', 'b', 'c', (unixepoch() - 86400 * 8) * 1000)";
    db.execute_batch(old).unwrap();

    for _ in 0..50 {
        let tx = begin(&mut db);
        assert!(inbox.accept(&tx, event_id()).unwrap());
        tx.commit().unwrap();
    }
    assert_eq!(count(&db, "postbox_inbox"), 50 + 50, "the rows of the last 30 days remain");

    let tx = begin(&mut db);
    assert_eq!(Receipt::new("a", "d", "e").begin(&tx).unwrap(), None);
    tx.commit().unwrap();
    assert_eq!(count(&db, "postbox_request"), 1);
}

#[test]
fn a_request_has_one_response() {
    let mut db = shop();
    let tx = begin(&mut db);
    let receipt = Receipt::new("order.place", "key", "hash");

    assert_eq!(receipt.begin(&tx).unwrap(), None);
    receipt.finish(&tx, "{}").unwrap();

    let error = receipt.finish(&tx, "{}").unwrap_err().to_string();
    assert!(error.contains("already has a response"), "{error}");

    assert_eq!(receipt.begin(&tx).unwrap().as_deref(), Some("{}"));
    assert!(matches!(Receipt::new("order.place", "key", "other").begin(&tx).unwrap_err(), ReceiptError::Reused));

    // The same key is new for another tenant. Committing it without `finish` leaves a retry no response to return.
    let unfinished = receipt.clone().tenant("acme");
    assert_eq!(unfinished.begin(&tx).unwrap(), None);
    tx.commit().unwrap();

    let tx = begin(&mut db);
    assert!(unfinished.begin(&tx).unwrap_err().to_string().contains("without a response"));
    // An empty key is invalid.
    Receipt::new("order.place", "", "hash").begin(&tx).unwrap_err();
}

#[test]
fn the_audit_trail_is_append_only() {
    let mut db = shop();
    let id = event_id();
    let tx = begin(&mut db);
    Outbox::default().audit(&tx, ("order", "42"), "placed", &serde_json::json!({"by": "ann"}), &[id]).unwrap();
    tx.commit().unwrap();

    let replace = "INSERT OR REPLACE INTO postbox_audit (id, entity, entity_id, action) VALUES (1, 'order', '42', 'x')";
    for change in ["UPDATE postbox_audit SET action = 'x'", "DELETE FROM postbox_audit", replace] {
        assert!(db.execute(change, []).unwrap_err().to_string().contains("only added to"));
    }

    // The trigger that prevents replacing sees -1 for an id that is not assigned yet, so no entry may have that id.
    db.execute("INSERT INTO postbox_audit (id, entity, entity_id, action) VALUES (-1, 'order', '42', 'x')", [])
        .unwrap_err();

    let of_event = "SELECT count(*) FROM postbox_audit, json_each(event_ids) e WHERE e.value = ?1";
    assert_eq!(db.query_row(of_event, [id.to_string()], |row| row.get::<_, i64>(0)).unwrap(), 1);
}
