//! Every supported driver publishes events that commit or roll back with the transaction.

use crate::db::Db;
use postbox::{DatabaseError, Event, EventId, Inbox, PublishError};
use postbox_testkit::services::PgVersion;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn event(event_type: &str) -> Event {
    Event::new("order", "42", event_type).json_text(r#"{"total": 10}"#).header("tenant_id", "acme")
}

/// Returns the SQLSTATE of a call that the database has refused.
fn sqlstate_of(refused: Result<EventId, PublishError>) -> String {
    let Err(PublishError::Database(error)) = refused else { panic!("{refused:?}") };
    error.sqlstate().unwrap().to_owned()
}

/// An outbox that refuses every event with the SQLSTATE PB003. Each driver has its own error type, and the tests check that
/// the code survives its conversion.
const REFUSING: &str = "CREATE SCHEMA refusing; \
    CREATE FUNCTION refusing.publish(text, text, text, json, bytea, jsonb, uuid, bigint, \
      integer, text, text, timestamptz, boolean) RETURNS uuid LANGUAGE plpgsql AS \
    $$BEGIN RAISE EXCEPTION 'no' USING ERRCODE = 'PB003'; END$$";

async fn db_with_refusing_outbox() -> (Db, postbox::Outbox) {
    let db = Db::fresh(PgVersion::V18).await;
    db.client().await.batch_execute(REFUSING).await.unwrap();
    (db, postbox::Outbox::new("refusing"))
}

#[derive(serde::Serialize)]
struct Moved {
    to: String,
}

impl postbox::TypedEvent for Moved {
    const TYPE: &str = "order.moved";
    const AGGREGATE: &str = "order";
    const VERSION: i32 = 3;

    fn aggregate_id(&self) -> String {
        "42".into()
    }
}

#[tokio::test]
async fn a_typed_event_has_its_version() {
    let db = Db::fresh(PgVersion::V18).await;
    let mut client = db.client().await;
    let tx = client.transaction().await.unwrap();

    postbox::publish(&tx, &Event::of(&Moved { to: "Oslo".into() }).unwrap()).await.unwrap();

    let written =
        "SELECT concat_ws(' ', aggregate_type, aggregate_id, event_type, schema_version, payload) FROM postbox.outbox";
    let row = tx.query_one(written, &[]).await.unwrap();
    assert_eq!(row.get::<_, String>(0), r#"order 42 order.moved 3 {"to":"Oslo"}"#);
}

#[tokio::test]
async fn sqlx_0_8() {
    let (db, refusing) = db_with_refusing_outbox().await;
    let pool = sqlx_08::PgPool::connect(&db.url).await.unwrap();

    let mut tx = pool.begin().await.unwrap();
    postbox::publish(&mut tx, &event("lost")).await.unwrap();
    tx.rollback().await.unwrap();

    let mut tx = pool.begin().await.unwrap();
    let id = postbox::publish(&mut tx, &event("kept")).await.unwrap();
    let effect = async |tx: &mut sqlx_08::Transaction<'_, sqlx_08::Postgres>| {
        sqlx_08::query("SELECT 1").execute(&mut **tx).await.map(drop)?;
        Ok::<_, BoxError>(())
    };
    // The inbox runs the effect only for a new id. The second call has the same id, and returns `None`.
    for is_new in [true, false] {
        assert_eq!(Inbox::new("billing").once(&mut tx, id, effect).await.unwrap().is_some(), is_new);
    }
    tx.commit().await.unwrap();

    assert_eq!(sqlstate_of(refusing.publish(&mut pool.begin().await.unwrap(), &event("refused")).await), "PB003");
    assert_eq!(db.event_types().await, ["kept"]);
}

#[tokio::test]
async fn sea_orm() {
    use sea_orm::TransactionTrait;

    let (db, refusing) = db_with_refusing_outbox().await;
    let pool = sea_orm::Database::connect(&db.url).await.unwrap();

    let tx = pool.begin().await.unwrap();
    postbox::publish(&tx, &event("lost")).await.unwrap();
    tx.rollback().await.unwrap();

    let mut tx = pool.begin().await.unwrap();
    let id = postbox::publish(&tx, &event("kept")).await.unwrap();
    let effect = async |tx: &mut sea_orm::DatabaseTransaction| {
        sea_orm::ConnectionTrait::execute_unprepared(tx, "SELECT 1").await.map(drop)?;
        Ok::<_, BoxError>(())
    };
    for is_new in [true, false] {
        assert_eq!(Inbox::new("billing").once(&mut tx, id, effect).await.unwrap().is_some(), is_new);
    }
    tx.commit().await.unwrap();

    assert_eq!(sqlstate_of(refusing.publish(&pool.begin().await.unwrap(), &event("refused")).await), "PB003");
    assert_eq!(db.event_types().await, ["kept"]);
}

#[tokio::test]
async fn diesel_async() {
    use diesel_async::{AsyncConnection, AsyncPgConnection};
    use postbox::diesel::Tx;

    let (db, refusing) = db_with_refusing_outbox().await;
    let mut connection = AsyncPgConnection::establish(&db.url).await.unwrap();
    assert!(Tx::of_async(&mut connection).is_err(), "no transaction is open");

    let lost = connection.transaction(async |connection| {
        postbox::publish(Tx::of_async(connection)?, &event("lost")).await?;
        Err::<(), BoxError>("rolled back".into())
    });
    lost.await.unwrap_err();

    let kept = connection.transaction(async |connection| {
        let id = postbox::publish(Tx::of_async(connection)?, &event("kept")).await?;
        let effect = async |tx: &mut postbox::diesel::AsyncTx<'_>| {
            diesel_async::RunQueryDsl::execute(diesel::sql_query("SELECT 1"), &mut **tx).await?;
            Ok::<_, BoxError>(())
        };
        for is_new in [true, false] {
            assert_eq!(Inbox::new("billing").once(&mut Tx::of_async(connection)?, id, effect).await?.is_some(), is_new);
        }
        Ok::<_, BoxError>(())
    });
    kept.await.unwrap();

    let refused = connection.transaction(async |connection| {
        assert_eq!(sqlstate_of(refusing.publish(Tx::of_async(connection)?, &event("refused")).await), "PB003");
        Err::<(), BoxError>("rolled back".into())
    });
    refused.await.unwrap_err();

    assert_eq!(db.event_types().await, ["kept"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn diesel() {
    let (db, refusing) = db_with_refusing_outbox().await;
    let url = db.url.clone();

    // Synchronous diesel blocks, so it needs a thread without a runtime.
    std::thread::spawn(move || publish_with_diesel(&url, &refusing)).join().unwrap();
    assert_eq!(db.event_types().await, ["kept"]);
}

/// `now` runs one of postbox's async calls without a runtime. The synchronous connection wraps an asynchronous one, because
/// the workspace builds diesel without libpq.
fn publish_with_diesel(url: &str, refusing: &postbox::Outbox) {
    use diesel::Connection;
    use postbox::diesel::{Tx, now};
    type Blocking = diesel_async::async_connection_wrapper::AsyncConnectionWrapper<diesel_async::AsyncPgConnection>;

    let mut connection = Blocking::establish(url).unwrap();
    let none: Result<_, DatabaseError> = Tx::of(&mut connection).map(drop);
    assert!(none.unwrap_err().to_string().contains("no open transaction"));

    let lost = connection.transaction(|connection| {
        now(postbox::publish(Tx::of(connection)?, &event("lost")))?;
        Err::<(), BoxError>("rolled back".into())
    });
    lost.unwrap_err();

    let kept = connection.transaction(|connection| {
        let id = now(postbox::publish(Tx::of(connection)?, &event("kept")))?;
        let effect = async |tx: &mut Tx<'_, Blocking>| {
            diesel::RunQueryDsl::execute(diesel::sql_query("SELECT 1"), &mut **tx)?;
            Ok::<_, BoxError>(())
        };
        for is_new in [true, false] {
            assert_eq!(now(Inbox::new("billing").once(&mut Tx::of(connection)?, id, effect))?.is_some(), is_new);
        }
        Ok::<_, BoxError>(())
    });
    kept.unwrap();

    let refused = connection.transaction(|connection| {
        assert_eq!(sqlstate_of(now(refusing.publish(Tx::of(connection)?, &event("refused")))), "PB003");
        Err::<(), BoxError>("rolled back".into())
    });
    refused.unwrap_err();
}

#[tokio::test]
async fn an_event_belongs_to_the_trace_of_the_current_span() {
    use opentelemetry::trace::TracerProvider;
    use tracing_subscriber::layer::SubscriberExt;

    let provider = opentelemetry_sdk::trace::SdkTracerProvider::builder().build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("shop"));
    let _default = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));

    let db = Db::fresh(PgVersion::V18).await;
    let client = db.client().await;
    let mut writer = db.client().await;
    let trace = "SELECT headers ->> 'traceparent' FROM postbox.outbox WHERE event_type = $1";

    for (event_type, given) in [("in a span", None), ("with its own", Some("00-a-b-01"))] {
        let tx = writer.transaction().await.unwrap();
        let mut event = event(event_type);
        if let Some(given) = given {
            event = event.header("traceparent", given);
        }

        let span = tracing::info_span!("place");
        tracing::Instrument::instrument(postbox::publish(&tx, &event), span).await.unwrap();
        tx.commit().await.unwrap();

        let stored: String = client.query_one(trace, &[&event_type]).await.unwrap().get(0);
        // A W3C `traceparent` has a version, a trace id, a span id and flags. The ids are random, so only lengths are
        // compared.
        let lengths: Vec<usize> = stored.split('-').map(str::len).collect();
        assert!(given.map_or(lengths == [2, 32, 16, 2], |given| stored == given), "{stored}");
    }

    let tx = writer.transaction().await.unwrap();
    postbox::publish(&tx, &event("in none")).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(client.query_one(trace, &[&"in none"]).await.unwrap().get::<_, Option<String>>(0), None);
}
