//! The business write, audit entry, idempotency record and events commit atomically.
//!
//! An audit entry records an action on an entity, and the audit *trail* is the table of these entries. The first entry of a
//! transaction lists the ids of its events. A `Receipt` stores a request's response under its idempotency key.

use crate::db::Db;
use postbox::{Event, Receipt, audit, publish};
use postbox_testkit::services::PgVersion;
use serde_json::json;

#[tokio::test]
async fn data_audit_entry_receipt_and_events_commit_together() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let pool = db.pool().await;
        let client = db.client().await;
        client.batch_execute("CREATE TABLE orders (id integer)").await.unwrap();
        let counts = "SELECT concat_ws(' ', (SELECT count(*) FROM orders), (SELECT count(*) FROM postbox.audit),
            (SELECT count(*) FROM postbox.request), (SELECT count(*) FROM postbox.outbox))";

        for (commits, expected) in [(false, "0 0 0 0"), (true, "1 1 1 2")] {
            let mut tx = pool.begin().await.unwrap();
            let receipt = Receipt::new("order.place", "key", "hash");
            assert_eq!(receipt.begin(&mut tx).await.unwrap(), None);
            sqlx::query("INSERT INTO orders VALUES (42)").execute(&mut *tx).await.unwrap();
            let before = publish(&mut tx, &Event::new("order", "42", "order.placed")).await.unwrap();
            audit(&mut tx, ("order", "42"), "placed", &json!({"by": "ann"})).await.unwrap();
            let after = publish(&mut tx, &Event::new("stock", "7", "stock.reserved")).await.unwrap();
            receipt.finish(&mut tx, "{}").await.unwrap();
            if commits {
                tx.commit().await.unwrap()
            } else {
                tx.rollback().await.unwrap()
            }

            let found: String = client.query_one(counts, &[]).await.unwrap().get(0);
            assert_eq!(found, expected);
            if commits {
                let sql = "SELECT event_ids::text, data::text, action FROM postbox.audit";
                let row = client.query_one(sql, &[]).await.unwrap();
                let texts = [0, 1, 2].map(|column| row.get::<_, String>(column));
                assert_eq!(texts, [format!("{{{before},{after}}}"), r#"{"by":"ann"}"#.into(), "placed".into()]);
            }
        }
    }
}

