//! Works out why a shard makes no progress. The relay stores that cause with its lease, where `status`, `check` and the
//! dashboard find it. This module has no I/O and reads no clock.
//!
//! A *shard* is a subset of the aggregates. A *lease term* lasts from acquiring the lease, a relay's exclusive right to send,
//! to giving it up or losing it. A *key* stands for an aggregate.

use std::time::Duration;
use tokio::time::Instant;

/// How long the sink must be silent or reject events before that counts as a stall. The readiness check waits as long.
const STALL_THRESHOLD: Duration = Duration::from_secs(30);
const SILENCE: &str = "the sink has not responded for 30 seconds";
/// Shown if new events queue behind failures from before this lease term, whose errors this term has not seen.
const EARLIER_REFUSALS: &str = "the sink rejects events, and later events of their keys wait; \
    hint: `postbox events list --state dead,retry` shows the error of each event";
/// A repeated source error is shown at least this long into the next lease term, unless that term makes progress.
const SOURCE_ERROR_SHOWN: Duration = Duration::from_secs(15);
/// If a lease term has lasted this long, its error does not count as a repetition of the previous term's.
const SOURCE_ERROR_GAP_MAX: Duration = Duration::from_secs(120);

/// The symptoms of one lease term.
#[derive(Debug, Default)]
pub(super) struct Stall {
    /// The error of the current sink outage.
    outage: Option<String>,
    /// The error that ended the last terms, and until when it is shown.
    source: Option<(String, Instant)>,
    /// Since when events of several keys have failed without any event being published.
    refusing_since: Option<Instant>,
    /// The last error of such an event.
    refusal: Option<String>,
    /// Since when a send has been in flight without any response.
    waiting_since: Option<Instant>,
}

impl Stall {
    /// The symptoms with which a term begins: only an error that kept ending the earlier terms.
    pub(super) fn after(errors: &TermErrors, now: Instant) -> Stall {
        // An error can take a whole term to recur. Showing it for twice the last term's length keeps it visible until then.
        let shown_until = now + SOURCE_ERROR_SHOWN.max(2 * errors.lasted);
        let source = errors.repeated().map(|error| (error.to_owned(), shown_until));
        Stall { source, ..Stall::default() }
    }

    /// The most important symptom: a sink outage, a repeated source error, silence, and then refusals.
    pub(super) fn cause(&self, now: Instant) -> Option<&str> {
        if let Some(outage) = &self.outage {
            return Some(outage);
        }
        if let Some((error, shown_until)) = &self.source
            && now < *shown_until
        {
            return Some(error);
        }

        let has_lasted = |since: Instant| now >= since + STALL_THRESHOLD;
        if self.waiting_since.is_some_and(has_lasted) {
            return Some(SILENCE);
        }
        if self.refusing_since.is_some_and(has_lasted) {
            return Some(self.refusal.as_deref().unwrap_or(EARLIER_REFUSALS));
        }
        None
    }

    /// The next time at which a symptom reaches its threshold or expires.
    pub(super) fn changes_at(&self, now: Instant) -> Option<Instant> {
        let times = [
            self.source.as_ref().map(|(_, until)| *until),
            self.waiting_since.map(|since| since + STALL_THRESHOLD),
            self.refusing_since.map(|since| since + STALL_THRESHOLD),
        ];
        times.into_iter().flatten().filter(|time| *time > now).min()
    }

    pub(super) fn set_outage(&mut self, error: Option<&str>) {
        self.outage = error.map(Into::into);
    }

    /// The sink has held an event with this error. That does not prove the end of an outage, but is its present cause.
    pub(super) fn update_outage(&mut self, error: &str) {
        if self.outage.is_some() {
            self.set_outage(Some(error));
        }
    }

    /// A send has started.
    pub(super) fn sending(&mut self, now: Instant) {
        self.waiting_since.get_or_insert(now);
    }

    /// A send has ended, in any way. If others are still in flight, the sink's silence is counted afresh from now.
    pub(super) fn sent(&mut self, now: Instant, others_in_flight: bool) {
        self.waiting_since = others_in_flight.then_some(now);
    }

    /// An event has failed with this error.
    pub(super) fn refused(&mut self, error: &str) {
        self.refusal = Some(error.into());
    }

    /// `keys` is the number of keys that have failed since an event was last published. One failing key is not a stall.
    pub(super) fn set_refused_keys(&mut self, keys: usize, now: Instant) {
        self.refusing_since = (keys > 1).then(|| self.refusing_since.unwrap_or(now));
    }

    /// The source has recorded verdicts.
    pub(super) fn settled(&mut self) {
        self.source = None;
    }
}

/// The errors that ended a relay's last lease terms.
#[derive(Debug, Default)]
pub(super) struct TermErrors {
    last: Option<String>,
    is_repeated: bool,
    /// The length of the last term.
    lasted: Duration,
}

impl TermErrors {
    /// Records the end of a term. `progressed` tells whether it recorded any verdict.
    pub(super) fn ended(&mut self, error: Option<&str>, lasted: Duration, progressed: bool) {
        let is_same = error.is_some() && error == self.last.as_deref();
        let is_repeated = is_same && !progressed && lasted < SOURCE_ERROR_GAP_MAX;
        *self = TermErrors { last: error.map(Into::into), is_repeated, lasted };
    }

    /// The error that ended the last two terms, without progress in between.
    pub(super) fn repeated(&self) -> Option<&str> {
        if self.is_repeated { self.last.as_deref() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_of_several_keys_are_a_stall() {
        let mut stall = Stall::default();
        let now = Instant::now();

        stall.refused("first");
        stall.set_refused_keys(1, now);
        assert_eq!((stall.cause(now + STALL_THRESHOLD), stall.changes_at(now)), (None, None));

        stall.refused("second");
        stall.set_refused_keys(2, now);
        assert_eq!((stall.cause(now), stall.changes_at(now)), (None, Some(now + STALL_THRESHOLD)));
        assert_eq!(stall.cause(now + STALL_THRESHOLD), Some("second"));

        stall.set_refused_keys(0, now);
        assert_eq!(stall.cause(now + STALL_THRESHOLD), None);
    }

    #[test]
    fn a_later_error_replaces_the_cause_of_an_outage_and_starts_none() {
        let mut stall = Stall::default();
        let now = Instant::now();

        stall.update_outage("answered 422");
        assert_eq!(stall.cause(now), None);

        stall.set_outage(Some("cannot be reached"));
        stall.update_outage("answered 422");
        assert_eq!(stall.cause(now), Some("answered 422"));
    }

    #[test]
    fn any_response_ends_a_silence() {
        let mut stall = Stall::default();
        let now = Instant::now();

        stall.sending(now);
        stall.sending(now + STALL_THRESHOLD);
        assert_eq!(stall.cause(now + STALL_THRESHOLD), Some(SILENCE));

        stall.sent(now + STALL_THRESHOLD, true);
        assert_eq!([1, 2].map(|n| stall.cause(now + n * STALL_THRESHOLD)), [None, Some(SILENCE)]);
    }

    #[test]
    fn a_source_error_stalls_when_it_repeats_without_progress() {
        let mut errors = TermErrors::default();
        let now = Instant::now();

        for (error, progressed, expected) in [
            (Some("locked"), false, None),
            (Some("locked"), true, None),
            (Some("locked"), false, Some("locked")),
            (Some("closed"), false, None),
            (None, false, None),
        ] {
            errors.ended(error, Duration::ZERO, progressed);
            let stall = Stall::after(&errors, now);
            assert_eq!((stall.cause(now), stall.cause(now + SOURCE_ERROR_SHOWN)), (expected, None));
        }
    }
}
