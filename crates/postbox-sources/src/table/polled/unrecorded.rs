//! Remembers the rows of the pages that were read and whose results are not persisted yet. Those rows are still pending
//! in the table, so the reader must leave them out, and the writer must know their keys.

use super::baseline::Witness;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// What the write needs to know about a row that was read.
pub(crate) struct ReadRow {
    /// The event's number in the order of reading, by which the engine knows it.
    pub(crate) id: i64,
    /// The row's key in the source table, as text.
    pub(crate) key: String,
    /// The event's due time in microseconds since the Unix epoch, if that was in the future when the row was read.
    pub(crate) delayed_until: Option<i64>,
    /// A hash that tells this row from another with the same key. Only the first and last row of a fetch can have one.
    pub(super) digest: Option<String>,
}

impl ReadRow {
    /// The integer key and the digest, by which `baseline` later notices that another row has taken the key.
    pub(crate) fn witness(&self) -> Option<Witness> {
        let digest = self.digest.as_ref()?;
        let key = self.key.parse().ok()?;
        Some((key, digest.clone()))
    }
}

#[derive(Default)]
pub(crate) struct Unrecorded(Mutex<Pages>);

#[derive(Default)]
struct Pages {
    /// The number of the first page in `pages`.
    first: u64,
    pages: VecDeque<Arc<[ReadRow]>>,
    /// The key of a row that the last write marked as published.
    last_marked: Option<String>,
}

impl Unrecorded {
    fn pages(&self) -> MutexGuard<'_, Pages> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the page's number.
    pub(super) fn push(&self, rows: Vec<ReadRow>) -> u64 {
        let mut state = self.pages();
        state.pages.push_back(rows.into());
        state.first + state.pages.len() as u64 - 1
    }

    /// The pages up to and including `last`.
    pub(crate) fn through(&self, last: u64) -> Vec<Arc<[ReadRow]>> {
        let state = self.pages();
        (state.first..=last).zip(&state.pages).map(|(_, page)| page.clone()).collect()
    }

    /// Forgets the pages up to and including `last`, once their write has committed. `None` forgets no page. `marked`
    /// is the key of one row that the write marked as published.
    pub(crate) fn recorded(&self, last: Option<u64>, marked: Option<&str>) {
        let mut state = self.pages();
        if let Some(last) = last {
            while state.first <= last && state.pages.pop_front().is_some() {
                state.first += 1;
            }
        }

        if let Some(marked) = marked {
            state.last_marked = Some(marked.into());
        }
    }

    /// Takes a key that should no longer be pending. If the reader lists it again, marking may have no effect.
    pub(super) fn take_last_marked(&self) -> Option<String> {
        self.pages().last_marked.take()
    }

    /// The row key of the event with this id. `None` if no unrecorded page has the event.
    pub(crate) fn key_of(&self, id: i64) -> Option<String> {
        let state = self.pages();
        let row = state.pages.iter().flat_map(|page| page.iter()).find(|row| row.id == id)?;
        Some(row.key.clone())
    }
}
