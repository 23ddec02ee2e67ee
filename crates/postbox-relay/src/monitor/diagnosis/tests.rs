//! Every problem is detected within a minute, but only after it has persisted. Healthy states are never reported.
//!
//! In the counters, `leading` means that the relay holds the lease, `in_hand` counts the events in flight, and `paused` means
//! that the sink is unavailable. `refused_keys` counts the aggregates that have failed since the last acknowledgement.
//! `status` is what the last poll of the database found.

use super::*;

/// A simulated relay that advances one second at a time.
#[derive(Clone)]
struct Simulation {
    history: History,
    now: Instant,
    counters: Snapshot,
    status: StreamStatus,
    /// The number of the poll that found `status`.
    poll: u64,
    poll_failed: bool,
    source_refused: bool,
    /// The number of sends that delivered events, over all shards of the stream.
    arrived: u64,
}

impl Simulation {
    /// An idle relay that holds the lease.
    fn leading() -> Simulation {
        let counters = Snapshot { leading: true, ..Snapshot::default() };
        let status = StreamStatus { owner: Some("we".into()), ..StreamStatus::default() };
        let mut relay = Simulation {
            history: History::default(),
            now: Instant::now(),
            counters,
            status,
            poll: 0,
            poll_failed: false,
            source_refused: false,
            arrived: 0,
        };

        assert_eq!(relay.advance(60, |_, _| {}), None);
        relay
    }

    /// Advances `n` seconds, with a poll every ten. Returns the first problem and the second in which it was detected.
    fn advance(&mut self, n: u64, mut each: impl FnMut(&mut Simulation, u64)) -> Option<(Problem, u64)> {
        let mut seen = None;
        for second in 0..n {
            self.now += Duration::from_secs(1);
            self.poll += u64::from(second.is_multiple_of(10));
            each(self, second);

            let counters = Some(&self.counters);
            let status = (!self.poll_failed).then_some(&self.status);
            let Simulation { poll, poll_failed, source_refused, arrived, .. } = *self;
            let sample = Sample { is_paused: false, counters, status, poll, poll_failed, source_refused, arrived };
            let problem = self.history.diagnose(self.now, sample);
            seen = seen.or(problem.map(|problem| (problem, second)));
        }
        seen
    }

    /// The problem must be the first one within a minute, and must take about the grace period of 15 seconds, or longer.
    fn assert_detects(&mut self, problem: Problem, each: impl FnMut(&mut Simulation, u64)) {
        let seen = self.advance(60, each);
        assert!(seen.is_some_and(|(seen, after)| seen == problem && after >= 14), "{seen:?}");
    }
}

/// Simulates a relay that cannot use its database: it fails repeatedly, and holds the lease only briefly.
fn failing(relay: &mut Simulation, second: u64) {
    relay.counters.failures += u64::from(second.is_multiple_of(5));
    relay.counters.leading = second % 5 == 3;
}

#[test]
fn an_idle_stream_is_healthy() {
    assert_eq!(Simulation::leading().advance(3_600, |_, _| {}), None);
}

#[test]
fn a_busy_stream_is_healthy_despite_a_backlog() {
    let work = |relay: &mut Simulation, _| {
        relay.counters.claimed += 1_000;
        relay.counters.accepted += 1_000;
        relay.counters.in_hand = 1_000;
        relay.status.pending = 1_000_000;
    };

    assert_eq!(Simulation::leading().advance(3_600, work), None);
}

#[test]
fn occasional_pending_events_are_not_a_stall() {
    let seldom = |relay: &mut Simulation, second: u64| {
        relay.status.pending = u64::from(second % 45 < 10); // as of the last poll
        let taken = u64::from(second % 45 == 1);
        relay.counters.claimed += taken;
        relay.counters.accepted += taken;
    };

    assert_eq!(Simulation::leading().advance(3_600, seldom), None);
}

