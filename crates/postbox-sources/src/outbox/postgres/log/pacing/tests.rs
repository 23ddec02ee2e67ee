//! Runs the pacer against a model of the writers and their trigger, in virtual milliseconds.

use super::*;
use postbox_engine::Rng;

const SECONDS: u64 = 100;

struct Write {
    inserts_at: u64,
    ends_at: u64,
    commits: bool,
}

#[derive(Debug, Default)]
struct Outcome {
    statements: u64,
    notifications: u64,
    longest_delay: u64,
    total_delay: u64,
}

/// Transactions of `length` milliseconds, at random times.
fn random(per_second: u64, length: u64) -> Vec<Write> {
    let mut rng = Rng::new(per_second);
    let mut times = Vec::from_iter((0..per_second * SECONDS).map(|_| rng.below(SECONDS * 1_000)));
    times.sort_unstable();
    times.into_iter().map(|at| Write { inserts_at: at, ends_at: at + length, commits: true }).collect()
}

#[derive(Clone, Copy, PartialEq)]
enum Wake {
    On,
    Off,
    /// The reader listens in vain.
    OffForWriters,
}

fn run(writes: Vec<Write>, wake: Wake) -> Outcome {
    run_at(INTERVAL, writes, wake)
}

fn run_at(interval: Duration, writes: Vec<Write>, wake: Wake) -> Outcome {
    let start = Instant::now();
    let mut pacer = PollPacer::new(start, interval);
    let mut outcome = Outcome::default();
    let mut writes = writes.into_iter().peekable();
    let mut unread = Vec::new();
    let mut notifications = Vec::new();
    let mut drawn = 0;
    let mut skip_until = 0;
    let mut due = start;
    let mut is_notified = false;

    for ms in 0..(SECONDS + 3) * 1_000 {
        while let Some(write) = writes.next_if(|write| write.inserts_at == ms) {
            drawn += 1;
            unread.extend(write.commits.then_some(write.ends_at));
            if wake == Wake::On && ms >= skip_until {
                skip_until = if ms < skip_until + 20 { ms + 20 } else { ms - 1 };
                notifications.extend(write.commits.then_some(write.ends_at));
                outcome.notifications += 1;
            }
        }

        let now = start + Duration::from_millis(ms);
        is_notified |= notifications.extract_if(.., |at| *at == ms).count() > 0;
        let next_look = if is_notified { pacer.earliest_poll().unwrap_or(now) } else { due };
        if now < next_look {
            continue;
        }

        let is_notified = std::mem::take(&mut is_notified);
        if is_notified {
            pacer.notified();
        }

        let peeks = !is_notified && pacer.may_peek(now);
        let polls = !peeks || drawn > 0;
        let mut seen = Observation { writers_skip: ms < skip_until, ..Observation::default() };
        if polls {
            seen.drawn = std::mem::take(&mut drawn);
            seen.took = Some(Duration::ZERO);
            for committed_at in unread.extract_if(.., |at| *at <= ms) {
                seen.events += 1;
                outcome.total_delay += ms - committed_at;
                outcome.longest_delay = outcome.longest_delay.max(ms - committed_at);
            }
        }

        let action = pacer.observe(now, seen);
        skip_until = match action {
            WakeAction::None => skip_until,
            WakeAction::Hold => ms + WAKE_LEASE.as_secs() * 1_000,
            WakeAction::Release => 0,
        };
        outcome.statements += u64::from(peeks) + u64::from(polls) + u64::from(action != WakeAction::None);
        due = now + pacer.pause(now, 1, wake != Wake::Off);
    }

    assert!(unread.is_empty() && skip_until <= (SECONDS + 1) * 1_000, "an event or the wake lease is left");
    outcome
}

