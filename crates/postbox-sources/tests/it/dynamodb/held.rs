//! Held rows in the state table: split writes, admin operations that race a relay, expiry and crash counting.

use super::{DEADLINE, Tables, config, name, publish, settle, take};
use aws_sdk_dynamodb::types::AttributeValue;
use postbox_engine::{Source, Verdict};
use postbox_sources::SourceConfig;
use postbox_sources::acts::{Act, Selection, Verb};
use std::collections::HashMap;
use std::time::Duration;

/// More than one transaction can hold.
const MANY: usize = 250;

fn dead() -> Verdict {
    Verdict::Dead { attempts: 1, error: "refused".into() }
}

fn many() -> Vec<String> {
    (1..=MANY).map(|n| format!("a{n}")).collect()
}

async fn apply(tables: &Tables, verb: Verb, states: &[&str]) -> u64 {
    let selection = Selection { states: states.iter().map(ToString::to_string).collect(), ..Selection::default() };
    let act = Act {
        verb,
        selection,
        words: String::new(),
        to: None,
        rate: None,
        archive: None,
        unchanged: None,
        spares_dead: false,
        who: "tester".into(),
        why: None,
    };
    tables.admin().apply(&act, &mut |_| {}).await.unwrap().events
}

async fn state_items(tables: &Tables) -> Vec<HashMap<String, AttributeValue>> {
    Box::pin(tables.client.scan().table_name(&tables.options.state_table).send()).await.unwrap().items.unwrap()
}

#[tokio::test]
async fn rows_without_their_checkpoint_are_ignored_and_deleted() {
    let tables = Tables::new().await;
    tables.write(&many().join(" ")).await;
    tables.acquired(&config()).await.release().await.unwrap();
    let lease_before = state_items(&tables).await.pop();

    let source = tables.acquired(&config()).await;
    settle(&source, &take(&source, MANY).await, &dead()).await;
    assert_eq!(tables.admin().status().await.unwrap()[0].dead, MANY as u64);
    drop(source);

    // This is what a crash before the last transaction leaves: new rows, and the old checkpoint.
    let restore = tables.client.put_item().table_name(&tables.options.state_table).set_item(lease_before);
    Box::pin(restore.send()).await.unwrap();

    let status = tables.admin().status().await.unwrap().remove(0);
    assert_eq!((status.dead, status.pending), (0, MANY as u64));
    assert_eq!(apply(&tables, Verb::Retry, &[]).await, 0);
    assert_eq!(publish(&tables.acquired(&config()).await, MANY).await, many());
    assert_eq!(state_items(&tables).await.len(), 1, "only the lease is left");
}

#[tokio::test]
async fn a_retry_in_several_batches_keeps_the_order_and_ends_a_halt() {
    let tables = Tables::new().await;
    tables.write(&many().join(" ")).await;
    let source = tables.acquired(&config()).await;
    settle(&source, &take(&source, MANY).await, &dead()).await;

    assert_eq!(apply(&tables, Verb::Retry, &[]).await, MANY as u64);
    let records = tables.admin().records(10).await.unwrap();
    assert_eq!((records.len(), records[0].events), (1, MANY as i64));

    source.renew().await.unwrap();
    assert_eq!(publish(&source, MANY).await, many());
    source.release().await.unwrap();

    tables.acquired(&SourceConfig { halts: true, ..config() }).await; // waits while any event counts as dead
}

#[tokio::test]
async fn a_discard_wins_over_a_later_failure() {
    let tables = Tables::new().await;
    tables.write("a1").await;
    let source = tables.acquired(&config()).await;
    let retry = Verdict::Retry { after: Duration::ZERO, attempts: 1, error: "refused".into() };
    settle(&source, &take(&source, 1).await, &retry).await;

    let in_flight = take(&source, 1).await;
    assert_eq!(apply(&tables, Verb::Discard, &["retry"]).await, 1);
    settle(&source, &in_flight, &retry).await;

    source.renew().await.unwrap();
    tables.write("a2").await;
    assert_eq!(publish(&source, 1).await, ["a2"]);
    assert_eq!(tables.admin().list(&Selection::default(), 10).await.unwrap()[0].state, "discarded");

    assert_eq!(apply(&tables, Verb::Retry, &["discarded"]).await, 1);
    source.renew().await.unwrap();
    assert_eq!(publish(&source, 1).await, ["a1"]);
}

#[tokio::test]
async fn dead_events_expire_and_retiring_removes_everything() {
    let tables = Tables::new().await;
    let second = Duration::from_secs(1);
    let admin = tables.admin();
    tables.write("a1").await;
    let source = tables.acquired(&config()).await;
    settle(&source, &take(&source, 1).await, &dead()).await;

    assert!(admin.retire("main").await.unwrap_err().message.contains("in use by relay one"));
    source.release().await.unwrap();
    assert_eq!(admin.retire("main").await.unwrap(), 1);

    let source = tables.acquired(&SourceConfig { dead_retention: Some(second), retention: second, ..config() }).await;
    let expired = async {
        while !admin.list(&Selection::default(), 1).await.unwrap().is_empty() {
            source.renew().await.unwrap();
            postbox_testkit::poll_pause().await;
        }
    };
    tokio::time::timeout(DEADLINE, expired).await.unwrap();
    assert_eq!(admin.records(10).await.unwrap()[0].who, "relay one");

    source.release().await.unwrap();
    assert_eq!(admin.retire("main").await.unwrap(), 0);
    assert!(state_items(&tables).await.is_empty());
}

#[tokio::test]
async fn crashes_are_blamed_on_the_only_event_in_flight() {
    let tables = Tables::new().await;
    tables.write("a1 b1").await;

    let mut blamed = Vec::new();
    for _ in 0..6 {
        // Each source is dropped as in a crash, and the next one waits for its lease to expire.
        let source = tables.acquired(&SourceConfig { lease: Duration::from_millis(50), ..config() }).await;
        let claimed = take(&source, 1).await.remove(0);
        blamed.push((name(&claimed), claimed.crashes));
    }

    assert_eq!(blamed, [0, 0, 0, 0, 1, 2].map(|crashes| ("a1".to_owned(), crashes)));
}
