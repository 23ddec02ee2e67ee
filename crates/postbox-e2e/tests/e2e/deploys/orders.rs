//! Numbered events of several orders, for the tests that give a consumer many events. An event's number is its payload and its
//! `aggregate_seq`, and decides its order.

use super::DeploySite;
use crate::support::harness::until;
use postbox_engine::Rng;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

pub(super) const ORDERS: usize = 7;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);

impl DeploySite {
    /// Publishes `placed` events, spread over this many orders.
    pub(super) fn publish_over(&self, orders: usize, numbers: Range<usize>) {
        for some in Vec::from_iter(numbers).chunks(500) {
            let row = |number: &usize| {
                format!("('{}', '{}', {number}, 'placed', '{number}')", self.database, number % orders)
            };

            self.sql(&format!(
                "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, payload) VALUES {}",
                Vec::from_iter(some.iter().map(row)).join(", ")
            ));
        }
    }

    /// Publishes events, and waits until the first stream has recorded them as published.
    pub(super) fn deliver_numbers(&self, numbers: Range<usize>) {
        self.publish_over(ORDERS, numbers);
        self.wait_for_status("pending", 0);
    }

    /// Keeps publishing from the number `first` on while `work` runs. Returns the next number.
    pub(super) fn with_traffic(&self, first: usize, work: impl FnOnce()) -> usize {
        std::thread::scope(|scope| {
            // Dropping the sender stops the publisher, even if the work panics.
            let (publishing, stopped) = channel::<()>();
            let publisher = scope.spawn(move || {
                let mut next = first;
                while stopped.recv_timeout(PUBLISH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    self.publish_over(ORDERS, next..next + 3);
                    next += 3;
                }
                next
            });

            work();
            drop(publishing);
            publisher.join().unwrap()
        })
    }

    /// Applies events as a worker in SQL does, until there are `count`. Returns their numbers, in that order.
    pub(super) fn apply_numbers(&self, consumer: &str, count: usize) -> Vec<usize> {
        let mut numbers = Vec::new();

        until("the events are applied", || {
            loop {
                // The lease is the first column of `take`, and `aggregate_seq` the sixth.
                let rows = self.call(&format!("take('{consumer}', 1000)")).unwrap();
                let Some(first) = rows.first() else { return numbers.len() >= count };

                self.sql(&format!("SELECT postbox.complete('{}')", first[0]));
                numbers.extend(rows.iter().map(|row| row[5].parse::<usize>().unwrap()));
            }
        });
        numbers
    }

    /// The numbers that a `Program` has applied, in that order.
    pub(super) fn applied_numbers(&self) -> Vec<usize> {
        super::oracle::numbers(self, "SELECT number FROM effect ORDER BY id")
    }

    /// Runs a command that is killed at random steps, until it finishes. `steps` is about the number of its steps.
    pub(super) fn run_with_kills(&self, line: &str, rng: &mut Rng, steps: u64) {
        let args = Vec::from_iter(line.split(' '));

        for kill in 0..3 {
            // The first kill always comes before the end.
            let step = 1 + rng.below(if kill == 0 { 4 } else { steps });
            let exited = self.folder.command(&args).env("FAILPOINT", format!("acting:{step}=abort")).output().unwrap();

            if exited.status.code().is_some() {
                assert!(kill > 0 && exited.status.success(), "{}", String::from_utf8_lossy(&exited.stderr));
                return;
            }
        }
        self.postbox(line);
    }
}

/// Asserts that exactly the `expected` events were applied, each once, and those of each order in sequence.
#[track_caller]
pub(super) fn assert_in_order(applied: &[usize], expected: impl IntoIterator<Item = usize>) {
    let by_order = |numbers: &mut dyn Iterator<Item = usize>| {
        let mut orders = BTreeMap::<usize, Vec<usize>>::new();
        numbers.for_each(|number| orders.entry(number % ORDERS).or_default().push(number));
        orders
    };

    assert_eq!(by_order(&mut applied.iter().copied()), by_order(&mut expected.into_iter()));
}
