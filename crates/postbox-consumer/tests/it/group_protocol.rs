//! The consumer group protocol of Kafka 4 (KIP-848), in which the broker assigns partitions.

use crate::scene::{Scene, Totals, event};
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};

#[tokio::test(flavor = "multi_thread")]
async fn partitions_move_between_members_with_the_consumer_protocol() {
    let scene = Scene::set().await;
    let [first, second] = [(); 2].map(|()| scene.consumer().option("group.protocol", "consumer"));
    let sent = AtomicI64::new(0);
    // Sends one event for each of 20 keys, which covers every partition.
    let round = async || {
        let from = sent.fetch_add(20, SeqCst);
        for n in from..from + 20 {
            scene.send(&event(n, n % 20, n / 20 + 1)).await;
        }
        scene.until_applied(from + 20).await;
    };
    let running_first = scene.run(first.clone(), Totals::default());
    round().await;
    let running_second = scene.run(second.clone(), Totals::default());
    let second_has_partitions = async || {
        round().await;
        second.figures().applied > 0
    };
    scene.until("the second member applies events", second_has_partitions).await;
    running_first.stop().await;
    round().await;
    running_second.stop().await;
    scene.check_order().await;
    assert_eq!(scene.applied().await, sent.load(SeqCst));
    assert_eq!(second.figures().duplicates, 0, "offsets were committed before each handover");
}
