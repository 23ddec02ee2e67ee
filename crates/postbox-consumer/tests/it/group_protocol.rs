//! The consumer group protocol of Kafka 4 (KIP-848), in which the broker assigns partitions.

use crate::fixture::{Fixture, Totals, event};
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};

#[tokio::test(flavor = "multi_thread")]
async fn partitions_move_between_members_with_the_consumer_protocol() {
    let fixture = Fixture::new().await;
    let first = fixture.consumer().option("group.protocol", "consumer");
    let second = fixture.consumer().option("group.protocol", "consumer");
    let sent = AtomicI64::new(0);
    // Sends one event for each of 20 keys, which covers every partition.
    let round = async || {
        let from = sent.fetch_add(20, SeqCst);
        for n in from..from + 20 {
            // The arguments are the event's number, its key, and its sequence number within that key.
            fixture.send(&event(n, n % 20, n / 20 + 1)).await;
        }
        fixture.until_applied(from + 20).await;
    };

    // The handler `Totals` records each event in the table `applied`, which the final assertions read.
    let running_first = fixture.run(first.clone(), Totals::default());
    round().await;

    let running_second = fixture.run(second.clone(), Totals::default());
    // The rebalance takes a while, and shows only in new events, so each poll sends another round.
    let second_has_partitions = async || {
        round().await;
        second.figures().applied > 0
    };
    fixture.until("the second member applies events", second_has_partitions).await;

    running_first.stop().await;
    round().await;
    running_second.stop().await;

    // This asserts that each event was applied once, and in order within its key.
    fixture.check_order().await;
    assert_eq!(fixture.applied().await, sent.load(SeqCst));
    assert_eq!(second.figures().duplicates, 0, "offsets were committed before each handover");
}
