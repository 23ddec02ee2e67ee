//! An application that writes beside a test, whatever becomes of its database, and knows what it was told is committed.

use crate::support::harness::{Lines, until};
use postbox_testkit::services::execute;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// One event after the other, in turn of three orders, each in a transaction over a connection of its own.
pub(crate) struct Writer {
    said: Arc<Mutex<Said>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct Said {
    committed: Vec<String>,
    failed: Vec<String>,
}

impl Writer {
    pub(crate) fn begin(port: u16, database: &str) -> Writer {
        let (said, stop) = (Arc::<Mutex<Said>>::default(), Arc::<AtomicBool>::default());
        let (told, stopped, database) = (said.clone(), stop.clone(), database.to_owned());
        let thread = std::thread::spawn(move || {
            for n in 0.. {
                // A few of them fill a page, so that a full disk is soon felt.
                let sql = format!("SELECT postbox.publish('order', 'w{}', 'order.moved', '\"{n:01000}\"')", n % 3);
                match execute(port, &database, &sql) {
                    Ok(rows) => told.lock().unwrap().committed.push(rows[0][0].clone().unwrap()),
                    Err(error) => told.lock().unwrap().failed.push(format!("{error:#}")),
                }
                if stopped.load(SeqCst) {
                    return;
                }
                std::thread::park_timeout(Duration::from_millis(10)); // others need the machine too
            }
        });
        Writer { said, stop, thread }
    }

    fn committed(&self) -> usize {
        self.said.lock().unwrap().committed.len()
    }

    /// Waits until it has written some more.
    pub(crate) fn writes(&self) {
        let enough = self.committed() + 5;
        until("the application writes", || self.committed() >= enough);
    }

    /// Waits until its database has refused it once more, with this word.
    pub(crate) fn fails(&self, word: &str) {
        let before = self.said.lock().unwrap().failed.len();
        until("the application is told", || {
            self.said.lock().unwrap().failed[before..].iter().any(|error| error.contains(word))
        });
    }

    /// Ends it, and waits until all that it was told is committed has come, in the order of each aggregate.
    pub(crate) fn all_comes(self, stdout: &[&Lines]) {
        self.stop.store(true, SeqCst);
        self.thread.join().unwrap();
        let committed = std::mem::take(&mut self.said.lock().unwrap().committed);
        let said = || stdout.iter().flat_map(|lines| lines.all()).collect::<Vec<_>>();
        let mut missing: BTreeSet<String> = committed.into_iter().collect();
        until("all that was committed has come", || {
            let ids: BTreeSet<String> = said().iter().map(|line| text(line, "id")).collect();
            missing.retain(|id| !ids.contains(id));
            missing.is_empty()
        });
        let (mut first, mut last) = (BTreeSet::new(), BTreeMap::new());
        for line in said().iter().filter(|line| line.contains("order.moved")) {
            if first.insert(text(line, "id")) {
                let number = text(line, "payload");
                let before = last.insert(text(line, "aggregate_id"), number.clone());
                assert!(before.as_ref() < Some(&number), "{number} after {before:?}");
            }
        }
    }
}

fn text(line: &str, name: &str) -> String {
    let event: Value = serde_json::from_str(line).unwrap();
    event[name].as_str().unwrap_or_else(|| panic!("no {name} in {line}")).to_owned()
}
