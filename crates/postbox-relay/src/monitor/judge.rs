//! Whether events flow that should, and if not, what keeps them. Values in, a value out: told the counters and what the
//! database said, again and again, it knows since when each thing has been so.

use postbox_engine::Snapshot;
#[cfg(doc)]
use postbox_engine::StreamCounters;
use postbox_sources::admin::StreamStatus;
use std::time::{Duration, Instant};

/// Troubles with the database or the lease that last no longer are over before anybody could act.
const PASSES: Duration = Duration::from_secs(15);
/// A destination may take so long for an answer.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// From one failure to the next while the source is out: a pause and a connection that is given up.
const NEXT_FAILURE: Duration = Duration::from_secs(20);
/// A lease that was kept so long is kept.
const STEADY: Duration = Duration::from_secs(10);
/// While no event waits for another try, or behind a dead one, refusals count so long.
const REFUSAL_COUNTS: Duration = Duration::from_secs(60);

/// What is known of a stream's shard now; or of the stream, where the counters are those of [`StreamCounters::membership`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Facts<'a> {
    /// Of this relay; none for a shard that it never worked for.
    pub(crate) counters: Option<&'a Snapshot>,
    /// As the database told it last, unless it did not answer since.
    pub(crate) status: Option<&'a StreamStatus>,
    /// Which of its answers that was.
    pub(crate) answer: u64,
    /// The database did not answer the last question.
    pub(crate) unanswered: bool,
    /// The database refuses the stream, which waits for its next try.
    pub(crate) barred: bool,
    /// Sends with which events of any shard arrived.
    pub(crate) arrived: u64,
}

/// What keeps events from flowing; first what explains the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Trouble {
    /// The database refuses the stream: nothing of it has worked yet, and only an operator can help.
    Barred,
    /// An event is dead, and the stream halts for it.
    Halted,
    /// The database fails the relay: away, tables, rights, a cursor that cannot be trusted; or the lease does not hold.
    Source,
    /// No relay works for the shard.
    Unowned,
    /// The relay has neither had a lease nor seen another's.
    Starting,
    /// The destination cannot take anything.
    Out,
    /// It takes events and does not answer.
    Silent,
    /// The destination refuses events of several keys and accepts none.
    Refusing,
    /// Events wait, and the relay does not take them.
    Standstill,
    /// A heartbeat has not arrived.
    Late,
}

/// What went on with a shard until now.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    before: Snapshot,
    /// The relay had its lease, or stood by for another.
    well: bool,
    /// The first failure of the source in a row, and the last one.
    failing: Option<(Instant, Instant)>,
    refused_at: Option<Instant>,
    arrived: u64,
    barred_at: Option<Instant>,
    /// Outages until the last answer.
    outages: u64,
    /// The database's answer that was looked at, what was claimed by then, and whether anything was since the one before.
    answer: u64,
    claimed: u64,
    idle: bool,
    /// The last answer by which somebody worked for it.
    owned: u64,
    steady: Since,
    unanswered: Since,
    unowned: Since,
    stuck: Since,
    refusing: Since,
    standing: Since,
}

impl History {
    /// `None`: events flow, or there are none. An idle stream, a relay that stands by while another works, and a single
    /// poisoned key are well.
    pub(crate) fn judge(&mut self, now: Instant, facts: Facts<'_>) -> Option<Trouble> {
        let unowned = facts.status.is_some_and(|status| status.owner.is_none());
        if !unowned {
            self.owned = facts.answer;
        }
        // One answer may have come in the middle of a hand-over, and the next one comes late.
        let nobodys = facts.answer > self.owned + 1;
        let Some(counters) = facts.counters else {
            return (self.unowned.lasts(now, unowned) >= PASSES && nobodys).then_some(Trouble::Unowned);
        };
        self.well |= counters.leading || facts.status.is_some() && !unowned;
        let unowned = self.unowned.lasts(now, unowned && !counters.leading) >= PASSES && nobodys;
        let unanswered = self.unanswered.lasts(now, facts.unanswered && !counters.leading) >= PASSES;
        if facts.barred {
            self.barred_at = Some(now);
        }
        // The next try is no news, unless it lasts.
        let barred = !counters.leading && self.barred_at.is_some_and(|at| now.duration_since(at) < PASSES);
        let trouble = if barred {
            Some(Trouble::Barred)
        } else if self.source_fails(now, counters) || unanswered {
            Some(Trouble::Source)
        } else if unowned {
            Some(Trouble::Unowned)
        } else if !self.well {
            Some(Trouble::Starting)
        } else {
            self.destination(now, counters, &facts).or(self.standstill(now, counters, &facts))
        };
        self.before = counters.clone();
        trouble
    }

