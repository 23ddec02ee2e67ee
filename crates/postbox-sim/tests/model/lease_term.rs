//! Models one lease term of a relay by driving the real `Lanes` and `Backlog`.
//!
//! In production, `LogSource` and the relay loop drive them. Both are asynchronous and cannot be cloned, so this module
//! mirrors their call sequence. Neither makes decisions about ordering, held events or the cursor.
//!
//! A *lease term* lasts from acquiring the lease, a relay's exclusive right to send, to giving it up or losing it. `Backlog`
//! decides which events it may claim, and `Lanes` queues them by key (aggregate). A *held row* tracks an event that cannot be
//! published yet, so that the cursor (the saved position in the outbox) can pass it. A *pipelined* sink may have several
//! events of a key in flight. `planted::is` is false except in tests that switch on a deliberate bug.

use crate::database::{BrokerOutcome, Database, Epoch, Owner, index, is_timed};
use crate::mix::Mix;
use crate::{EVENTS, Outbox, Violation};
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
    Rejected,
    Failed,
    /// The event did not arrive: there was no response, or the sink was unavailable.
    None,
    /// The event arrived, but the response was lost.
    Lost,
}

/// An event in flight.
#[derive(Clone, Debug)]
pub(crate) struct InFlight {
    pub(crate) event: usize,
    batch: Batch,
    /// For a pipelined sink: what the outcomes of the key's other in-flight events imply for this event.
    arrival: Arrival,
}

/// Whether an in-flight event reaches the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Arrival {
    Possible,
    /// An earlier event did not arrive, so this event cannot arrive.
    Impossible,
    /// A later event arrived, so this event arrived or was rejected.
    Certain,
}

#[derive(Clone, Debug)]
pub(crate) struct LeaseTerm {
    pub(crate) epoch: Epoch,
    /// Set after a stop signal: the relay starts no new claims or sends.
    pub(crate) drains: bool,
    /// Set while the relay's send window is closed: it claims events, but starts no sends.
    pub(crate) awaits_window: bool,
    /// The read position in the log.
    pub(crate) position: usize,
    backlog: Backlog<usize>,
    lanes: Lanes,
    /// Oldest first.
    pub(crate) in_flight: Vec<InFlight>,
    /// The pending database write. Later writes wait for it.
    pub(crate) write: Option<Changes<usize>>,
    /// Whether a query for held events might return any.
    needs_query: bool,
    /// The result of a held-event query, in transit to the relay. Writes wait for it.
    pub(crate) found: Option<Vec<HeldEvent>>,
    /// The summary of keys with held events, in transit to the relay. Writes wait for it.
    pub(crate) loading: Option<Loaded>,
    /// The latest admin operation that the relay has seen.
    pub(crate) last_operation: i64,
    /// Events that are acknowledged but not yet checkpointed. Tracked only for a sink that is not pipelined.
    accepted: [bool; EVENTS],
    /// Verdicts not yet passed to the source. Empty between steps unless a bug is planted.
    pub(crate) unreported: Vec<Settlement>,
}

impl Hash for LeaseTerm {
    /// Leaves out the epoch. It matters only whether the epoch is the latest, and the hash of `State` covers that.
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let LeaseTerm {
            epoch: _,
            drains,
            awaits_window,
            position,
            backlog,
            lanes,
            in_flight,
            write,
            needs_query,
            found,
            loading,
            last_operation,
            accepted,
            unreported,
        } = self;

