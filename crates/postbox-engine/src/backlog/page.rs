//! A page of the log with the state of each event, kept in the backlog until the cursor passes it.
//!
//! The *log* is the outbox, and the *cursor* is the saved position in it, of type `M`. A *ticket* numbers an event in log
//! order. An event is *claimed* while the relay sends it. It is *decided* once it is published or destined for a *held row*,
//! which tracks an unpublished event behind the cursor.

use crate::Event;
use crate::held::{HeldChange, HeldState};
use std::cmp::Reverse;
use std::collections::VecDeque;
use tokio::time::Instant;

#[derive(Clone, Debug)]
pub(super) struct Page<M> {
    /// Ticket of the first entry.
    pub(super) first: u64,
    pub(super) entries: Vec<Entry>,
    /// Number of undecided entries.
    pub(super) undecided: usize,
    /// Number of undecided entries that were delayed and became due. A leading page that waits only for these wakes no
    /// more, or one delayed event after another could keep the cursor from passing it.
    pub(super) woken: usize,
    pub(super) bytes: usize,
    /// An upper bound on the entries' send times. If set, reading the page again would cause duplicates.
    pub(super) sent: Option<Instant>,
    /// The cursor position after this page.
    pub(super) mark: M,
    /// Rows to insert when the cursor passes this page.
    pub(super) held: Vec<HeldChange>,
    /// These become held rows when the cursor passes this page, unless they are woken first. Sorted by
    /// [`DelayedEvent::order`].
    pub(super) delayed: Vec<DelayedEvent>,
    /// The highest event id, or zero if the page is empty.
    pub(super) max_id: i64,
}

/// An event of a page: unclaimed, claimed or decided.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// `None` once the event is decided, and while it is in `Page::delayed`.
    pub(super) event: Option<Event>,
    pub(super) is_claimed: bool,
    /// The due time of a woken event, by the database's clock.
    pub(super) until: Option<i64>,
}

/// An event that was not yet due when its page was read.
#[derive(Clone, Debug)]
pub(super) struct DelayedEvent {
    /// Due time by the database's clock, in microseconds since the Unix epoch.
    pub(super) until: i64,
    pub(super) ticket: u64,
    pub(super) event: Event,
}

impl DelayedEvent {
    /// Sort key that puts the earliest event last, so that `take_due` removes events without moving the others.
    pub(super) fn order(&self) -> Reverse<(i64, u64)> {
        Reverse((self.until, self.ticket))
    }

    /// The change needs no due time, because the log copies it from the event's outbox row.
    pub(super) fn into_row(self) -> HeldChange {
        HeldChange::new(self.event, HeldState::Delayed)
    }
}

/// The page that `ticket` belongs to, unless the cursor has passed it.
pub(super) fn find_page<M>(pages: &mut VecDeque<Page<M>>, ticket: u64) -> Option<&mut Page<M>> {
    let index = pages.partition_point(|page| page.first <= ticket).checked_sub(1)?;
    pages.get_mut(index)
}

pub(super) fn find_entry<M>(pages: &mut VecDeque<Page<M>>, ticket: u64) -> Option<&mut Entry> {
    find_page(pages, ticket)?.entry(ticket)
}

impl<M> Page<M> {
    /// A page of undecided events, whose tickets start at `first`.
    pub(super) fn new(first: u64, events: Vec<Event>, mark: M) -> Page<M> {
        let undecided = events.len();
        let max_id = events.iter().map(Event::id).max().unwrap_or_default();
        let bytes = events.iter().map(Event::bytes).sum();

        let unclaimed = |event| Entry { event: Some(event), is_claimed: false, until: None };
        let entries = events.into_iter().map(unclaimed).collect();
        Page {
            first,
            entries,
            undecided,
            woken: 0,
            bytes,
            sent: None,
            mark,
            held: Vec::new(),
            delayed: Vec::new(),
            max_id,
        }
    }

    /// Removes the delayed events that are due at `now`, and returns them with the earliest last.
    pub(super) fn take_due(&mut self, now: i64) -> Vec<DelayedEvent> {
        let not_due = self.delayed.partition_point(|delayed| delayed.until > now);
        self.delayed.split_off(not_due)
    }

    /// The earliest due time of a delayed event that is later than `now`.
    pub(super) fn next_due_after(&self, now: i64) -> Option<i64> {
        self.delayed.iter().rev().map(|delayed| delayed.until).find(|until| *until > now)
    }

    pub(super) fn entry(&mut self, ticket: u64) -> Option<&mut Entry> {
        self.entries.get_mut(usize::try_from(ticket - self.first).ok()?)
    }

    /// Moves events from `entries` to `delayed`. `delays` holds the index and due time of each.
    pub(super) fn defer(&mut self, delays: Vec<(u32, i64)>) {
        let defer = |(index, until): (u32, i64)| {
            let event = self.entries[index as usize].event.take().expect("a new page has all its events");
            DelayedEvent { until, ticket: self.first + u64::from(index), event }
        };

        self.delayed = delays.into_iter().map(defer).collect();
        self.delayed.sort_unstable_by_key(DelayedEvent::order);
        // A delayed event is destined for a held row, so the cursor need not wait for it.
        self.undecided -= self.delayed.len();
    }

    /// Makes a due event an undecided entry again.
    pub(super) fn wake(&mut self, DelayedEvent { until, ticket, event }: DelayedEvent) {
        let entry = self.entry(ticket).expect("the ticket belongs to this page");
        entry.event = Some(event);
        entry.until = Some(until);

        self.undecided += 1;
        self.woken += 1;
    }
}
