//! Fairness without faults: the backlog of a few keys must not hold up another key. All invariants still apply.
//!
//! A *key* stands for an aggregate. The simulator stores the first broken invariant, such as a lost or reordered event, in
//! `violation`.

use super::{insert, settled, start};
use crate::plan::{Faults, Plan, SinkKind};
use crate::world::{Shared, World};
use postbox_engine::Rng;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// One relay, and a broker that takes 20 ms on average for each event of a key.
fn plan(keys: usize) -> Plan {
    Plan {
        shards: 1,
        keys: keys as u64,
        // Like a webhook, this sink sends each message independently, so a key's events go out one after another.
        sink: SinkKind::Single,
        latency_max: 40,
        batch_max: 1,
        in_flight_max: 16,
        events_max: 512,
        claimed_bytes_max: 1 << 20,
        page_max: 100,
        faults: Faults::default(),
        poison: 0,
        flaky: 0,
        unroutable: 0,
        ignored: 0,
        delayed: 0,
        broker_down: Vec::new(),
        database_down: Vec::new(),
        ..Plan::new(&mut Rng::new(1))
    }
}

/// Commits events of one key, and returns the index of the last.
fn commit(shared: &Shared, key: usize, count: usize) -> usize {
    let mut world = shared.world();
    let ids: Vec<i64> = (0..count).map(|_| insert(&mut world, key)).collect();
    world.commit(&ids);
    shared.committed.notify_waiters();
    world.events.len() - 1
}

/// `events_each` far exceeds `events_max`, so the relay reaches the other key in time only if it parks the hot keys. Sending
/// their backlog takes `events_each` times 20 ms, which is much longer than `within`.
async fn assert_other_key_is_delivered(hot_keys: usize, events_each: usize, within: Duration) {
    let shared = Shared::new(World::new(plan(hot_keys + 1), Rng::new(1)));
    for key in 0..hot_keys {
        commit(&shared, key, events_each);
    }
    let mut relay = start(&shared, 1);

    // The other key's event comes before the hot keys are parked, then while they are parked, and then after a restart.
    for restarts in [false, true, false] {
        let other = commit(&shared, hot_keys, 1);
        sleep(within).await;
        assert!(shared.world().events[other].delivered(), "another key waited longer than {within:?}");

        if restarts {
            // The next relay finds the queues in the database, and does not know that their keys are slow.
            relay.stop.take().unwrap().send(()).unwrap();
            relay.relay.await.unwrap().unwrap();
            relay = start(&shared, 2);
        }
    }
    assert!(!shared.world().events[events_each - 1].delivered(), "the hot keys must outlast the other events");

    timeout(Duration::from_secs(600), settled(&shared)).await.expect("the hot keys did not finish");
    let mut world = shared.world();
    world.check_end();
    assert!(world.violation.is_none(), "{:?}", world.violation);
    assert_eq!(world.stats.duplicated, 0);
}

#[tokio::test(start_paused = true)]
async fn one_hot_key_holds_up_no_other() {
    assert_other_key_is_delivered(1, 3_000, Duration::from_secs(4)).await;
}

#[tokio::test(start_paused = true)]
async fn several_hot_keys_hold_up_no_other() {
    assert_other_key_is_delivered(3, 1_500, Duration::from_secs(8)).await;
}
