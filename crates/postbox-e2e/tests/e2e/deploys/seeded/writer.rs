//! The application's side of the seeded deploys, which numbers its events in commit order.

use crate::deploys::DeploySite;
use crate::deploys::oracle::is_timer;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

/// The writer publishes the types from `FIRST_TYPES` on only after a release has introduced them.
pub(super) const TYPES: [&str; 7] = ["placed", "paid", "shipped", "refunded", "archived", "rated", "returned"];
const FIRST_TYPES: usize = 5;
/// This shares no factor with the number of types or the distance of timers, so each aggregate gets all kinds of event.
const AGGREGATES: usize = 4;

pub(super) struct Writer<'a> {
    site: &'a DeploySite,
    next_number: Mutex<usize>,
    /// How many of the types it publishes.
    types: AtomicUsize,
}

impl Writer<'_> {
    pub(super) fn new(site: &DeploySite) -> Writer<'_> {
        Writer { site, next_number: Mutex::new(0), types: AtomicUsize::new(FIRST_TYPES) }
    }

    pub(super) fn next_number(&self) -> usize {
        *self.next_number.lock().unwrap()
    }

    pub(super) fn has_further_type(&self) -> bool {
        self.types.load(SeqCst) < TYPES.len()
    }

    /// Returns a new type, which the writer publishes from now on.
    pub(super) fn introduce_type(&self) -> &'static str {
        TYPES[self.types.fetch_add(1, SeqCst)]
    }

    /// Publishes one event of each type, and returns the numbers that this round has used up.
    pub(super) fn publish(&self) -> Range<usize> {
        let mut next_number = self.next_number.lock().unwrap();
        let first = *next_number;
        let types = &TYPES[..self.types.load(SeqCst)];

        let rows = types.iter().zip(first..).map(|(event_type, number)| {
            let due = if is_timer(number) { "now() + INTERVAL '1' SECOND" } else { "NULL" };
            format!("'{}', '{event_type}', '{number}', {due}", number % AGGREGATES)
        });
        self.insert(rows);

        *next_number += TYPES.len();
        first..*next_number
    }

    /// Publishes one event for each of these aggregates in one transaction, and returns the number of the first.
    pub(super) fn publish_for(&self, event_type: &str, aggregates: &[String]) -> usize {
        let mut next_number = self.next_number.lock().unwrap();
        let first = *next_number;

        let rows =
            aggregates.iter().zip(first..).map(|(id, number)| format!("'{id}', '{event_type}', '{number}', NULL"));
        self.insert(rows);
        *next_number += aggregates.len();
        first
    }

    /// The aggregate type is the database's name, which makes the topic unique on the shared broker.
    fn insert(&self, rows: impl Iterator<Item = String>) {
        let rows = Vec::from_iter(rows.map(|row| format!("('{}', {row})", self.site.database))).join(", ");

        self.site.sql(&format!(
            "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, available_at) VALUES {rows}"
        ));
    }
}
