//! Idempotent requests: the work runs once, and every retry gets the same response.
//!
//! A *receipt* stores the response under an operation, a tenant and an idempotency key. Its `patience` is how long a retry
//! waits for the original request. The SQLSTATE PB007 refuses a commit without a response.

use crate::db::Db;
use postbox::{Event, Receipt, ReceiptError};
use postbox_testkit::services::PgVersion;
use std::time::{Duration, Instant};
use tokio_postgres::Client;

fn receipt() -> Receipt {
    Receipt::new("order.place", "key", "hash of the body")
}

/// Places an order, or returns the stored response of the request that did.
async fn place(client: &mut Client, receipt: &Receipt) -> Result<String, ReceiptError> {
    let tx = client.transaction().await.unwrap();
    if let Some(response) = receipt.begin(&tx).await? {
        return Ok(response);
    }

    let id: i64 = tx.query_one("INSERT INTO orders DEFAULT VALUES RETURNING id", &[]).await.unwrap().get(0);
    postbox::publish(&tx, &Event::new("order", id.to_string(), "order.placed")).await.unwrap();

    // The extra spaces would disappear if the database normalized the JSON, as `jsonb` does.
    let response = format!(r#"{{"id":   {id}}}"#);
    receipt.finish(&tx, &response).await?;
    tx.commit().await.unwrap();
    Ok(response)
}

async fn shop(version: PgVersion) -> (Db, Client) {
    let db = Db::fresh(version).await;
    let client = db.client().await;
    client.batch_execute("CREATE TABLE orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY)").await.unwrap();
    (db, client)
}

async fn orders(client: &Client) -> i64 {
    client.query_one("SELECT count(*) FROM orders", &[]).await.unwrap().get(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_run_once_and_get_the_same_response() {
    for version in PgVersion::tested() {
        let (db, client) = shop(version).await;

        let mut requests = tokio::task::JoinSet::new();
        for _ in 0..5 {
            let mut client = db.client().await;
            requests.spawn(async move { place(&mut client, &receipt()).await.unwrap() });
        }

        let mut responses = requests.join_all().await;
        responses.dedup();
        assert_eq!(responses, [r#"{"id":   1}"#], "byte for byte");
        assert_eq!((orders(&client).await, db.event_types().await.len()), (1, 1));
    }
}

#[tokio::test]
async fn a_key_is_scoped_to_its_operation_and_tenant() {
    let (db, mut client) = shop(PgVersion::V18).await;
    let mut other = db.client().await;

    // A rollback frees the key.
    let tx = client.transaction().await.unwrap();
    assert_eq!(receipt().begin(&tx).await.unwrap(), None);
    tx.rollback().await.unwrap();
    assert_eq!(place(&mut client, &receipt()).await.unwrap(), r#"{"id":   1}"#);

    // Another request may use the key only for another operation or tenant.
    let reused = place(&mut other, &Receipt::new("order.place", "key", "another body")).await.unwrap_err();
    assert!(matches!(reused, ReceiptError::Reused), "{reused}");

    for scoped in [Receipt::new("order.cancel", "key", "another body"), receipt().tenant("acme")] {
        place(&mut other, &scoped).await.unwrap();
        place(&mut client, &scoped).await.unwrap();
    }
    // The first request and the two scoped ones have each placed an order. Their retries have not.
    assert_eq!(orders(&client).await, 3);
}

#[tokio::test]
async fn a_retry_times_out_while_the_original_is_in_progress() {
    let (db, mut client) = shop(PgVersion::V14).await;
    let mut other = db.client().await;
    let tx = client.transaction().await.unwrap();
    assert_eq!(receipt().begin(&tx).await.unwrap(), None);

    let began = Instant::now();
    let running = place(&mut other, &receipt().patience(Duration::from_millis(200))).await.unwrap_err();
    assert!(matches!(running, ReceiptError::Running) && began.elapsed() >= Duration::from_millis(200), "{running}");

    // Without `patience`, a retry waits for the default of 10 seconds.
    let mut third = db.client().await;
    let began = Instant::now();
    let running = place(&mut third, &receipt()).await.unwrap_err();
    assert!(matches!(running, ReceiptError::Running) && began.elapsed() >= Duration::from_secs(10), "{running}");

    // After `begin`, the session's own lock timeout applies again, which is 0 for none. The other tenant avoids the key that
    // is still locked, and `Duration::MAX` must be capped to a timeout that PostgreSQL accepts.
    let tx = other.transaction().await.unwrap();
    assert_eq!(receipt().tenant("acme").patience(Duration::MAX).begin(&tx).await.unwrap(), None);
    let limit: String = tx.query_one("SHOW lock_timeout", &[]).await.unwrap().get(0);
    assert_eq!(limit, "0");
}

#[tokio::test]
async fn an_unfinished_or_misused_receipt_is_an_error() {
    let (_db, mut client) = shop(PgVersion::V18).await;

    let tx = client.transaction().await.unwrap();
    assert_eq!(receipt().begin(&tx).await.unwrap(), None);
    let unfinished = tx.commit().await.unwrap_err();
    assert_eq!(unfinished.code().map(|code| code.code()), Some("PB007"), "{unfinished:?}");

    let tx = client.transaction().await.unwrap();
    assert_eq!(receipt().begin(&tx).await.unwrap(), None, "the key is free");
    let error = receipt().tenant("acme").finish(&tx, "{}").await.unwrap_err().to_string();
    assert!(error.contains("was not begun"), "{error}");
    tx.rollback().await.unwrap();

    let tx = client.transaction().await.unwrap();
    let error = Receipt::new("order.place", "", "").begin(&tx).await.unwrap_err().to_string();
    assert!(error.contains("no key"), "{error}");
    tx.rollback().await.unwrap();

    let tx = client.transaction().await.unwrap();
    let error = receipt().schema("nowhere").begin(&tx).await.unwrap_err().to_string();
    assert!(error.contains("run `postbox migrate requests`"), "{error}");
}

#[tokio::test]
async fn old_receipts_expire() {
    let (_db, client) = shop(PgVersion::V18).await;
    let fill = "INSERT INTO postbox.request (operation, tenant, key, request_hash, created_at, response)
        SELECT 'order.place', '', n, '', now() - n * interval '1 day', '{}'
        FROM generate_series(1, 10) n";

    // Both statements share a transaction and its `now()`, so the seventh receipt is exactly at the default retention.
    client.batch_execute(&format!("{fill}; SELECT postbox.request_expire()")).await.unwrap();

    let left: i64 = client.query_one("SELECT count(*) FROM postbox.request", &[]).await.unwrap().get(0);
    assert_eq!(left, 7, "the receipts of the last 7 days remain");
}
