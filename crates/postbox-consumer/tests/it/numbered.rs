//! How the consumer handles a gap in an aggregate's sequence numbers.

use crate::scene::{Scene, Totals, event};
use postbox::Inbox;
use postbox_consumer::{Delivery, Error, Gap, Handler, Tx};
use sqlx::PgPool;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

#[tokio::test(flavor = "multi_thread")]
async fn an_event_waits_for_the_one_before_it() {
    let scene = Scene::set().await;
    let running = scene.run(scene.consumer().numbered(Gap::Wait), Totals::default());
    for (n, seq) in [1, 3, 4, 2, 5, 3].into_iter().enumerate() {
        scene.send(&event(if seq == 3 { 1 } else { n as i64 }, 7, seq)).await;
    }
    scene.send(&event(10, 8, 1)).await;
    scene.until_applied(6).await;
    running.stop().await;
    scene.check_order().await;
}

/// What waits behind a dead event comes after it, or after it was given up.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_event_keeps_its_number_until_somebody_decides() {
    let scene = Scene::set().await;
    let handler = Totals { failing: vec![2, 4], ..Totals::default() };
    let consumer = scene.consumer().numbered(Gap::Wait);
    let running = scene.run(consumer.clone(), handler.clone());
    for seq in 1..=5 {
        scene.send(&event(seq, 7, seq)).await;
    }
    scene.until("the second is dead", async || consumer.figures().dead == 1).await;
    assert_eq!(scene.applied().await, 1);
    let decide = async |sql: &str, n: i64| {
        let sql = sqlx::AssertSqlSafe(format!("SELECT postbox.{sql}($1, $2::text::uuid)"));
        sqlx::query(sql).bind(scene.group()).bind(event(n, 7, n).id()).execute(&scene.pool).await.unwrap();
    };
    handler.mended.store(true, std::sync::atomic::Ordering::SeqCst);
    decide("inbox_retry", 2).await;
    scene.until_applied(5).await;
    running.stop().await;
    scene.check_order().await;
    // Given up, it had its effect, whatever comes.
    let handler = Totals { rejected: vec![11], ..Totals::default() };
    let consumer = scene.consumer().numbered(Gap::Wait);
    let running = scene.run(consumer.clone(), handler);
    scene.send(&event(11, 8, 1)).await;
    scene.send(&event(12, 8, 2)).await;
    scene.until("the first is dead", async || consumer.figures().dead == 1).await;
    decide("inbox_discard", 11).await;
    scene.until_applied(6).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_is_refused_or_fetched() {
    for (gap, applied, total, dead) in [(Gap::Refuse, 1, 1, 2), (Gap::Fetch, 3, 5, 0)] {
        let scene = Scene::set().await;
        let consumer = scene.consumer().numbered(gap);
        let running = scene.run(consumer.clone(), Totals::default());
        for seq in [1, 4, 5] {
            scene.send(&event(seq, 7, seq)).await;
        }
        scene
            .until("all is decided", async || scene.applied().await == applied && consumer.figures().dead == dead)
            .await;
        running.stop().await;
        let events: i64 = sqlx::query_scalar("SELECT events FROM total").fetch_one(&scene.pool).await.unwrap();
        assert_eq!(events, total, "{gap:?}");
        assert!(consumer.figures().gaps > 0);
    }
}

/// While it asks the owner, another transaction puts a newer state there.
struct Slow {
    pool: PgPool,
    inbox: Inbox,
    overtaken: AtomicBool,
}

async fn replace(tx: &mut Tx<'_>, key: &str, events: i64) -> Result<(), Error> {
    let replace = "INSERT INTO total VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET events = $2";
    sqlx::query(replace).bind(key).bind(events).execute(&mut **tx).await?;
    Ok(())
}

impl Handler for Slow {
    async fn apply(&self, _: &mut Tx<'_>, _: &Delivery) -> Result<(), Error> {
        Ok(())
    }

    async fn fetch(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<i64, Error> {
        let (key, before) = (&*event.aggregate_id, event.aggregate_seq.unwrap_or_default() - 1);
        if !self.overtaken.swap(true, SeqCst) {
            let mut other = self.pool.begin().await?;
            replace(&mut other, key, 9).await?;
            assert!(self.inbox.accept_newer(&mut other, ("order", key), 9).await?);
            other.commit().await?;
        }
        replace(tx, key, before).await?;
        Ok(before)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_that_was_fetched_replaces_no_newer_one() {
    let scene = Scene::set().await;
    let inbox = Inbox::new(scene.group());
    let consumer = scene.consumer().numbered(Gap::Fetch);
    let slow = Slow { pool: scene.pool.clone(), inbox, overtaken: AtomicBool::default() };
    let running = scene.run(consumer.clone(), slow);
    scene.send(&event(4, 7, 4)).await;
    scene.until("it is known to be old", async || consumer.figures().duplicates == 1).await;
    running.stop().await;
    let events: i64 = sqlx::query_scalar("SELECT events FROM total").fetch_one(&scene.pool).await.unwrap();
    assert_eq!((events, consumer.figures().retries), (9, 0));
}
