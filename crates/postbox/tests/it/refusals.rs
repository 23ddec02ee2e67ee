//! Publishing an invalid event fails with a message and an error code.
//!
//! `publish` takes the aggregate's type and id, the event type, a JSON payload and a binary one. PB001 reports an oversized
//! payload, PB002 two payloads, PB003 an invalid header or content type, and PB004 a missing or empty name.

use crate::db::Db;
use postbox::{Event, EventError, HEADERS_RESERVED, Outbox, PAYLOAD_BYTES_MAX, PublishError};
use postbox_testkit::services::PgVersion;

#[tokio::test]
async fn publish_refuses_with_codes_of_its_own() {
    // The two quotes of a JSON string count towards its size, so this payload is two bytes too large.
    let big = format!("postbox.publish('a', '1', 'x', to_json(repeat('x', {PAYLOAD_BYTES_MAX})))");
    let big_binary =
        format!("postbox.publish('a', '1', 'x', payload_binary => repeat('x', {PAYLOAD_BYTES_MAX} + 1)::bytea)");
    let refused = [
        (big.as_str(), "PB001"),
        (big_binary.as_str(), "PB001"),
        ("postbox.publish('a', '1', 'x', '{}', 'x')", "PB002"),
        (r#"postbox.publish('a', '1', 'x', headers => '{"naïve": "v"}')"#, "PB003"),
        (r#"postbox.publish('a', '1', 'x', headers => '{"a b": "v"}')"#, "PB003"),
        (r#"postbox.publish('a', '1', 'x', headers => '{"": "v"}')"#, "PB003"),
        (r#"postbox.publish('a', '1', 'x', headers => '{"a\n": "v"}')"#, "PB003"),
        (r#"postbox.publish('a', '1', 'x', headers => '{"a": "v\r\nb: c"}')"#, "PB003"),
        (r#"postbox.publish('a', '1', 'x', headers => '{"a": "v\n"}')"#, "PB003"),
        (r#"postbox.publish('a', '1', 'x', headers => '["a"]')"#, "PB003"),
        (r#"postbox.publish('a', '1', 'x', headers => '"a"')"#, "PB003"),
        (r#"postbox.publish('a', '1', 'x', content_type => E'a\nb: c')"#, "PB003"),
        ("postbox.publish('', '1', 'x')", "PB004"),
        ("postbox.publish(NULL, '1', 'x')", "PB004"),
        ("postbox.publish('a', NULL, 'x')", "PB004"),
        ("postbox.publish('a', '1', '')", "PB004"),
        ("postbox.publish('a', '1', 'x', destination => '')", "PB004"),
    ];

    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        for (call, code) in refused {
            let error = client.batch_execute(&format!("SELECT {call}")).await.expect_err(call);
            assert_eq!(error.code().map(|c| c.code()), Some(code), "{call}");
        }

        // With its quotes, this payload is exactly at the limit. A long aggregate id is accepted too.
        let fits = format!(
            "SELECT postbox.publish('a', repeat('i', 300), 'x', to_json(repeat('x', {PAYLOAD_BYTES_MAX} - 2)))"
        );
        client.batch_execute(&fits).await.unwrap();

        // The relay sets the reserved headers itself. The comparison ignores case, and treats `-` as `_`.
        for name in HEADERS_RESERVED.into_iter().chain(["Event_ID", "event-id", "Content-Type", "CE-Id"]) {
            let call = format!(r#"SELECT postbox.publish('a', '1', 'x', headers => '{{"{name}": "v"}}')"#);
            let error = client.batch_execute(&call).await.expect_err(name);
            assert_eq!(error.code().map(|c| c.code()), Some("PB003"), "{name}");
        }

        // A name may contain a reserved one, and a value need not be ASCII or a string.
        let headers = r#"SELECT postbox.publish('a', '1', 'y', headers => '{
            "traceparent": "00-0a-0b-01", "X_y.z": "ünïcode", "my_event_id": "1", "replayed": "1", "empty": "",
            "n": 7, "test": true, "none": null, "o": {"b": "c"}
        }')"#;
        client.batch_execute(headers).await.unwrap();
        client.batch_execute("SELECT postbox.publish('a', '1', 'z', headers => NULL)").await.unwrap();
        assert_eq!(db.event_types().await, ["x", "y", "z"]);
    }
}

#[tokio::test]
async fn a_plain_insert_is_refused_by_constraints() {
    let refused = [
        ("'', '1', 'x', NULL, NULL, '{}', NULL, now()", "outbox_names_not_empty"),
        ("'a', '1', '', NULL, NULL, '{}', NULL, now()", "outbox_names_not_empty"),
        ("'a', '1', 'x', NULL, NULL, '{}', '', now()", "outbox_names_not_empty"),
        ("'a', '1', 'x', '{}', 'x', '{}', NULL, now()", "outbox_one_payload"),
        ("'a', '1', 'x', NULL, NULL, '[]', NULL, now()", "outbox_headers_object"),
        ("'a', '1', 'x', NULL, NULL, '{}', NULL, 'infinity'", "outbox_created_at_finite"),
        ("'a', '1', 'x', NULL, NULL, '{}', NULL, '-infinity'", "outbox_created_at_finite"),
    ];

    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        for (values, constraint) in refused {
            let sql = format!(
                "INSERT INTO postbox.outbox
                   (aggregate_type, aggregate_id, event_type, payload, payload_binary, headers, destination, created_at)
                 VALUES ({values})"
            );
            let error = client.batch_execute(&sql).await.expect_err(values);
            assert_eq!(error.as_db_error().and_then(|e| e.constraint()), Some(constraint), "{values}");
        }
        assert!(db.event_types().await.is_empty());
    }
}

#[tokio::test]
async fn an_update_is_refused_like_an_insert() {
    let refused = [
        ("event_type = ''", "outbox_names_not_empty"),
        ("payload_binary = 'x'", "outbox_one_payload"),
        ("headers = '[]'", "outbox_headers_object"),
        ("created_at = 'infinity'", "outbox_created_at_finite"),
    ];

    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        client.batch_execute("SELECT postbox.publish('a', '1', 'x', '{}')").await.unwrap();

        for (change, constraint) in refused {
            let error = client.batch_execute(&format!("UPDATE postbox.outbox SET {change}")).await.expect_err(change);
            let error = error.as_db_error().unwrap();
            assert_eq!((error.code().code(), error.constraint()), ("23514", Some(constraint)), "{change}");
        }

        client.batch_execute("UPDATE postbox.outbox SET event_type = 'y'").await.unwrap();
        assert_eq!(db.event_types().await, ["y"]);
    }
}

/// The library validates an event before it sends any SQL. An error from the server would abort the transaction.
#[tokio::test]
async fn an_invalid_event_leaves_the_transaction_usable() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let outbox = Outbox::default().payload_bytes_max(10);
        let mut client = db.client().await;
        let tx = client.transaction().await.unwrap();

        let bad = Event::new("a", "1", "bad").header("a\nb", "v");
        let error = outbox.publish(&tx, &bad).await.expect_err("a bad header");
        assert!(matches!(error, PublishError::Event(EventError::Header { .. })), "{error}");

        let error = outbox.publish(&tx, &Event::new("a", "1", "big").binary([0; 11])).await.expect_err("too large");
        assert!(
            matches!(error, PublishError::Event(EventError::PayloadTooLarge { bytes: 11, bytes_max: 10 })),
            "{error}"
        );

        outbox.publish(&tx, &Event::new("a", "1", "good").binary([0; 10])).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(db.event_types().await, ["good"]);
    }
}

/// The limit applies even if the application allows more. Changing it does not wait for open transactions.
#[tokio::test]
async fn the_database_limits_the_payload_size() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let outbox = Outbox::default();
        let pool = db.pool().await;
        let limit = "CREATE OR REPLACE FUNCTION postbox.payload_max() RETURNS integer LANGUAGE sql IMMUTABLE RETURN 10";

        let mut open = pool.begin().await.unwrap();
        outbox.publish(&mut open, &Event::new("a", "1", "before").binary([0; 11])).await.unwrap();
        db.client().await.batch_execute(limit).await.unwrap();
        open.commit().await.unwrap();

        let mut tx = pool.begin().await.unwrap();
        let error =
            outbox.publish(&mut tx, &Event::new("a", "1", "after").binary([0; 11])).await.expect_err("too large");
        assert_eq!(error.sqlstate(), Some("PB001"));
        assert!(error.to_string().contains("11 bytes, at most 10"), "{error}");
    }
}

#[tokio::test]
async fn a_missing_outbox_gives_a_migration_hint() {
    let db = Db::fresh(PgVersion::V18).await;
    let mut client = db.client().await;
    client.batch_execute("CREATE SCHEMA empty").await.unwrap();

    for schema in ["nowhere", "empty"] {
        let tx = client.transaction().await.unwrap();
        let error = Outbox::new(schema).publish(&tx, &Event::new("a", "1", "x")).await.expect_err("no outbox");
        assert!(error.to_string().contains("run `postbox migrate`"), "{error}");
        assert!(std::error::Error::source(&error).is_some_and(|e| e.is::<tokio_postgres::Error>()));
    }
}