#[test]
fn a_new_relay_is_ready_once_the_lease_has_an_owner() {
    let mut relay = Simulation::leading();
    relay.history = History::default();
    relay.counters.leading = false;
    relay.status.owner = None;
    assert_eq!(relay.advance(3, |_, _| {}), Some((Problem::Starting, 0)));

    relay.status.owner = Some("another".into());
    assert_eq!(relay.advance(3_600, |_, _| {}), None, "a standby is ready");
}

#[test]
fn a_refused_stream_is_reported_until_it_starts() {
    let mut relay = Simulation::leading();
    relay.history = History::default();
    relay.counters.leading = false;
    relay.status.owner = None;
    assert_eq!(relay.advance(2, |_, _| {}), Some((Problem::Starting, 0)));

    for second in 2..300 {
        // The flag is briefly clear during each retry.
        let tries = |relay: &mut Simulation, _| relay.source_refused = second % 60 > 1;
        assert_eq!(relay.advance(1, tries), Some((Problem::SourceRefused, 0)));
    }

    relay.source_refused = false;
    relay.counters.leading = true;
    relay.status.owner = Some("we".into());
    assert_eq!(relay.advance(60, |_, _| {}), None);
}

#[test]
fn a_relay_that_lost_its_lease_to_another_stands_by() {
    let mut relay = Simulation::leading();
    relay.counters.failures = 1;
    relay.counters.leading = false;

    assert_eq!(relay.advance(3_600, |_, _| {}), None);
}

#[test]
fn only_a_lasting_database_outage_is_reported() {
    let mut relay = Simulation::leading();
    let restart = |relay: &mut Simulation, second: u64| {
        relay.poll_failed = second < 8;
        relay.counters.leading = second >= 8;
        relay.counters.failures += u64::from(second < 8);
    };
    assert_eq!(relay.advance(60, restart), None);

    relay.poll_failed = true;
    relay.assert_detects(Problem::SourceFailing, |relay, second| {
        relay.counters.leading = false;
        // These failures are less than `FAILURE_GAP_MAX` apart, so they form one outage.
        relay.counters.failures += u64::from(second.is_multiple_of(15));
    });

    relay.poll_failed = false;
    // The problem is still reported until the lease has been held for `LEASE_STABLE_AFTER`.
    relay.advance(30, |relay, _| relay.counters.leading = true);
    assert_eq!(relay.advance(60, |_, _| {}), None, "the database has recovered");
}

/// The connection is open but unresponsive, so the relay counts no failure while it waits.
#[test]
fn an_unresponsive_database_is_reported() {
    let mut relay = Simulation::leading();
    relay.poll_failed = true;
    relay.counters.leading = false;

    relay.assert_detects(Problem::SourceFailing, |_, _| {});
}

/// Typical causes are missing privileges, dropped tables and clock jumps.
#[test]
fn repeated_lease_loss_is_reported() {
    Simulation::leading().assert_detects(Problem::SourceFailing, failing);
}

#[test]
fn every_relay_reports_an_unowned_shard() {
    let mut relay = Simulation::leading();
    relay.counters.leading = false;
    relay.status.owner = None;
    relay.assert_detects(Problem::Unowned, |_, _| {});

    // This relay has never served the shard, so it has no counters. It needs both the grace period and a second poll.
    let mut history = History::default();
    let now = Instant::now();
    let mut other = |after, poll, owner: Option<&str>| {
        let status = StreamStatus { owner: owner.map(Into::into), ..StreamStatus::default() };
        history.diagnose(now + Duration::from_secs(after), Sample { status: Some(&status), poll, ..Sample::default() })
    };

    assert_eq!((other(0, 1, None), other(19, 1, None)), (None, None), "one poll may fall in a handover");
    assert_eq!(other(20, 2, None), Some(Problem::Unowned));
    assert_eq!((other(21, 3, Some("another")), other(40, 4, None)), (None, None));
}

