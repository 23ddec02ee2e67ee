//! How the consumer handles a gap in an aggregate's sequence numbers.
//!
//! In `event(n, key, seq)`, `n` determines the event id, `key` is the aggregate, and `seq` its sequence number. The handler
//! `Totals` counts each aggregate's events in the table `total`, and its lists select events by `n`. `check_order` asserts
//! that each event was applied once, and in sequence.

use crate::fixture::{Fixture, Totals, event};
use postbox::Inbox;
use postbox_consumer::{Delivery, Error, Gap, Handler, Tx};
use sqlx::PgPool;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

#[tokio::test(flavor = "multi_thread")]
async fn an_event_waits_for_the_one_before_it() {
    let fixture = Fixture::new().await;
    let running = fixture.run(fixture.consumer().numbered(Gap::Wait), Totals::default());

    // Both messages with sequence number 3 get the same id, so the second is a duplicate. That leaves five events, and one
    // of another aggregate.
    for (n, seq) in [1, 3, 4, 2, 5, 3].into_iter().enumerate() {
        fixture.send(&event(if seq == 3 { 1 } else { n as i64 }, 7, seq)).await;
    }
    fixture.send(&event(10, 8, 1)).await;

    fixture.until_applied(6).await;
    running.stop().await;
    fixture.check_order().await;
}

/// Later events wait until an operator retries or discards the dead event.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_event_blocks_its_successors() {
    let fixture = Fixture::new().await;
    // Event 2 fails until it is dead. Event 4 waits behind it, and so reaches the handler only after the fix.
    let handler = Totals { failing: vec![2, 4], ..Totals::default() };
    let consumer = fixture.consumer().numbered(Gap::Wait);
    let running = fixture.run(consumer.clone(), handler.clone());

    for seq in 1..=5 {
        fixture.send(&event(seq, 7, seq)).await;
    }
    fixture.until("the second is dead", async || consumer.figures().dead == 1).await;
    assert_eq!(fixture.applied().await, 1);

    let decide = async |sql: &str, n: i64| {
        let sql = sqlx::AssertSqlSafe(format!("SELECT postbox.{sql}($1, $2::text::uuid)"));
        sqlx::query(sql).bind(fixture.group()).bind(event(n, 7, n).id()).execute(&fixture.pool).await.unwrap();
    };
    handler.fixed.store(true, std::sync::atomic::Ordering::SeqCst);
    decide("inbox_retry", 2).await;
    fixture.until_applied(5).await;
    running.stop().await;
    fixture.check_order().await;

    // A discarded event closes its gap too.
    let handler = Totals { rejected: vec![11], ..Totals::default() };
    let consumer = fixture.consumer().numbered(Gap::Wait);
    let running = fixture.run(consumer.clone(), handler);
    fixture.send(&event(11, 8, 1)).await;
    fixture.send(&event(12, 8, 2)).await;
    fixture.until("the first is dead", async || consumer.figures().dead == 1).await;

    decide("inbox_discard", 11).await;
    fixture.until_applied(6).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_is_refused_or_fetched() {
    // Events 2 and 3 never arrive. With `Refuse`, 4 and 5 fail until they are dead. With `Fetch`, the handler loads the
    // state after event 3, a total of 3, and then applies both.
    for (gap, applied, total, dead) in [(Gap::Refuse, 1, 1, 2), (Gap::Fetch, 3, 5, 0)] {
        let fixture = Fixture::new().await;
        let consumer = fixture.consumer().numbered(gap);
        let running = fixture.run(consumer.clone(), Totals::default());

        for seq in [1, 4, 5] {
            fixture.send(&event(seq, 7, seq)).await;
        }
        let is_done = async || fixture.applied().await == applied && consumer.figures().dead == dead;
        fixture.until("each event is applied or dead", is_done).await;
        running.stop().await;

        let events: i64 = sqlx::query_scalar("SELECT events FROM total").fetch_one(&fixture.pool).await.unwrap();
        assert_eq!(events, total, "{gap:?}");
        assert!(consumer.figures().gaps > 0);
    }
}

/// During this handler's first `fetch`, another transaction stores a newer state.
struct OvertakenFetch {
    pool: PgPool,
    inbox: Inbox,
    overtaken: AtomicBool,
}

async fn replace(tx: &mut Tx<'_>, key: &str, events: i64) -> Result<(), Error> {
    let replace = "INSERT INTO total VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET events = $2";
    sqlx::query(replace).bind(key).bind(events).execute(&mut **tx).await?;
    Ok(())
}

impl Handler for OvertakenFetch {
    async fn apply(&self, _: &mut Tx<'_>, _: &Delivery) -> Result<(), Error> {
        Ok(())
    }

    async fn fetch(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<i64, Error> {
        let key = &*event.aggregate_id;
        let before = event.aggregate_seq.unwrap_or_default() - 1;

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
async fn a_stale_fetch_is_rolled_back() {
    let fixture = Fixture::new().await;
    let inbox = Inbox::new(fixture.group());
    let consumer = fixture.consumer().numbered(Gap::Fetch);
    let handler = OvertakenFetch { pool: fixture.pool.clone(), inbox, overtaken: AtomicBool::default() };
    let running = fixture.run(consumer.clone(), handler);

    // The gap before event 4 causes a fetch of state 3, while state 9 commits. State 9 must survive, and already includes
    // event 4, which is therefore a duplicate and needs no retry.
    fixture.send(&event(4, 7, 4)).await;
    fixture.until("the event counts as a duplicate", async || consumer.figures().duplicates == 1).await;
    running.stop().await;

    let events: i64 = sqlx::query_scalar("SELECT events FROM total").fetch_one(&fixture.pool).await.unwrap();
    assert_eq!((events, consumer.figures().retries), (9, 0));
}
