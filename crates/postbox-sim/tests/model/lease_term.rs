//! Models one lease term of a relay by driving the real `Lanes` and `Backlog`.
//!
//! In production, `LogSource` and the relay loop drive them. Both are asynchronous and cannot be cloned, so this module
//! mirrors their call sequence. Neither makes decisions about ordering, held events or the cursor.

use crate::database::{BrokerOutcome, Database, Epoch, Owner, index, is_timed};
use crate::mix::Mix;
use crate::{EVENTS, Outbox, Rule};
use postbox_engine::planted::{self, Bug};
use postbox_engine::{
    Backlog, Batch, Changes, ClaimLimit, HeldEvent, HeldPage, Lanes, Loaded, Outcome, Retry, Rng, SendError,
    SendErrorKind, Settlement, Verdict,
};
use std::hash::{Hash, Hasher};

/// A larger claim or batch is equivalent to several consecutive ones of one event.
const ONE: ClaimLimit = ClaimLimit { events_max: 1, bytes_max: usize::MAX };

/// The outcome of a send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Answer {
    Accepted,
    /// Permanently rejected.
    Refused,
    Failed,
    /// The event did not arrive: there was no response, or the sink was unavailable.
    None,
    /// The event arrived, but the response was lost.
    Lost,
}

/// An event in flight.
#[derive(Clone, Debug)]
pub(crate) struct Flying {
    pub(crate) event: usize,
    batch: Batch,
    /// For a pipelined sink: what the outcomes of the key's other in-flight events imply for this event.
    fate: Fate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Fate {
    Open,
    /// An earlier event did not arrive, so this event cannot arrive.
    Stopped,
    /// A later event arrived, so this event arrived or was rejected.
    Arrived,
}

#[derive(Clone, Debug)]
pub(crate) struct LeaseTerm {
    pub(crate) epoch: Epoch,
    /// Set after a stop signal: the relay starts no new claims or sends.
    pub(crate) drains: bool,
    /// Set while the relay's send window is closed: it claims events, but starts no sends.
    pub(crate) awaits_window: bool,
    /// The read position in the log.
    pub(crate) at: usize,
    backlog: Backlog<usize>,
    lanes: Lanes,
    /// Oldest first.
    pub(crate) flying: Vec<Flying>,
    /// The pending database write. Later writes wait for it.
    pub(crate) write: Option<Changes<usize>>,
    /// Whether a query for held events might return any.
    ask: bool,
    /// The result of a held-event query, in transit to the relay. Writes wait for it.
    pub(crate) found: Option<Vec<HeldEvent>>,
    /// The summary of keys with held events, in transit to the relay. Writes wait for it.
    pub(crate) loading: Option<Loaded>,
    /// The latest admin operation that the relay has seen.
    pub(crate) acts: i64,
    /// Events that are acknowledged but not yet checkpointed. Tracked only for a sink that is not pipelined.
    accepted: [bool; EVENTS],
    /// Verdicts not yet passed to the source. Empty between steps unless a bug is planted.
    pub(crate) unreported: Vec<Settlement>,
}

impl Hash for LeaseTerm {
    fn hash<H: Hasher>(&self, h: &mut H) {
        let LeaseTerm {
            epoch: _,
            drains,
            awaits_window,
            at,
            backlog,
            lanes,
            flying,
            write,
            ask,
            found,
            loading,
            acts,
            accepted,
            unreported,
        } = self;
        (drains, at, backlog, lanes, write, ask, found, accepted, unreported).hash(h);
        (acts, awaits_window, loading.as_ref().map(|l| (&l.keys, l.next_due, l.acts))).hash(h);
        flying.iter().for_each(|f| (f.event, f.fate).hash(h));
    }
}

impl LeaseTerm {
    /// Mirrors `LogSource::acquire`.
    pub(crate) fn new(epoch: Epoch, database: &Database, outbox: &Outbox) -> LeaseTerm {
        let loaded = database.load(&[], outbox);
        let mut backlog = Backlog::new(outbox.policy);
        backlog.load(&loaded);
        LeaseTerm {
            epoch,
            drains: false,
            awaits_window: false,
            at: database.cursor,
            ask: loaded.next_due.is_some() || backlog.has_open(),
            backlog,
            lanes: Lanes::new(outbox.pipelined),
            flying: Vec::new(),
            write: None,
            found: None,
            loading: None,
            acts: database.acts,
            accepted: [false; EVENTS],
            unreported: Vec::new(),
        }
    }

