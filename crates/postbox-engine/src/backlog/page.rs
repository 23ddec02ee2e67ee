//! A page of the log as long as the cursor has not passed it.

use crate::Event;
use crate::held::{HeldChange, HeldState};
use std::cmp::Reverse;
use std::collections::VecDeque;
use tokio::time::Instant;

#[derive(Clone, Debug)]
pub(super) struct Page<M> {
    pub(super) first: u64,
    pub(super) entries: Vec<Entry>,
    /// Entries whose fate is not decided.
    pub(super) undecided: usize,
    /// Those of them that were delayed, and whose time has come.
    pub(super) woken: usize,
    pub(super) bytes: usize,
    /// By when the entries that were sent had been handed over; with any, reading the page again would send it again.
    pub(super) sent: Option<Instant>,
    pub(super) mark: M,
    /// Rows to insert when the cursor passes this page.
    pub(super) held: Vec<HeldChange>,
    /// Delayed events: held when the cursor passes this page, unless their time comes before.
    pub(super) delayed: Vec<DelayedEvent>,
    pub(super) max_id: i64,
}

/// An event of a page: waiting to be claimed, in the relay's hand, or decided.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// `None`: decided.
    pub(super) event: Option<Event>,
    pub(super) is_claimed: bool,
    /// It was delayed when it was read: until when, by the database's clock.
    pub(super) until: Option<i64>,
}

#[derive(Clone, Debug)]
pub(super) struct DelayedEvent {
    /// By the database's clock.
    pub(super) until: i64,
    pub(super) ticket: u64,
    pub(super) event: Event,
}

impl DelayedEvent {
    /// The first one last.
    pub(super) fn order(&self) -> Reverse<(i64, u64)> {
        Reverse((self.until, self.ticket))
    }

    /// Its row learns the time from the event's own.
    pub(super) fn into_row(self) -> HeldChange {
        HeldChange::new(self.event, HeldState::Delayed)
    }
}

pub(super) fn page<M>(pages: &mut VecDeque<Page<M>>, ticket: u64) -> Option<&mut Page<M>> {
    let index = pages.partition_point(|p| p.first <= ticket).checked_sub(1)?;
    pages.get_mut(index)
}

pub(super) fn entry<M>(pages: &mut VecDeque<Page<M>>, ticket: u64) -> Option<&mut Entry> {
    page(pages, ticket)?.entry(ticket)
}

impl<M> Page<M> {
    pub(super) fn entry(&mut self, ticket: u64) -> Option<&mut Entry> {
        self.entries.get_mut(usize::try_from(ticket - self.first).ok()?)
    }

    /// Those that may not go yet, by their place and until when.
    pub(super) fn defer(&mut self, delays: Vec<(u32, i64)>) {
        let defer = |(index, until): (u32, i64)| {
            let event = self.entries[index as usize].event.take().expect("it was read just now");
            DelayedEvent { until, ticket: self.first + u64::from(index), event }
        };
        self.delayed = delays.into_iter().map(defer).collect();
        self.delayed.sort_unstable_by_key(DelayedEvent::order);
        self.undecided -= self.delayed.len();
    }

    /// Takes one into the relay's hand.
    pub(super) fn wake(&mut self, DelayedEvent { until, ticket, event }: DelayedEvent) {
        let entry = self.entry(ticket).expect("it is of this page");
        (entry.event, entry.until) = (Some(event), Some(until));
        (self.undecided, self.woken) = (self.undecided + 1, self.woken + 1);
    }
}