    /// One failure after the other, however often the lease was had in between.
    fn source_fails(&mut self, now: Instant, counters: &Snapshot) -> bool {
        let failed = counters.failures != self.before.failures;
        let steady = self.steady.lasts(now, counters.leading && !failed) >= STEADY;
        if failed {
            self.failing = Some((self.failing.map_or(now, |(first, _)| first), now));
        } else if steady || self.failing.is_some_and(|(_, last)| now.duration_since(last) > NEXT_FAILURE) {
            self.failing = None;
        }
        self.failing.is_some_and(|(first, last)| last.duration_since(first) >= PASSES)
    }

    fn destination(&mut self, now: Instant, counters: &Snapshot, facts: &Facts<'_>) -> Option<Trouble> {
        let refusals = |counters: &Snapshot| counters.retried + counters.dead;
        if refusals(counters) != refusals(&self.before) {
            self.refused_at = Some(now);
        }
        // A refusal that has the stream pause says nothing of its event.
        let out = counters.outages != self.before.outages;
        let answered = counters.accepted != self.before.accepted || self.refused_at == Some(now) && !out;
        let waits = (counters.in_hand > 0 || counters.paused || out) && !answered;
        if !waits {
            self.outages = counters.outages;
        }
        let stuck = self.stuck.lasts(now, waits) >= SILENCE_MAX;
        let lately = self.refused_at.is_some_and(|at| now.duration_since(at) < REFUSAL_COUNTS);
        let held = facts.status.is_some_and(|status| status.retry + status.waiting > 0);
        let accepts = std::mem::replace(&mut self.arrived, facts.arrived) != facts.arrived;
        let refuses = counters.leading && counters.refused_keys > 1 && (lately || held) && !accepts;
        let refusing = self.refusing.lasts(now, refuses) >= SILENCE_MAX;
        match (stuck, refusing) {
            (true, _) if counters.outages > self.outages => Some(Trouble::Out),
            (true, _) => Some(Trouble::Silent),
            (false, true) if counters.waiting_keys == counters.refused_keys => Some(Trouble::Out),
            (false, true) => Some(Trouble::Refusing),
            (false, false) => None,
        }
    }

    /// Looked at with each answer of the database: what waited then may be taken a moment later.
    fn standstill(&mut self, now: Instant, counters: &Snapshot, facts: &Facts<'_>) -> Option<Trouble> {
        if facts.answer != self.answer {
            self.idle = counters.claimed == self.claimed;
            (self.answer, self.claimed) = (facts.answer, counters.claimed);
        }
        // Events that are all held are passed without being taken.
        let passes = |status: &StreamStatus| status.last_settled.is_some_and(|ago| ago < PASSES);
        let waits = facts.status.is_some_and(|status| status.pending > 0 && !passes(status));
        let idle = self.idle && counters.claimed == self.claimed && counters.in_hand == 0;
        (self.standing.lasts(now, waits && idle && counters.leading) >= SILENCE_MAX).then_some(Trouble::Standstill)
    }
}

/// Since when something has been so, without a break.
#[derive(Clone, Copy, Debug, Default)]
struct Since(Option<Instant>);

impl Since {
    /// For how long by now; zero when it is not so.
    fn lasts(&mut self, now: Instant, is_so: bool) -> Duration {
        self.0 = is_so.then(|| self.0.unwrap_or(now));
        self.0.map_or(Duration::ZERO, |since| now.duration_since(since))
    }
}

#[cfg(test)]
mod tests;
