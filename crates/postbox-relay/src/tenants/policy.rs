//! Decides when a turn ends, which is the time in which a tenant's streams run. A turn ends once its tenant is idle. If
//! other tenants wait for its connections, it ends after a short time slice, or as soon as it has nothing to send.
//!
//! A probe is the read-only check for events that precedes a turn. Maintenance is a turn for retention, which removes expired
//! events. It needs a permit, of which the relay has one per database server.

use std::time::Duration;

/// How long a busy tenant keeps its connections while others wait.
pub(super) const SLICE: Duration = Duration::from_secs(2);

/// On a slow server, a slice is this many times as long as the start of its turn, so that starting stays a small part.
const SLICE_PER_START: u32 = 4;

/// After this time without an event in flight, a stream has nothing to send.
const QUIET: Duration = Duration::from_millis(200);

/// The longest that a slow turn keeps others waiting.
const SLICE_MAX: Duration = Duration::from_secs(16);

/// How long retention may keep others waiting, and how long it may run at all. It continues in a later turn.
const MAINTENANCE_SLICE: Duration = Duration::from_secs(60);
const MAINTENANCE_MAX: Duration = Duration::from_secs(600);

/// What a turn is for, and its limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    /// A probe has found events.
    pub(super) has_work: bool,
    /// The probe before that had found none.
    pub(super) was_idle: bool,
    /// Retention is due.
    pub(super) is_maintenance: bool,
    /// How long the start may take, and then the first result. A slow server, a large backlog or a slow send needs more.
    /// It begins at `SLICE`, and doubles after each turn that finds work, but has no result.
    pub(super) progress_timeout: Duration,
    /// A tenant that has had no event for this long is idle.
    pub(super) idle_after: Duration,
    /// How long the turn waits for its leases.
    pub(super) standby_max: Duration,
}

/// A turn at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// How long the streams took to start, or have taken so far.
    pub(super) start_took: Duration,
    /// The time since they started.
    pub(super) age: Duration,
    /// The time since a stream last had an event in flight, or since the streams started.
    pub(super) quiet_for: Duration,
    /// Every stream holds its lease, or cannot run at all.
    pub(super) has_started: bool,
    /// An event has had a result, or a sink is unavailable.
    pub(super) has_result: bool,
    /// No stream has claimed a second event, and none has failed.
    pub(super) has_one_event_at_most: bool,
    pub(super) is_retention_done: bool,
    /// Another relay should serve the tenant.
    pub(super) is_foreign: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Continue,
    /// End if another tenant needs the connections.
    Yield,
    End,
}

impl Progress {
    /// The permit lets retention keep others waiting. A busy tenant's turn may never end, so it returns the permit as
    /// soon as that time is over.
    pub(super) fn needs_maintenance_permit(&self) -> bool {
        let is_within_maintenance_slice = !self.is_retention_done && self.age < MAINTENANCE_SLICE;
        !self.has_started || is_within_maintenance_slice
    }
}

impl Plan {
    /// A tenant that has just had events is likely to have more, unless it was idle and had only one.
    pub(super) fn expects_more(&self, progress: Progress) -> bool {
        let is_lone_event = self.was_idle && progress.has_one_event_at_most;
        progress.has_result && !is_lone_event
    }

    pub(super) fn decide(&self, progress: Progress) -> Verdict {
        let Progress { start_took, age, quiet_for, has_result, .. } = progress;
        let by_age = |yield_after: Duration, end_after: Duration| verdict(age >= yield_after, age >= end_after);

        // `standby_max` outlasts a crashed relay's lease. A `progress_timeout` that has grown may extend the wait, but
        // must not keep other tenants waiting beyond `SLICE_MAX`.
        if !progress.has_started {
            let may_yield = start_took >= self.progress_timeout.min(SLICE_MAX);
            let must_end = start_took >= self.standby_max.max(self.progress_timeout);
            return verdict(may_yield, must_end);
        }

        let slice = (start_took * SLICE_PER_START).clamp(SLICE, SLICE_MAX);
        // A busy tenant would never become idle, so the turn must end for the other relay to get the leases.
        if progress.is_foreign && age >= slice {
            return Verdict::End;
        }
        if self.is_maintenance && !progress.is_retention_done {
            return by_age(MAINTENANCE_SLICE, MAINTENANCE_MAX);
        }
        // The probe has found events, so silence before the first result suggests a slow read or send, and not an idle
        // tenant.
        if self.has_work && !has_result && age < self.progress_timeout {
            return by_age(SLICE_MAX, self.progress_timeout);
        }

        // If more events are likely, staying saves the next probe and start. A quiet turn still yields to any waiting
        // tenant.
        let idle_after = if self.expects_more(progress) { self.idle_after.max(QUIET) } else { QUIET };
        let may_yield = age >= slice || quiet_for >= QUIET;
        let must_end = quiet_for >= idle_after;
        verdict(may_yield, must_end)
    }
}