#[tokio::test]
async fn published_returns_the_transactions_own_events() {
    let db = Db::fresh(PgVersion::V14).await;
    let pool = db.pool().await;
    let outbox = postbox::Outbox::default();
    let mut tx = pool.begin().await.unwrap();
    assert!(outbox.published(&mut tx).await.unwrap().is_empty());

    let event = Event::new("order", "42", "order.placed").json_text(r#"{"total": 10}"#).header("tenant_id", "acme");
    publish(&mut tx, &event.clone().aggregate_seq(7)).await.unwrap();
    publish(&mut tx, &Event::new("stock", "1", "stock.reserved").binary([1])).await.unwrap();

    let other = db.pool().await;
    let mut elsewhere = other.begin().await.unwrap();
    publish(&mut elsewhere, &Event::new("order", "43", "order.placed")).await.unwrap();

    let published = outbox.published(&mut tx).await.unwrap();
    let [order, stock] = &published[..] else { panic!("{published:?}") };
    assert_eq!((order.event_id, order.aggregate_seq, &*order.headers["tenant_id"]), (event.id(), Some(7), "acme"));
    assert_eq!(order.payload, Some(json!({"total": 10})));
    assert_eq!((&*stock.event_type, &stock.payload), ("stock.reserved", &None));

    // `1e400` is valid JSON, but too large for the `f64` that serde_json decodes it into.
    publish(&mut tx, &Event::new("stock", "1", "stock.counted").json_text("1e400")).await.unwrap();
    let error = outbox.published(&mut tx).await.unwrap_err();
    assert!(error.to_string().contains("cannot decode"), "{error}");

    let drop_privileges = "
        CREATE ROLE reads_no_outbox;
        GRANT USAGE ON SCHEMA postbox TO reads_no_outbox;
        SET LOCAL ROLE reads_no_outbox";
    sqlx::raw_sql(drop_privileges).execute(&mut *tx).await.unwrap();
    let error = outbox.published(&mut tx).await.unwrap_err();
    assert!(error.to_string().contains("GRANT SELECT ON \"postbox\".outbox"), "{error}");
}

/// Each trail lists only the events of its own schema.
#[tokio::test]
async fn two_schemas_have_a_trail_each() {
    let db = Db::fresh(PgVersion::V18).await;
    let client = db.client().await;
    client.batch_execute("CREATE SCHEMA billing").await.unwrap();
    for part in postbox::schema::POSTGRES.iter().filter(|part| ["outbox", "audit"].contains(&part.name)) {
        for step in part.steps {
            client.batch_execute(&step.sql("billing")).await.unwrap();
        }
    }

    let both = ["postbox", "billing"].map(|schema| {
        format!(
            "SELECT {schema}.publish('order', '42', 'order.placed', '1');
             SELECT {schema}.audit('order', '42', n::text) FROM generate_series(1, 2) n;"
        )
    });
    client.batch_execute(&format!("BEGIN; {} COMMIT", both.concat())).await.unwrap();

    for schema in ["postbox", "billing"] {
        let sql = format!(
            "SELECT event_ids = (SELECT array_agg(event_id) FROM {schema}.outbox) FROM {schema}.audit ORDER BY id"
        );
        let lists_events: Vec<Option<bool>> =
            client.query(&sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect();
        // Only the transaction's first entry lists the events. The second has NULL.
        assert_eq!(lists_events, [Some(true), None], "{schema}");
    }
}

/// A migration that changes the retention also changes the partition for new events, even during a transaction.
#[tokio::test]
async fn an_entry_lists_events_of_any_partition() {
    let db = Db::fresh(PgVersion::installed()).await;
    let client = db.client().await;
    let migration = db.client().await;

    let write = "
        BEGIN;
        SELECT postbox.publish('order', '1', 'placed', '{}');
        SELECT postbox.audit('order', '1', 'placed')";
    client.batch_execute(write).await.unwrap();

    // `bin()` names the outbox's partition for new events.
    let elsewhere: i16 = migration.query_one("SELECT ((postbox.bin() + 1) % 6)::smallint", &[]).await.unwrap().get(0);
    let change = format!(
        "CREATE OR REPLACE FUNCTION postbox.bin() RETURNS smallint LANGUAGE sql STABLE PARALLEL SAFE
         RETURN {elsewhere}::smallint"
    );
    migration.batch_execute(&change).await.unwrap();
    client.batch_execute("COMMIT").await.unwrap();

    let known = "SELECT event_ids = (SELECT array_agg(event_id) FROM postbox.outbox) FROM postbox.audit";
    assert_eq!(client.query_one(known, &[]).await.unwrap().get::<_, Option<bool>>(0), Some(true));
}

#[tokio::test]
async fn the_guides_sql_runs() {
    let pages = ["docs/consume/inbox.md", "docs/consume/requests.md"].map(postbox_testkit::page);
    let guide = pages.map(|page| page.split("## On MySQL").next().unwrap()).concat();
    let db = Db::fresh(PgVersion::V18).await;
    let client = db.client().await;
    let tables = "CREATE TABLE orders (id integer, state text, version bigint);
        CREATE TABLE spent (customer text PRIMARY KEY, total integer)";
    client.batch_execute(tables).await.unwrap();

    let listings: Vec<&str> = guide.split("```sql\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert_eq!(listings.len(), 6);
    for listing in &listings {
        client.batch_execute(listing).await.unwrap_or_else(|e| panic!("{listing}: {e:?}"));
    }

    // Listings 0 and 2 apply the same event, so its amount of 10 is added only once. Listing 5 places an order. Run
    // again, it continues although the request has a stored response, so it fails and adds no second order.
    client.batch_execute(listings[0]).await.unwrap();
    client.batch_execute(listings[5]).await.unwrap_err();
    client.batch_execute("ROLLBACK").await.unwrap();
    let found = "SELECT concat_ws(' ', (SELECT total FROM spent), (SELECT count(*) FROM orders))";
    assert_eq!(client.query_one(found, &[]).await.unwrap().get::<_, String>(0), "10 1");

    // The guide also has statements in inline code.
    let calls = guide.split('`').filter(|code| code.starts_with("CREATE OR REPLACE"));
    for call in calls {
        client.batch_execute(call).await.unwrap_or_else(|e| panic!("{call}: {e:?}"));
    }
    // Listings 4 and 5 have published these. Listing 3 has found no order to update, so there is no `order.paid`.
    assert_eq!(db.event_types().await, ["order.placed", "order.placed"]);
}

#[tokio::test]
async fn the_tables_owner_cannot_change_the_trail() {
    let db = Db::fresh(PgVersion::V18).await;
    let client = db.client().await;
    // The transaction has two entries and no event.
    let write =
        "BEGIN; SELECT postbox.audit('order', '1', 'viewed'); SELECT postbox.audit('order', '1', 'printed'); COMMIT";
    client.batch_execute(write).await.unwrap();

    for change in [
        "UPDATE postbox.audit SET action = 'x'",
        "UPDATE postbox.audit SET event_ids = '{}'",
        "DELETE FROM postbox.audit",
        // This is the trail's default partition.
        "TRUNCATE postbox.audit_other",
        "TRUNCATE postbox.audit",
    ] {
        let error = client.batch_execute(change).await.unwrap_err();
        assert!(error.as_db_error().unwrap().message().contains("only added to"), "{change}: {error:?}");
    }

    let kept: i64 = client.query_one("SELECT count(*) FROM postbox.audit", &[]).await.unwrap().get(0);
    assert_eq!(kept, 2);
}
