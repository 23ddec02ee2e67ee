//! The outbox in memory, pure: the buffer of the log sources, the reference model of the tests, and the fake
//! database of the simulator. It alone decides which event may go next and when the cursor may pass.

mod delayed;
#[cfg(feature = "planted")]
mod fingerprint;
mod held_rows;
mod keys;
mod page;
mod settle;

use crate::held::{DeadPolicy, HeldChange, HeldEvent, HeldState};
use crate::lanes::KeyIsHash;
use crate::log::{Changes, LogPage};
use crate::meter::REFUSED_MAX;
use crate::planted::{self, Bug};
use crate::{ClaimLimit, Claimed, Event, HeldId};
use keys::HeldKey;
use page::{DelayedEvent, Entry, Page, entry, page};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Events between the log and the relay. `M` is a position in the log.
#[derive(Clone, Debug)]
pub struct Backlog<M> {
    policy: DeadPolicy,
    /// Each event that becomes dead is to be told of.
    letters: bool,
    /// Read and not passed yet, oldest first.
    pages: VecDeque<Page<M>>,
    /// Ticket of the next event read.
    next_ticket: u64,
    /// Ticket of the first event that no claim has looked at.
    next_unseen: u64,
    /// Claimed once and released: they go before fresh ones.
    released_tickets: BTreeSet<u64>,
    /// Keys in trouble.
    keys: HashMap<u64, HeldKey, KeyIsHash>,
    /// Keys whose waiting rows may go.
    open_keys: BTreeSet<u64>,
    /// Held events in the relay's hands, by ticket.
    claimed_held: BTreeMap<u64, HeldEvent>,
    /// The letters among them, and whether their events have died again meanwhile: that is to be told, too.
    claimed_letters: BTreeMap<HeldId, bool>,
    next_held_ticket: u64,
    /// Events of the pages that are in the relay's hands.
    claimed_in_pages: usize,
    /// Keys with verdicts on held events since held events were asked for.
    settled_keys: BTreeSet<u64>,
    /// Held events that were released since the rows were asked for: key, and state of the row.
    released_held: Vec<(u64, HeldState)>,
    /// Delayed events of the pages found no room beside the rows that were due.
    delayed_starved: bool,
    /// The newest act of an operator that the keys in trouble know of.
    newest_operation: i64,
    /// An operator may have changed rows that are not read anew yet.
    needs_reload: bool,
    /// Held events with a smaller ticket were in hand when the rows were read anew: theirs may have been changed.
    reload_ticket: u64,
    /// Changes of rows that are held already.
    changes: Vec<HeldChange>,
    /// Of the pages here, and of those that the last changes passed.
    buffered: Size,
    being_written: Size,
    /// By when all that was sent of the pages passed had been handed over.
    sent: Option<Instant>,
    /// Keys whose new events were put behind a refused one, few of them; for people.
    queued_keys: Vec<u64>,
}

/// Events and their bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Size {
    events: usize,
    bytes: usize,
}

/// Tickets of held events have this bit.
const HELD_BIT: u64 = 1 << 63;

impl<M: Clone> Backlog<M> {
    /// Nothing read yet, nothing held.
    pub fn new(policy: DeadPolicy) -> Backlog<M> {
        Backlog {
            policy,
            letters: false,
            pages: VecDeque::new(),
            next_ticket: 0,
            next_unseen: 0,
            released_tickets: BTreeSet::new(),
            keys: HashMap::default(),
            open_keys: BTreeSet::new(),
            claimed_held: BTreeMap::new(),
            claimed_letters: BTreeMap::new(),
            next_held_ticket: 0,
            claimed_in_pages: 0,
            settled_keys: BTreeSet::new(),
            released_held: Vec::new(),
            delayed_starved: false,
            newest_operation: 0,
            needs_reload: false,
            reload_ticket: 0,
            changes: Vec::new(),
            buffered: Size::default(),
            being_written: Size::default(),
            sent: None,
            queued_keys: Vec::new(),
        }
    }

    /// With each event that becomes dead, a held row is made that tells of it.
    pub fn with_letters(self, letters: bool) -> Backlog<M> {
        Backlog { letters, ..self }
    }

    /// Events read and not passed by the cursor.
    pub fn events(&self) -> usize {
        self.buffered.events
    }

    /// Events read and not known to be recorded, and their bytes: those that the last `changes` passed count until the
    /// next call, since they are being written.
    pub fn unrecorded(&self) -> (usize, usize) {
        (self.buffered.events + self.being_written.events, self.buffered.bytes + self.being_written.bytes)
    }

    /// Events in the relay's hands.
    pub fn in_hand(&self) -> usize {
        self.claimed_in_pages + self.claimed_held.len()
    }

    /// A page of the log, after all earlier ones.
    pub fn push(&mut self, page: LogPage<M>) {
        let LogPage { events, delays, mark } = page;
        let (first, undecided) = (self.next_ticket, events.len());
        let max_id = events.iter().map(Event::id).max().unwrap_or_default();
        self.next_ticket += events.len() as u64;
        let bytes = events.iter().map(Event::bytes).sum();
        self.buffered.events += undecided;
        self.buffered.bytes += bytes;
        let entries =
            events.into_iter().map(|event| Entry { event: Some(event), is_claimed: false, until: None }).collect();
        let (held, delayed) = (Vec::new(), Vec::new());
        let mut page = Page { first, entries, undecided, woken: 0, bytes, sent: None, mark, held, delayed, max_id };
        if !planted::is(Bug::DelayIgnored) {
            page.defer(delays);
        }
        self.pages.push_back(page);
    }