    /// Whether another relay has taken the lease early. This relay does not know yet, but its window stays closed.
    pub(crate) fn is_superseded(&self, database: &Database) -> bool {
        self.awaits_window && self.epoch != database.epoch
    }

    /// A hash of what a superseded relay can still do to the broker and the database.
    pub(crate) fn remaining_effects(&self) -> u64 {
        Mix::of(&(Vec::from_iter(self.flying.iter().map(|f| (f.event, f.fate))), self.write.is_some()))
    }

    /// Claims a ready event, or else starts writing pending changes. Returns `false` if neither was possible.
    pub(crate) fn claim(&mut self) -> bool {
        let (events, wrote) = (self.backlog.claim(ONE), self.write.is_some());
        if events.is_empty() {
            self.write();
        }
        let any = !events.is_empty() || self.write.is_some() != wrote;
        self.lanes.admit(events);
        any
    }

    /// Reads the log up to `mark`, as an idle claim does. Returns `false` if the claim had other work.
    pub(crate) fn read(&mut self, mark: usize, database: &Database, outbox: &Outbox) -> bool {
        if self.claim() {
            return false;
        }
        self.backlog.push(database.read(self.at, mark, outbox));
        self.at = mark;
        self.claim();
        true
    }

    /// Whether the relay may query held events. A pending write must finish first.
    pub(crate) fn may_ask(&self) -> bool {
        self.ask && (self.write.is_none() || planted::is(Bug::HeldRowsStale))
    }

    pub(crate) fn must_load(&self) -> bool {
        self.backlog.must_load()
    }

    pub(crate) fn renew(&mut self, database: &Database) {
        self.acts = database.acts;
        if !planted::is(Bug::ActsIgnored) {
            self.backlog.acted(self.acts);
        }
        self.ask |= self.backlog.must_load();
    }

    pub(crate) fn ask_load(&mut self, database: &Database, outbox: &Outbox) {
        self.loading = self.backlog.load_query().map(|known| database.load(&known, outbox));
    }

    pub(crate) fn load(&mut self) {
        self.backlog.load(&self.loading.take().expect("a database call is pending"));
        self.write();
    }

    pub(crate) fn ask(&mut self, due: Option<usize>, database: &Database, outbox: &Outbox) {
        let page = database.held(&self.backlog.held_query(ONE), due, outbox);
        self.ask = page.next_due.is_some();
        self.found = Some(page.events).filter(|events| !events.is_empty());
    }

    pub(crate) fn claim_found(&mut self) {
        let events = self.found.take().expect("a database call is pending");
        let (claimed, next) = self.backlog.claim_held(HeldPage { events, ..HeldPage::default() }, ONE);
        self.ask |= next == Some(std::time::Duration::ZERO);
        self.lanes.admit(claimed);
        self.write();
    }

    /// Sends every eligible event, as the relay does after each step. Ordering is checked here because a sent event can
    /// arrive at any later time, even after its relay exits.
    pub(crate) fn send(&mut self, relay: usize, database: &Database, outbox: &Outbox) -> Result<(), Rule> {
        while !self.drains
            && !self.awaits_window
            && let Some(batch) = self.lanes.next_batch(1, usize::MAX)
        {
            let event = index(batch.events[0].event.id());
            if database.owner != Owner::Relay(relay) {
                return Err(Rule::Lease(event));
            }
            if (database.is_decided(event) && !database.is_discarded(event)) || self.accepted[event] {
                return Err(Rule::Once(event));
            }
            if outbox.is_delayed(event) && database.rows[event].is_none() {
                return Err(Rule::Early(event));
            }
            let ahead = |e| outbox.pipelined && self.flying.iter().any(|f| f.event == e && f.fate != Fate::Stopped);
            if !outbox.earlier(event).all(|e| database.broker_outcome[e] != BrokerOutcome::Nothing || ahead(e)) {
                return Err(Rule::Order(event));
            }
            self.flying.push(Flying { event, batch, fate: Fate::Open });
        }
        Ok(())
    }

    /// The possible outcomes of a send, most successful first.
    pub(crate) fn answers(&self, n: usize, outbox: &Outbox) -> &'static [Answer] {
        use Answer::{Accepted, Failed, Lost, None, Refused};
        let sent = &self.flying[n];
        let alone = !self.flying.iter().any(|f| f.event != sent.event && outbox.same_key(f.event, sent.event));
        match sent.fate {
            // `Lost` differs from `None` only when other events of the key are in flight.
            Fate::Open if alone => &[Accepted, Refused, Failed, None],
            Fate::Open => &[Accepted, Refused, Failed, None, Lost],
            Fate::Stopped => &[None],
            Fate::Arrived => &[Accepted, Refused, Lost],
        }
    }

