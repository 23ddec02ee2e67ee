//! Writers notify an idle relay, skip the notification while it is busy, and never fail because of it.
//!
//! The sequence `postbox.wake` holds the wake lease: the time, in Unix milliseconds, until which writers do not notify.
//!
//! The tests set it far into the future to stand for a busy relay, and to 1 for an idle one.
//!
//! The setting of the same name switches notifications on or off. It is off by default on a server that allows prepared
//! transactions, as the test servers do. A writer's notification has an empty payload.

use crate::db::Db;
use postbox::schema::POSTGRES;
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};
use std::time::Duration;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio_postgres::Notification;

const PUBLISH: &str = "SELECT postbox.publish('a', '1', 'x')";

/// Waits for the next notification.
async fn next(notifications: &mut UnboundedReceiver<Notification>) -> Notification {
    tokio::time::timeout(Duration::from_secs(180), notifications.recv())
        .await
        .expect("no notification arrived")
        .unwrap()
}

/// Notifications arrive in the order of commits, so a marker shows that none came before it.
#[tokio::test]
async fn a_writer_notifies_once_and_only_when_the_wake_lease_has_passed() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let (client, mut notifications) = db.listener().await;
        client.batch_execute("LISTEN postbox; SET postbox.wake = on").await.unwrap();

        client.batch_execute(PUBLISH).await.unwrap();
        assert_eq!(next(&mut notifications).await.channel(), "postbox");
        // A writer extends the lease by only 20 ms, which may have passed. The check therefore accepts any recent time.
        let ahead =
            "SELECT last_value > extract(epoch FROM clock_timestamp() - interval '1 h') * 1000 FROM postbox.wake";
        assert!(client.query_one(ahead, &[]).await.unwrap().get::<_, bool>(0), "the lease moved on");

        client.batch_execute("SELECT setval('postbox.wake', 99999999999999)").await.unwrap();
        for sql in [PUBLISH, "NOTIFY postbox, 'the relay is awake'", "SELECT setval('postbox.wake', 1)", PUBLISH] {
            client.batch_execute(sql).await.unwrap();
        }
        assert_eq!(next(&mut notifications).await.payload(), "the relay is awake");
        assert_eq!(next(&mut notifications).await.payload(), "");

        // The relay gets one notification, however many rows a statement inserts.
        let many = "
            SELECT setval('postbox.wake', 1);
            INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
            SELECT 'a', g::text, 'x'
            FROM generate_series(1, 1000) g;
            NOTIFY postbox, 'end'";
        client.batch_execute(many).await.unwrap();
        assert_eq!(next(&mut notifications).await.payload(), "");
        assert_eq!(next(&mut notifications).await.payload(), "end");
    }
}

/// A commit with a notification takes a server-wide lock. A transaction that notifies cannot be prepared, so a
/// successful PREPARE TRANSACTION shows that the commit does not take that lock.
#[tokio::test]
async fn commits_skip_the_notify_lock_while_the_relay_is_awake() {
    for version in PgVersion::tested() {
        let client = Db::fresh(version).await.client().await;
        let prepare = format!("BEGIN; {PUBLISH}; PREPARE TRANSACTION 'silent'");

        client.batch_execute("SET postbox.wake = on; SELECT setval('postbox.wake', 1)").await.unwrap();
        let notifies = client.batch_execute(&prepare).await.unwrap_err();
        assert!(notifies.as_db_error().unwrap().message().contains("NOTIFY"), "{notifies:?}");

        client.batch_execute("SELECT setval('postbox.wake', 99999999999999)").await.unwrap();
        client.batch_execute(&prepare).await.unwrap();
        client.batch_execute("COMMIT PREPARED 'silent'").await.unwrap();
        let queue = client.query_one("SELECT pg_notification_queue_usage()", &[]).await.unwrap();
        assert_eq!(queue.get::<_, f64>(0), 0.0, "the notification queue is empty");
    }
}

#[tokio::test]
async fn waking_is_the_default_without_prepared_transactions() {
    let options = PgOptions { extra: vec![("max_prepared_transactions".into(), "0".into())], ..PgOptions::default() };
    let server = Postgres::start_with(PgVersion::V18, &options).unwrap();
    let db = Db { url: server.create_database() };
    db.install().await;
    let (client, mut notifications) = db.listener().await;
    client.batch_execute("LISTEN postbox").await.unwrap();

    client.batch_execute(PUBLISH).await.unwrap();
    assert_eq!(next(&mut notifications).await.payload(), "");

    let off = format!("SET postbox.wake = off; SELECT setval('postbox.wake', 1); {PUBLISH}; NOTIFY postbox, 'off'");
    client.batch_execute(&off).await.unwrap();
    assert_eq!(next(&mut notifications).await.payload(), "off");
}

/// The writer inserts through a view, and has no privilege on the sequence or the schema. The channel has the schema's
/// exact name.
#[tokio::test]
async fn an_unprivileged_writer_wakes_the_relay_of_any_schema() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let (client, mut notifications) = db.listener().await;
        let name = "My \"own\" schema";
        let schema = postbox::schema::quote(name);
        client.batch_execute(&format!("CREATE SCHEMA {schema}")).await.unwrap();
        let outbox_part = &POSTGRES[0];
        for step in outbox_part.steps {
            client.batch_execute(&step.sql(name)).await.unwrap();
        }

        let role = format!("waker_{}", std::process::id());
        let write = "INSERT INTO app.events VALUES ('a', '1', 'x')";
        let setup = format!(
            "CREATE ROLE {role};
             CREATE SCHEMA app;
             GRANT USAGE ON SCHEMA app TO {role};
             CREATE VIEW app.events AS SELECT aggregate_type, aggregate_id, event_type FROM {schema}.outbox;
             GRANT INSERT ON app.events TO {role};
             LISTEN {schema};
             SET postbox.wake = on;
             SET ROLE {role};
             {write}"
        );
        client.batch_execute(&setup).await.unwrap();

        assert_eq!(next(&mut notifications).await.channel(), name);

        let cleanup = format!("RESET ROLE; DROP VIEW app.events; DROP OWNED BY {role}; DROP ROLE {role}");
        client.batch_execute(&cleanup).await.unwrap();
    }
}