        (drains, position, backlog, lanes, write, needs_query, found, accepted, unreported).hash(hasher);
        let summary = loading.as_ref().map(|loaded| (&loaded.keys, loaded.next_due, loaded.acts));
        (last_operation, awaits_window, summary).hash(hasher);
        for send in in_flight {
            (send.event, send.arrival).hash(hasher);
        }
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
            position: database.cursor,
            // A held row is worth a query if it has a due time, or if its key is open: its waiting rows may be claimed.
            needs_query: loaded.next_due.is_some() || backlog.has_open(),
            backlog,
            lanes: Lanes::new(outbox.pipelined),
            in_flight: Vec::new(),
            write: None,
            found: None,
            loading: None,
            last_operation: database.last_operation,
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
        let sends = Vec::from_iter(self.in_flight.iter().map(|send| (send.event, send.arrival)));
        Mix::of(&(sends, self.write.is_some()))
    }

    /// Claims a ready event, or else starts writing pending changes. Returns `false` if neither was possible.
    pub(crate) fn claim(&mut self) -> bool {
        let events = self.backlog.claim(ONE);
        let was_writing = self.write.is_some();
        if events.is_empty() {
            self.write();
        }

        let has_progressed = !events.is_empty() || self.write.is_some() != was_writing;
        self.lanes.admit(events);
        has_progressed
    }

    /// Reads the log up to `mark`, as an idle claim does. Returns `false` if the claim had other work.
    pub(crate) fn read(&mut self, mark: usize, database: &Database, outbox: &Outbox) -> bool {
        if self.claim() {
            return false;
        }

        self.backlog.push(database.read(self.position, mark, outbox));
        self.position = mark;
        self.claim();
        true
    }

    /// Whether the relay may query held events. A pending write must finish first.
    pub(crate) fn may_query(&self) -> bool {
        self.needs_query && (self.write.is_none() || planted::is(Bug::HeldRowsStale))
    }

    /// Whether the summary of held keys must be read again, because an admin operation may have changed their rows.
    pub(crate) fn must_load(&self) -> bool {
        self.backlog.must_load()
    }

    /// A lease renewal also tells the relay the number of the newest admin operation.
    pub(crate) fn renew(&mut self, database: &Database) {
        self.last_operation = database.last_operation;
        if !planted::is(Bug::ActsIgnored) {
            self.backlog.acted(self.last_operation);
        }
        self.needs_query |= self.backlog.must_load();
    }

    /// Starts to reload the summary. `known` are the rows to skip, because their state in memory is newer.
    pub(crate) fn query_keys(&mut self, database: &Database, outbox: &Outbox) {
        self.loading = self.backlog.load_query().map(|known| database.load(&known, outbox));
    }

    pub(crate) fn load(&mut self) {
        self.backlog.load(&self.loading.take().expect("a database call is pending"));
        self.write();
    }

    /// The model has no clock, so `due` names the one retry or delayed event whose time has come.
    pub(crate) fn query_held(&mut self, due: Option<usize>, database: &Database, outbox: &Outbox) {
        let page = database.held(&self.backlog.held_query(ONE), due, outbox);
        self.needs_query = page.next_due.is_some();
        self.found = Some(page.events).filter(|events| !events.is_empty());
    }

    pub(crate) fn claim_found(&mut self) {
        let events = self.found.take().expect("a database call is pending");
        let (claimed, next) = self.backlog.claim_held(HeldPage { events, ..HeldPage::default() }, ONE);
        // A wait of zero asks for another query at once, for example because some rows were stale and were skipped.
        self.needs_query |= next == Some(std::time::Duration::ZERO);
        self.lanes.admit(claimed);
        self.write();
    }

    /// Sends every eligible event, as the relay does after each step. Ordering is checked here because a sent event can
    /// arrive at any later time, even after its relay exits.
    pub(crate) fn send(&mut self, relay: usize, database: &Database, outbox: &Outbox) -> Result<(), Violation> {
        while !self.drains
            && !self.awaits_window
            && let Some(batch) = self.lanes.next_batch(1, usize::MAX)
        {
            let event = index(batch.events[0].event.id());
            if database.owner != Owner::Relay(relay) {
                return Err(Violation::Lease(event));
            }

            let is_published_or_dead = database.is_finished(event) && !database.is_discarded(event);
            if is_published_or_dead || self.accepted[event] {
                return Err(Violation::Repeated(event));
            }
            // In the model, a delayed event becomes due only through its held row.
            if outbox.is_delayed(event) && database.rows[event].is_none() {
                return Err(Violation::Early(event));
            }

            // Each earlier event of the key needs an outcome at the broker, unless it is pipelined and can still arrive.
            let ahead = |e| {
                outbox.pipelined
                    && self.in_flight.iter().any(|send| send.event == e && send.arrival != Arrival::Impossible)
            };
            if !outbox.earlier(event).all(|e| database.broker_outcome[e] != BrokerOutcome::Nothing || ahead(e)) {
                return Err(Violation::Order(event));
            }

            self.in_flight.push(InFlight { event, batch, arrival: Arrival::Possible });
        }
        Ok(())
    }

    /// The possible outcomes of a send, most successful first.
    pub(crate) fn answers(&self, n: usize, outbox: &Outbox) -> &'static [Answer] {
        use Answer::{Accepted, Failed, Lost, None, Rejected};
        let sent = &self.in_flight[n];
        let alone =
            !self.in_flight.iter().any(|send| send.event != sent.event && outbox.same_key(send.event, sent.event));

        match sent.arrival {
            // `Lost` differs from `None` only when other events of the key are in flight.
            Arrival::Possible if alone => &[Accepted, Rejected, Failed, None],
            Arrival::Possible => &[Accepted, Rejected, Failed, None, Lost],
            Arrival::Impossible => &[None],
            Arrival::Certain => &[Accepted, Rejected, Lost],
        }
    }

    /// Completes a send with the given outcome.
    pub(crate) fn answer(&mut self, n: usize, answer: Answer, outbox: &Outbox) {
        let InFlight { event, batch, .. } = self.in_flight.remove(n);

        // After the removal, the positions from `n` on are the later sends. A rejection implies nothing about the others.
        for (position, other) in
            self.in_flight.iter_mut().enumerate().filter(|(_, send)| outbox.same_key(send.event, event))
        {
            match answer {
                Answer::Failed | Answer::None if position >= n => other.arrival = Arrival::Impossible,
                Answer::Accepted | Answer::Lost if position < n => other.arrival = Arrival::Certain,
                _ => {}
            }
        }

        // A pipelined sink may resend acknowledged events that were in flight behind a failed event.
        self.accepted[event] |= answer == Answer::Accepted && !outbox.pipelined;

        let verdict_for = |kind| {
            let error = SendError::new(kind, "");
            let verdict = Retry::default().verdict(0, std::time::Duration::ZERO, &error, &mut Rng::new(0));
            Outcome::Verdict(verdict)
        };
        let outcome = match answer {
            Answer::Accepted => Outcome::Published,
            Answer::Rejected => verdict_for(SendErrorKind::Rejected),
            Answer::Failed => verdict_for(SendErrorKind::Failed),
            Answer::None | Answer::Lost if planted::is(Bug::UnknownIsSuccess) => Outcome::Published,
            Answer::None | Answer::Lost => Outcome::Again,
        };

        self.lanes.complete(&batch, vec![outcome]);
        self.settle();
    }

    /// Cancels a send to a sink that queues. Returns the event if it had been transmitted.
    pub(crate) fn cancel_oldest(&mut self, outbox: &Outbox) -> Option<usize> {
        let oldest = &self.in_flight[0];
        let arrived = (oldest.arrival == Arrival::Certain).then_some(oldest.event);

        self.answer(0, if arrived.is_some() { Answer::Lost } else { Answer::None }, outbox);
        arrived
    }

    fn settle(&mut self) {
        self.unreported.extend(self.lanes.settled());
        if !planted::is(Bug::VerdictsLate) {
            self.report_verdicts();
        }
    }

    /// Passes verdicts to the source. They affect all later claims, even before they are persisted.
    pub(crate) fn report_verdicts(&mut self) {
        let settlements = std::mem::take(&mut self.unreported);
        self.backlog.settle(&settlements, *crate::NOW);

        let released = settlements.iter().any(|s| s.verdict == Verdict::Release);
        let rereads_released = released && !planted::is(Bug::ReleasedHeldForgotten);
        self.needs_query |= self.backlog.has_open() || self.backlog.must_load() || rereads_released;
        self.write();
    }

    /// Starts a write, unless another write or a query of held rows is pending.
    fn write(&mut self) {
        let is_querying = self.found.is_some() || self.loading.is_some();
        if self.write.is_none() && (!is_querying || planted::is(Bug::HeldRowsStale)) {
            self.write = self.backlog.changes();
        }
    }

    /// Handles the response to a successful write.
    pub(crate) fn written(&mut self) {
        let changes = self.write.take().expect("a database call is pending");
        self.needs_query |= changes.held.iter().any(|c| is_timed(c.state)) || self.backlog.has_open();
        self.write();
    }

    /// Eagerly applies steps whose timing is unobservable, which reduces the state space.
    pub(crate) fn normalize(&mut self, database: &Database) {
        for (e, is_accepted) in self.accepted.iter_mut().enumerate() {
            *is_accepted &= !database.is_finished(e);
        }

        if self.found.is_none() && self.loading.is_none() {
            self.backlog.held_query(ONE); // verdicts from before a query do not affect its result
            self.needs_query &= database.held_rows().next().is_some() || self.backlog.must_load();
        }
    }

    /// Handles a stop signal.
    pub(crate) fn drain(&mut self) {
        self.drains = true;
        self.found = None;
        self.loading = None;

        self.lanes.drain();
        self.settle();
    }

    /// Whether the relay is stopping and has no in-flight events or pending write.
    pub(crate) fn is_drained(&self) -> bool {
        self.drains && self.lanes.events() == 0 && self.write.is_none()
    }

    /// Starts the final write before the lease is released.
    pub(crate) fn start_final_write(&mut self) {
        // This holds undecided events as waiting, so that the cursor can pass the sent ones and the next relay repeats none.
        self.backlog.hand_over();
        self.write = self.backlog.changes();
    }
}
