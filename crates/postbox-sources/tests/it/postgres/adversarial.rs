//! Under the writers of the testkit's adversary, a reader that stops and starts anywhere, bins emptied and resized under it:
//! every committed event is read once, in the order of its aggregate, and nothing else is.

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
    nothing_is_lost_doubled_or_misordered
    shards_that_read_together_lose_double_and_misorder_nothing
}

/// Events in a page: few, so that windows are large.
const PAGE_MAX: usize = 40;
const SHARDS: usize = 3;

/// Reads and settles until it is told that all is written and has all that is its own (`mine`, of the journal); starts anew at random,
/// with pages unsettled, and takes none for a while now and then.
async fn read(new: impl Fn() -> PostgresLog, mine: &str, written: Arc<AtomicBool>, client: Client) -> Vec<Seen> {
    let (mut rng, mut seen) = (Rng::new(7 + mine.len() as u64), Vec::new());
    let mut log = new();
    acquire(&log).await;
    let (mut total, mut quiet, mut full) = (None, 0, 0);
    loop {
        if total.is_none() && written.load(Relaxed) {
            let sql = format!("SELECT count(*) FROM app.journal WHERE {mine}");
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
                full += u32::from(page.events.len() >= PAGE_MAX / SHARDS);
                seen.extend(page.events.iter().map(|e| Seen {
                    id: e.id().to_string(),
                    aggregate_id: e.aggregate_id().into(),
                    version: e.aggregate_seq().expect("all writers give one"),
                }));
            }
            Ok(_) => acquire(&log).await, // the page was read and never settled: it comes again
            Err(_) if total.is_some_and(|n| i64::try_from(seen.len()).unwrap() >= n) || quiet > 20 => break,
            Err(_) => quiet += u32::from(total.is_some()), // what is missing now is lost
        }
    }
    assert!(full > 20, "large windows were paged: {full} full pages");
    // All is passed; a bin or more must go, if none went yet.
    let emptied = "SELECT (SELECT count(*) FROM postbox.outbox) < (SELECT count(*) FROM app.journal)";
    let emptied = async || client.query_one(emptied, &[]).await.unwrap().get(0);
    relayed_until("a bin is emptied", &log, emptied).await;
    log.release().await.unwrap();
    seen
}

fn options(db: &Db) -> PostgresOptions {
    let mut options = db.options();
    (options.page_events_max, options.poll_events_max, options.page_bytes_max) = (PAGE_MAX, PAGE_MAX, 3000);
    (options.retention, options.ttl) = (Duration::from_secs(2), Duration::from_secs(30));
    options
}

async fn nothing_is_lost_doubled_or_misordered(version: PgVersion) {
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

/// One reads for all that stand where it stands; each of them ends, stops taking pages and begins again when it likes.
async fn shards_that_read_together_lose_double_and_misorder_nothing(version: PgVersion) {
    // Retention waits for every open transaction of the server, so the test has its own.
    let server = Postgres::start(version).unwrap();
    let db = Db::on(&server, "postbox").await;
    let adversary = Adversary::new(&db.url).await;
    let written = Arc::new(AtomicBool::new(false));
    let group = PostgresGroup::new(options(&db), Some(SHARDS as u16));
    group.look().await.unwrap();
    let reader = async |shard: u16| {
        let mine = format!("postbox.slot('a', a) % {SHARDS} = {shard} {}", " ".repeat(shard.into()));
        let new = || group.log(shard, SHARDS as u16, PAGE_MAX);
        read(new, &mine, written.clone(), client(&db.url).await).await
    };
    let writing = adversary.write(transactions(), written.clone());
    let (one, two, three, ()) = tokio::join!(reader(0), reader(1), reader(2), writing);
    let seen = [one, two, three].concat();
    println!("written {}, read {}", adversary.committed().await, seen.len());
    assert_eq!(adversary.judge(&seen).await, Judgement::default());
}