fn verdict(may_yield: bool, must_end: bool) -> Verdict {
    if must_end {
        Verdict::End
    } else if may_yield {
        Verdict::Yield
    } else {
        Verdict::Continue
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Continue, End, Yield};
    use super::*;

    const WORK: Plan = Plan {
        has_work: true,
        was_idle: true,
        is_maintenance: false,
        progress_timeout: SLICE,
        idle_after: Duration::from_secs(4),
        standby_max: Duration::from_secs(15),
    };

    fn started(age_ms: u64, quiet_ms: u64, has_result: bool) -> Progress {
        let age = Duration::from_millis(age_ms);
        let quiet_for = Duration::from_millis(quiet_ms);
        Progress { age, quiet_for, has_started: true, has_result, ..Progress::default() }
    }

    #[test]
    fn a_busy_tenant_yields_after_its_slice_and_a_quiet_one_at_once() {
        assert_eq!(WORK.decide(started(1_900, 0, true)), Continue);
        assert_eq!(WORK.decide(started(2_000, 0, true)), Yield);
        assert_eq!(WORK.decide(started(500, 200, true)), Yield);
        assert_eq!(WORK.decide(started(5_000, 4_000, true)), End);
    }

    #[test]
    fn a_turn_does_not_linger_after_a_lone_event() {
        let one_event = |quiet_ms| Progress { has_one_event_at_most: true, ..started(500, quiet_ms, true) };

        assert_eq!([0, 200].map(|quiet_ms| WORK.decide(one_event(quiet_ms))), [Continue, End]);
        assert_eq!(Plan { was_idle: false, ..WORK }.decide(one_event(200)), Yield);
    }

    #[test]
    fn a_slow_start_earns_a_longer_slice() {
        let slow = |age_ms| Progress { start_took: Duration::from_secs(1), ..started(age_ms, 0, true) };

        assert_eq!([3_900, 4_000].map(|age_ms| WORK.decide(slow(age_ms))), [Continue, Yield]);
    }

    #[test]
    fn a_turn_waits_for_its_first_result_until_the_timeout() {
        let extended = Plan { progress_timeout: Duration::from_secs(64), ..WORK };

        assert_eq!(WORK.decide(started(1_900, 1_900, false)), Continue);
        assert_eq!(WORK.decide(started(2_000, 2_000, false)), End);
        assert_eq!(extended.decide(started(15_000, 15_000, false)), Continue);
        assert_eq!(extended.decide(started(60_000, 60_000, false)), Yield);
    }

    #[test]
    fn maintenance_lasts_until_retention_is_done() {
        let plan = Plan { has_work: false, is_maintenance: true, ..WORK };

        assert_eq!(plan.decide(started(30_000, 30_000, false)), Continue);
        assert_eq!(plan.decide(Progress { is_retention_done: true, ..started(300, 200, false) }), End);
    }

    #[test]
    fn a_standby_or_a_foreign_turn_does_not_stay() {
        let standby = |ms| Progress { start_took: Duration::from_millis(ms), ..Progress::default() };

        assert_eq!([1_000, 2_000, 15_000].map(|ms| WORK.decide(standby(ms))), [Continue, Yield, End]);
        assert_eq!(WORK.decide(Progress { is_foreign: true, ..started(2_000, 0, true) }), End);
    }
}