#[test]
fn a_sink_outage_is_reported_until_the_sink_responds() {
    let mut relay = Simulation::leading();
    relay.counters.outages = 7; // earlier, unrelated outages
    relay.advance(2, |_, _| {});

    relay.counters.in_hand = 1;
    relay.counters.claimed = 1;
    relay.assert_detects(Problem::SinkUnresponsive, |_, _| {});

    relay.counters.outages = 8;
    assert_eq!(relay.advance(1, |_, _| {}), Some((Problem::SinkUnavailable, 0)));

    relay.counters.in_hand = 0;
    relay.counters.accepted = 1;
    assert_eq!(relay.advance(60, |_, _| {}), None);
}

/// For example, the secret is wrong and all events belong to one aggregate.
#[test]
fn rejections_that_pause_the_stream_count_as_an_outage() {
    let mut relay = Simulation::leading();
    relay.assert_detects(Problem::SinkUnavailable, |relay, second| {
        if second.is_multiple_of(5) {
            relay.counters.retried += 1;
            relay.counters.outages += 1;
        }
        relay.counters.paused = true;
        relay.counters.refused_keys = 1;
        relay.status.retry = 1;
    });
}

#[test]
fn rejections_are_reported_only_if_all_keys_fail() {
    let refuse = |keys: usize| {
        move |relay: &mut Simulation, second: u64| {
            relay.counters.retried += u64::from(second.is_multiple_of(20));
            relay.counters.refused_keys = keys;
            relay.status.retry = keys as u64;
        }
    };

    // One failing aggregate is no evidence against the sink.
    assert_eq!(Simulation::leading().advance(3_600, refuse(1)), None);

    let mut relay = Simulation::leading();
    let mut others = relay.clone();
    let accept = |relay: &mut Simulation, second: u64| {
        refuse(2)(relay, second);
        relay.arrived += u64::from(second.is_multiple_of(20)); // events of other shards
    };
    assert_eq!(others.advance(3_600, accept), None);

    relay.assert_detects(Problem::SinkRejecting, refuse(2));

    relay.counters.refused_keys = 0;
    relay.counters.accepted = 1;
    assert_eq!(relay.advance(60, |_, _| {}), None, "the sink accepted an event");

    relay.assert_detects(Problem::SinkUnavailable, |relay, second| {
        refuse(2)(relay, second);
        relay.counters.waiting_keys = 2; // the events' own destinations are unavailable
    });
}

#[test]
fn blocked_keys_are_reported_until_an_event_is_accepted() {
    let mut relay = Simulation::leading();
    relay.counters.dead = 2;
    relay.counters.refused_keys = 2;
    relay.status.waiting = 5;

    relay.advance(60, |_, _| {});
    assert!(matches!(relay.advance(3_600, |_, _| {}), Some((Problem::SinkRejecting, _))));

    relay.counters.refused_keys = 0;
    relay.counters.accepted = 1;
    assert_eq!(relay.advance(60, |_, _| {}), None);
}

/// The age of dead events has its own alert.
#[test]
fn an_idle_stream_with_old_dead_events_is_healthy() {
    let mut relay = Simulation::leading();
    relay.counters.dead = 2;
    relay.counters.refused_keys = 2;

    // The rejections count for `REJECTION_WINDOW`, and no longer, because no event waits behind the dead ones.
    relay.advance(60, |_, _| {});
    assert_eq!(relay.advance(3_600, |_, _| {}), None);
}

#[test]
fn unclaimed_pending_events_are_a_stall() {
    Simulation::leading().assert_detects(Problem::Stalled, |relay, _| relay.status.pending = 1);
}

/// Delayed events, and events behind a dead event, become held without being claimed.
#[test]
fn held_events_are_not_a_stall() {
    let held = |relay: &mut Simulation, _| {
        relay.status.pending = 100;
        // The cursor advanced a second ago.
        relay.status.last_settled = Some(Duration::from_secs(1));
    };

    assert_eq!(Simulation::leading().advance(3_600, held), None);
}

#[test]
fn ignored_events_do_not_hide_an_outage() {
    Simulation::leading().assert_detects(Problem::SinkUnavailable, |relay, second| {
        // `published` includes the events that a route ignores. Only `accepted` shows that the sink works.
        relay.counters.published += 5;
        relay.counters.outages += u64::from(second.is_multiple_of(5));
        relay.counters.paused = true;
    });
}
