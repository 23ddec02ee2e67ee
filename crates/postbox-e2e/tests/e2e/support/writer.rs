//! A background writer that keeps publishing through database outages, and remembers which commits were acknowledged.

use crate::support::harness::{Lines, until};
use postbox_testkit::services::execute;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// Publishes numbered events to three aggregates in rotation. Each event has its own connection and transaction.
pub(crate) struct Writer {
    outcomes: Arc<Mutex<Outcomes>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct Outcomes {
    /// The ids of the committed events.
    committed: Vec<String>,
    /// The errors of the failed writes.
    failed: Vec<String>,
}

impl Writer {
    pub(crate) fn begin(port: u16, database: &str) -> Writer {
        let outcomes = Arc::<Mutex<Outcomes>>::default();
        let stop = Arc::<AtomicBool>::default();

        let thread_outcomes = outcomes.clone();
        let stopped = stop.clone();
        let database = database.to_owned();
        let thread = std::thread::spawn(move || {
            for n in 0.. {
                // Each payload has 1,000 digits. A few events fill a page, so writes to a full disk fail soon.
                let sql = format!("SELECT postbox.publish('order', 'w{}', 'order.moved', '\"{n:01000}\"')", n % 3);
                match execute(port, &database, &sql) {
                    Ok(rows) => thread_outcomes.lock().unwrap().committed.push(rows[0][0].clone().unwrap()),
                    Err(error) => thread_outcomes.lock().unwrap().failed.push(format!("{error:#}")),
                }

                if stopped.load(SeqCst) {
                    return;
                }
                std::thread::park_timeout(Duration::from_millis(10)); // leaves CPU time to the other tests
            }
        });

        Writer { outcomes, stop, thread }
    }

    fn committed(&self) -> usize {
        self.outcomes.lock().unwrap().committed.len()
    }

    /// Waits until five more events are committed.
    pub(crate) fn wait_for_commits(&self) {
        let enough = self.committed() + 5;
        until("the application writes", || self.committed() >= enough);
    }

    /// Waits until another write fails with an error that contains `word`.
    pub(crate) fn fails(&self, word: &str) {
        let before = self.outcomes.lock().unwrap().failed.len();
        until("a write fails", || {
            self.outcomes.lock().unwrap().failed[before..].iter().any(|error| error.contains(word))
        });
    }

    /// Stops the writer, and waits until the relays have printed every committed event. Asserts that each aggregate's
    /// first deliveries are in order. The outputs in `stdout` are concatenated, so list them in the order of delivery.
    pub(crate) fn assert_all_delivered(self, stdout: &[&Lines]) {
        self.stop.store(true, SeqCst);
        self.thread.join().unwrap();
        let committed = std::mem::take(&mut self.outcomes.lock().unwrap().committed);

        let printed = || stdout.iter().flat_map(|lines| lines.all()).collect::<Vec<_>>();
        let mut missing: BTreeSet<String> = committed.into_iter().collect();
        until("all committed events are delivered", || {
            let ids: BTreeSet<String> = printed().iter().map(|line| text(line, "id")).collect();
            missing.retain(|id| !ids.contains(id));
            missing.is_empty()
        });

        // Delivery is at least once, so repeats are skipped. The payloads are padded with zeros, so they sort correctly
        // as text.
        let mut seen_ids = BTreeSet::new();
        let mut last_by_aggregate = BTreeMap::new();
        for line in printed().iter().filter(|line| line.contains("order.moved")) {
            if seen_ids.insert(text(line, "id")) {
                let number = text(line, "payload");
                let before = last_by_aggregate.insert(text(line, "aggregate_id"), number.clone());
                assert!(before.as_ref() < Some(&number), "{number} after {before:?}");
            }
        }
    }
}

fn text(line: &str, name: &str) -> String {
    let event: Value = serde_json::from_str(line).unwrap();
    event[name].as_str().unwrap_or_else(|| panic!("no {name} in {line}")).to_owned()
}