#[test]
fn statements_are_in_proportion_to_the_events_up_to_a_fixed_rate() {
    for (rate, statements_max) in [(0, 1), (2, 6), (20, 36), (200, 205), (1_000, 205)] {
        let outcome = run(random(rate, 2), Wake::On);
        assert!(outcome.statements / SECONDS <= statements_max && outcome.longest_delay <= 10, "{rate}: {outcome:?}");
    }
}

#[test]
fn a_busy_outbox_is_polled_at_the_configured_interval() {
    for wake in [Wake::On, Wake::Off] {
        for interval_ms in [1, 20, 100, 500] {
            let outcome = run_at(Duration::from_millis(interval_ms), random(1_000, 2), wake);

            let polls = SECONDS * 1_000 / interval_ms;
            let renewals = SECONDS;
            let expected = polls * 8 / 10..polls * 11 / 10 + renewals + 20;
            assert!(expected.contains(&outcome.statements), "{interval_ms} ms: {outcome:?}");
        }
    }
}

#[test]
fn a_lone_event_needs_one_poll_and_goes_at_once() {
    for interval_ms in [5, 20] {
        let writes = (1..=SECONDS * 20).map(|n| Write { inserts_at: n * 50, ends_at: n * 50 + 2, commits: true });
        let outcome = run_at(Duration::from_millis(interval_ms), writes.collect(), Wake::On);

        // The further statements are those of the start, and of the quiet seconds at the end.
        assert!(outcome.statements <= SECONDS * 20 + 20 && outcome.longest_delay == 0, "{interval_ms} ms: {outcome:?}");
    }
}

#[test]
fn a_long_interval_limits_the_statements_at_any_rate() {
    for rate in [2, 20, 200] {
        let outcome = run_at(Duration::from_millis(500), random(rate, 2), Wake::On);
        assert!(outcome.statements / SECONDS <= 3 && outcome.longest_delay <= 1_000, "{rate}: {outcome:?}");
    }
}

#[test]
fn busy_writers_do_not_notify() {
    assert!(run(random(1_000, 2), Wake::On).notifications < 20);
}

#[test]
fn without_notifications_the_pause_grows() {
    for (rate, statements_max) in [(0, 4), (20, 85), (1_000, 205)] {
        let outcome = run(random(rate, 2), Wake::Off);
        assert!(outcome.statements / SECONDS <= statements_max && outcome.longest_delay <= 260, "{rate}: {outcome:?}");
    }
}

#[test]
fn writers_that_never_notify_are_noticed() {
    for rate in [20, 200] {
        let outcome = run(random(rate, 0), Wake::OffForWriters);
        assert!(outcome.total_delay / (rate * SECONDS) <= 20, "{rate}: {outcome:?}");
    }
}

#[test]
fn a_writer_that_has_skipped_its_notification_is_found() {
    for (first_commits, length, delay_max) in
        [(true, 50, 50), (true, 2_000, 260), (true, 9_000, 1_000), (false, 1, 1_000)]
    {
        let [first, second] =
            [9_995, 10_000].map(|at| Write { inserts_at: at, ends_at: at + 2, commits: first_commits });
        let silent = Write { inserts_at: 10_019, ends_at: 10_019 + length, commits: true };

        let outcome = run(vec![first, second, silent], Wake::On);
        assert!(outcome.longest_delay <= delay_max, "{length} ms: {outcome:?}");
    }
}

#[test]
fn a_saturated_server_is_polled_less_often_but_not_a_distant_one() {
    let mut now = Instant::now();
    let mut pacer = PollPacer::new(now, INTERVAL);
    let mut pause_after = |took_ms: u64| {
        pacer.observe(
            now,
            Observation { drawn: 1, events: 1, writers_skip: true, took: Some(Duration::from_millis(took_ms)) },
        );
        let pause = pacer.pause(now, 1, true);
        now += pause;
        pause.as_millis()
    };

    assert_eq!([3; 40].map(&mut pause_after)[39], 5);
    assert_eq!([50, 3, 5, 5, 50, 50, 3].map(pause_after), [5, 5, 5, 32, 32, 64, 5]);
}