    /// Takes ready events: a prefix of each key's. Those of a key in trouble are put behind it instead.
    pub fn claim(&mut self, limit: ClaimLimit) -> Vec<Claimed> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while taken.len() < limit.events_max {
            let fresh_first = planted::is(Bug::FreshBeforeAgain) && self.next_unseen < self.next_ticket;
            let ticket = match self.released_tickets.first() {
                Some(&ticket) if !fresh_first => ticket,
                _ if self.next_unseen < self.next_ticket => self.next_unseen,
                _ => break,
            };
            let entry = entry(&mut self.pages, ticket).filter(|entry| !entry.is_claimed);
            let entry = entry.and_then(|e| Some((e.event.as_ref()?, &mut e.is_claimed)));
            let Some((event, is_claimed)) = entry else {
                self.mark_seen(ticket);
                continue;
            };
            if !self.keys.is_empty() && self.keys.contains_key(&event.key()) {
                self.mark_seen(ticket);
                self.hold_as_waiting(ticket);
                continue;
            }
            bytes += event.bytes();
            if bytes > limit.bytes_max && !taken.is_empty() {
                break;
            }
            *is_claimed = true;
            self.claimed_in_pages += 1;
            taken.push(first_claim(ticket, event, false));
            self.mark_seen(ticket);
        }
        taken
    }

    fn mark_seen(&mut self, ticket: u64) {
        if !self.released_tickets.remove(&ticket) {
            self.next_unseen = ticket + 1;
        }
    }

    /// Before the lease is given away: what is undecided beside or before a sent event waits as a held row, so that the
    /// cursor passes what was sent, and the next relay does not send it again.
    pub fn hand_over(&mut self) {
        let Some(last) = self.pages.iter().rposition(|p| p.sent.is_some()) else { return };
        let end = self.pages[last].first + self.pages[last].entries.len() as u64;
        for ticket in self.pages[0].first..end {
            self.hold_as_waiting(ticket);
        }
    }

    /// What is to be written now, if anything: call `settle` or `push` first, then write it, all or none. What the call
    /// before returned is written by now.
    pub fn changes(&mut self) -> Option<Changes<M>> {
        let held = std::mem::take(&mut self.changes);
        let mut changes = Changes { mark: None, events: 0, max_id: 0, sent: None, held };
        self.being_written = Size::default();
        let decided = |page: &Page<M>| page.undecided == 0 || planted::is(Bug::CursorPassesUndecided);
        while self.pages.front().is_some_and(decided) {
            let page = self.pages.pop_front().expect("it was there just now");
            let passed = page.entries.len();
            self.buffered.events -= passed;
            self.buffered.bytes -= page.bytes;
            self.being_written.events += passed;
            self.being_written.bytes += page.bytes;
            changes.events += u32::try_from(passed).expect("a page has fewer than 2^32 events");
            changes.max_id = changes.max_id.max(page.max_id);
            self.sent = self.sent.max(page.sent);
            changes.held.extend(page.held);
            changes.held.extend(page.delayed.into_iter().map(DelayedEvent::into_row));
            changes.mark = Some(page.mark);
        }
        if self.letters {
            self.dedup_letters(&mut changes.held);
        }
        changes.sent = self.sent;
        (changes.mark.is_some() || !changes.held.is_empty()).then_some(changes)
    }

    /// Marks an event as decided and hands it out; `None` when it was before.
    fn decide(&mut self, ticket: u64) -> Option<Event> {
        let page = page(&mut self.pages, ticket)?;
        let entry = page.entry(ticket)?;
        let event = entry.event.take()?;
        let is_claimed = std::mem::take(&mut entry.is_claimed);
        page.woken -= usize::from(entry.until.is_some());
        page.undecided -= 1;
        self.claimed_in_pages -= usize::from(is_claimed);
        Some(event)
    }

    /// Puts an unclaimed event behind its key, which is in trouble.
    fn hold_as_waiting(&mut self, ticket: u64) {
        if let Some(event) = self.decide(ticket) {
            if self.queued_keys.len() < REFUSED_MAX && !self.queued_keys.contains(&event.key()) {
                self.queued_keys.push(event.key());
            }
            self.hold(ticket, HeldChange::new(event, HeldState::Waiting));
        }
    }

    /// Some keys whose new events were put behind a refused one since this was asked last.
    pub fn put_behind(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.queued_keys)
    }

    /// A new held row, written when the cursor passes the event's page.
    fn hold(&mut self, ticket: u64, change: HeldChange) {
        let key = change.event.key();
        match change.state {
            HeldState::Retry => self.block(key),
            HeldState::Dead if self.policy == DeadPolicy::Block => self.block(key),
            HeldState::Waiting => self.keys.entry(key).or_default().rows += 1,
            _ => {}
        }
        let page = page(&mut self.pages, ticket).expect("an undecided event keeps its page");
        page.held.push(change);
    }

    fn queue_change(&mut self, change: HeldChange) {
        let due = if planted::is(Bug::RetryBeforeDue) { Duration::ZERO } else { change.due };
        self.changes.push(HeldChange { due, ..change });
    }
}

/// An event that was never tried.
fn first_claim(ticket: u64, event: &Event, delayed: bool) -> Claimed {
    let (event, failing) = (event.clone(), Duration::ZERO);
    Claimed { ticket, event, attempts: 0, failing, crashes: 0, letter: None, replay: false, delayed }
}
