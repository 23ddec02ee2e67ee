//! Idempotent requests: the work runs once, and every retry gets the same response.

use crate::db::Db;
use postbox::{Event, Receipt, ReceiptError};
use postbox_testkit::services::PgVersion;
use std::time::{Duration, Instant};
use tokio_postgres::Client;

fn receipt() -> Receipt {
    Receipt::new("order.place", "key", "hash of the body")
}

/// Places an order, or gets the answer of who did.
async fn place(client: &mut Client, receipt: &Receipt) -> Result<String, ReceiptError> {
    let tx = client.transaction().await.unwrap();
    if let Some(answer) = receipt.begin(&tx).await? {
        return Ok(answer);
    }
    let id: i64 = tx.query_one("INSERT INTO orders DEFAULT VALUES RETURNING id", &[]).await.unwrap().get(0);
    postbox::publish(&tx, &Event::new("order", id.to_string(), "order.placed")).await.unwrap();
    let answer = format!(r#"{{"id":   {id}}}"#);
    receipt.finish(&tx, &answer).await?;
    tx.commit().await.unwrap();
    Ok(answer)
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
async fn five_equal_requests_at_once_have_one_effect_and_five_equal_answers() {
    for version in PgVersion::tested() {
        let (db, client) = shop(version).await;
        let mut requests = tokio::task::JoinSet::new();
        for _ in 0..5 {
            let mut client = db.client().await;
            requests.spawn(async move { place(&mut client, &receipt()).await.unwrap() });
        }
        let mut answers = requests.join_all().await;
        answers.dedup();
        assert_eq!(answers, [r#"{"id":   1}"#], "byte for byte");
        assert_eq!((orders(&client).await, db.event_types().await.len()), (1, 1));
    }
}

#[tokio::test]
async fn a_key_is_of_one_request_operation_and_tenant_and_free_again_where_it_failed() {
    let (db, mut client) = shop(PgVersion::V18).await;
    let mut other = db.client().await;
    // The first try fails.
    let tx = client.transaction().await.unwrap();
    assert_eq!(receipt().begin(&tx).await.unwrap(), None);
    tx.rollback().await.unwrap();
    assert_eq!(place(&mut client, &receipt()).await.unwrap(), r#"{"id":   1}"#);
    // The same key for something else.
    let reused = place(&mut other, &Receipt::new("order.place", "key", "another body")).await.unwrap_err();
    assert!(matches!(reused, ReceiptError::Reused), "{reused}");
    for scoped in [Receipt::new("order.cancel", "key", "another body"), receipt().tenant("acme")] {
        place(&mut other, &scoped).await.unwrap();
        place(&mut client, &scoped).await.unwrap();
    }
    assert_eq!(orders(&client).await, 3);
}

#[tokio::test]
async fn who_waits_too_long_for_the_first_is_told_that_it_runs() {
    let (db, mut client) = shop(PgVersion::V14).await;
    let mut other = db.client().await;
    let tx = client.transaction().await.unwrap();
    assert_eq!(receipt().begin(&tx).await.unwrap(), None);
    let began = Instant::now();
    let running = place(&mut other, &receipt().patience(Duration::from_millis(200))).await.unwrap_err();
    assert!(matches!(running, ReceiptError::Running) && began.elapsed() >= Duration::from_millis(200), "{running}");
    let (mut patient, began) = (db.client().await, Instant::now());
    let running = place(&mut patient, &receipt()).await.unwrap_err();
    assert!(matches!(running, ReceiptError::Running) && began.elapsed() >= Duration::from_secs(10), "{running}");
    // Afterwards the session's own limit counts again.
    let tx = other.transaction().await.unwrap();
    assert_eq!(receipt().tenant("acme").patience(Duration::MAX).begin(&tx).await.unwrap(), None);
    let limit: String = tx.query_one("SHOW lock_timeout", &[]).await.unwrap().get(0);
    assert_eq!(limit, "0");
}

#[tokio::test]
async fn a_receipt_without_answer_never_commits_and_mistakes_are_named() {
    let (_db, mut client) = shop(PgVersion::V18).await;
    let tx = client.transaction().await.unwrap();
    assert_eq!(receipt().begin(&tx).await.unwrap(), None);
    let unanswered = tx.commit().await.unwrap_err();
    assert_eq!(unanswered.code().map(|code| code.code()), Some("PB007"), "{unanswered:?}");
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
async fn receipts_go_when_their_time_is_over() {
    let (_db, client) = shop(PgVersion::V18).await;
    let fill = "INSERT INTO postbox.request (operation, tenant, key, request_hash, created_at, response)
        SELECT 'order.place', '', n, '', now() - n * interval '1 day', '{}' FROM generate_series(1, 10) n";
    client.batch_execute(&format!("{fill}; SELECT postbox.request_expire()")).await.unwrap();
    let left: i64 = client.query_one("SELECT count(*) FROM postbox.request", &[]).await.unwrap().get(0);
    assert_eq!(left, 7, "those that are not older than 7 days");
}