    /// Completes a send with the given outcome.
    pub(crate) fn answer(&mut self, n: usize, answer: Answer, outbox: &Outbox) {
        let Flying { event, batch, .. } = self.flying.remove(n);
        for (at, other) in self.flying.iter_mut().enumerate().filter(|(_, f)| outbox.same_key(f.event, event)) {
            match answer {
                Answer::Failed | Answer::None if at >= n => other.fate = Fate::Stopped,
                Answer::Accepted | Answer::Lost if at < n => other.fate = Fate::Arrived,
                _ => {}
            }
        }
        // A pipelined sink may resend acknowledged events that were in flight behind a failed event.
        self.accepted[event] |= answer == Answer::Accepted && !outbox.pipelined;
        let judged = |kind| {
            Outcome::Verdict(Retry::default().verdict(
                0,
                std::time::Duration::ZERO,
                &SendError::new(kind, ""),
                &mut Rng::new(0),
            ))
        };
        let outcome = match answer {
            Answer::Accepted => Outcome::Published,
            Answer::Refused => judged(SendErrorKind::Rejected),
            Answer::Failed => judged(SendErrorKind::Failed),
            Answer::None | Answer::Lost if planted::is(Bug::UnknownIsSuccess) => Outcome::Published,
            Answer::None | Answer::Lost => Outcome::Again,
        };
        self.lanes.complete(&batch, vec![outcome]);
        self.settle();
    }

    /// Cancels a send to a sink that queues. Returns the event if it had been transmitted.
    pub(crate) fn cancel_oldest(&mut self, outbox: &Outbox) -> Option<usize> {
        let arrived = Some(&self.flying[0]).filter(|send| send.fate == Fate::Arrived).map(|send| send.event);
        self.answer(0, if arrived.is_some() { Answer::Lost } else { Answer::None }, outbox);
        arrived
    }

    fn settle(&mut self) {
        self.unreported.extend(self.lanes.settled());
        if !planted::is(Bug::VerdictsLate) {
            self.tell();
        }
    }

    /// Passes verdicts to the source. They affect all later claims, even before they are persisted.
    pub(crate) fn tell(&mut self) {
        let settlements = std::mem::take(&mut self.unreported);
        self.backlog.settle(&settlements, *crate::NOW);
        let released = settlements.iter().any(|s| s.verdict == Verdict::Release);
        self.ask |= self.backlog.has_open()
            || self.backlog.must_load()
            || (released && !planted::is(Bug::ReleasedHeldForgotten));
        self.write();
    }

    /// Starts a write, unless another write or a query of held rows is pending.
    fn write(&mut self) {
        if self.write.is_none() && ((self.found.is_none() && self.loading.is_none()) || planted::is(Bug::HeldRowsStale))
        {
            self.write = self.backlog.changes();
        }
    }

    /// Handles the response to a successful write.
    pub(crate) fn written(&mut self) {
        let changes = self.write.take().expect("a database call is pending");
        self.ask |= changes.held.iter().any(|c| is_timed(c.state)) || self.backlog.has_open();
        self.write();
    }

    /// Eagerly applies steps whose timing is unobservable, which reduces the state space.
    pub(crate) fn normalize(&mut self, database: &Database) {
        (0..EVENTS).for_each(|e| self.accepted[e] &= !database.is_decided(e));
        if self.found.is_none() && self.loading.is_none() {
            self.backlog.held_query(ONE); // verdicts from before a query do not affect its result
            self.ask &= database.held_rows().next().is_some() || self.backlog.must_load();
        }
    }

    /// Handles a stop signal.
    pub(crate) fn drain(&mut self) {
        self.drains = true;
        (self.found, self.loading) = (None, None);
        self.lanes.drain();
        self.settle();
    }

    /// Whether the relay is stopping and has no in-flight events or pending write.
    pub(crate) fn is_drained(&self) -> bool {
        self.drains && self.lanes.events() == 0 && self.write.is_none()
    }

    /// Starts the final write before the lease is released.
    pub(crate) fn hand_over(&mut self) {
        self.backlog.hand_over();
        self.write = self.backlog.changes();
    }
}
