//! A randomized test of the reader against the testkit's adversarial writers, while retention empties partitions.
//!
//! The reader pauses and restarts at random. It must deliver exactly the committed events, once and in aggregate order.

use super::{Db, LIMIT, acquire, client, on_installed_and_18, published, relayed_until};
use postbox_engine::{Log, Rng};
use postbox_sources::postgres::{PostgresGroup, PostgresLog, PostgresOptions};
use postbox_testkit::adversary::{Adversary, Judgement, Seen, transactions};
use postbox_testkit::services::{PgVersion, Postgres};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio_postgres::Client;

on_installed_and_18! {
    no_event_is_lost_duplicated_or_reordered
    shared_reads_lose_duplicate_and_reorder_nothing
}

/// Pages are small, so that a window spans many of them.
const PAGE_MAX: usize = 40;
const SHARDS: usize = 3;

/// Reads and settles until the writers have finished and all expected events have arrived. `shard_filter` is the SQL
/// condition that selects those events in the writers' journal. Its length also seeds the random restarts and pauses.
async fn read(
    new: impl Fn() -> PostgresLog,
    shard_filter: &str,
    written: Arc<AtomicBool>,
    client: Client,
) -> Vec<Seen> {
    let mut rng = Rng::new(7 + shard_filter.len() as u64);
    let mut seen = Vec::new();
    let mut log = new();
    acquire(&log).await;

    let mut total = None;
    let mut idle_reads = 0;
    let mut full_pages = 0;
    loop {
        if total.is_none() && written.load(Relaxed) {
            let sql = format!("SELECT count(*) FROM app.journal WHERE {shard_filter}");
            total = Some(client.query_one(&sql, &[]).await.unwrap().get::<_, i64>(0));
        }

        match rng.below(100) {
            0..2 => acquire(&log).await,
            2 => {
                log.release().await.unwrap();
                log = new();
                acquire(&log).await;
            }
            3..5 => tokio::time::sleep(Duration::from_millis(rng.below(700))).await, // the schedule: a large window forms
            _ => {}
        }

        match tokio::time::timeout(Duration::from_millis(500), log.read(LIMIT)).await {
            Ok(page) if rng.below(100) < 97 => {
                let page = page.unwrap();
                log.record(&published(&page)).await.unwrap();
                full_pages += u32::from(page.events.len() >= PAGE_MAX / SHARDS);
                seen.extend(page.events.iter().map(|e| Seen {
                    id: e.id().to_string(),
                    aggregate_id: e.aggregate_id().into(),
                    version: e.aggregate_seq().expect("all writers give one"),
                }));
            }
            Ok(_) => acquire(&log).await, // a page that was never settled is read again
            Err(_) if total.is_some_and(|n| i64::try_from(seen.len()).unwrap() >= n) || idle_reads > 20 => break,
            Err(_) => idle_reads += u32::from(total.is_some()), // after enough idle reads, a missing event counts as lost
        }
    }
    assert!(full_pages > 20, "large windows were paged: {full_pages} full pages");

    // The cursor has passed every event, so retention must empty at least one partition.
    let emptied = "SELECT (SELECT count(*) FROM postbox.outbox) < (SELECT count(*) FROM app.journal)";
    let emptied = async || client.query_one(emptied, &[]).await.unwrap().get(0);
    relayed_until("a bin is emptied", &log, emptied).await;
    log.release().await.unwrap();
    seen
}

fn options(db: &Db) -> PostgresOptions {
    let mut options = db.options();
    options.page_events_max = PAGE_MAX;
    options.poll_events_max = PAGE_MAX;
    options.page_bytes_max = 3000;
    options.retention = Duration::from_secs(2);
    options.ttl = Duration::from_secs(30);
    options
}

async fn no_event_is_lost_duplicated_or_reordered(version: PgVersion) {
    // Retention waits for every open transaction of the server, so the test has its own.
    let server = Postgres::start(version).unwrap();
    let db = Db::on(&server, "postbox").await;
    let adversary = Adversary::new(&db.url).await;
    let written = Arc::new(AtomicBool::new(false));

    let new = || PostgresLog::new(options(&db));
    let reader = read(new, "true", written.clone(), client(&db.url).await);
    let (seen, ()) = tokio::join!(reader, adversary.write(transactions(), written));

    println!("written {}, read {}", adversary.committed().await, seen.len());
    assert_eq!(adversary.judge(&seen).await, Judgement::default());
}

/// Shards at the same position share one reader, and each of them pauses and restarts independently.
async fn shared_reads_lose_duplicate_and_reorder_nothing(version: PgVersion) {
    // Retention waits for every open transaction of the server, so the test has its own.
    let server = Postgres::start(version).unwrap();
    let db = Db::on(&server, "postbox").await;
    let adversary = Adversary::new(&db.url).await;
    let written = Arc::new(AtomicBool::new(false));
    let group = PostgresGroup::new(options(&db), Some(SHARDS as u16));
    group.look().await.unwrap();

    let reader = async |shard: u16| {
        // The padding gives each shard another seed.
        let shard_filter = format!("postbox.slot('a', a) % {SHARDS} = {shard} {}", " ".repeat(shard.into()));
        let new = || group.log(shard, SHARDS as u16, PAGE_MAX);
        read(new, &shard_filter, written.clone(), client(&db.url).await).await
    };
    let writing = adversary.write(transactions(), written.clone());
    let (one, two, three, ()) = tokio::join!(reader(0), reader(1), reader(2), writing);

    let seen = [one, two, three].concat();
    println!("written {}, read {}", adversary.committed().await, seen.len());
    assert_eq!(adversary.judge(&seen).await, Judgement::default());
}
