//! Each trouble is seen within a minute, and not before it has lasted; what is no trouble never is one.

use super::*;

/// A relay's life, second by second.
#[derive(Clone)]
struct Life {
    history: History,
    now: Instant,
    counters: Snapshot,
    status: StreamStatus,
    answer: u64,
    unanswered: bool,
    barred: bool,
    arrived: u64,
}

impl Life {
    /// One that leads, with nothing to do.
    fn leading() -> Life {
        let counters = Snapshot { leading: true, ..Snapshot::default() };
        let status = StreamStatus { owner: Some("we".into()), ..StreamStatus::default() };
        let (history, now) = (History::default(), Instant::now());
        let mut life = Life { history, now, counters, status, answer: 0, unanswered: false, barred: false, arrived: 0 };
        assert_eq!(life.seconds(60, |_, _| {}), None);
        life
    }

    /// Lives on for so long; the first trouble, and after how many seconds it was seen. The database answers each tenth.
    fn seconds(&mut self, n: u64, mut each: impl FnMut(&mut Life, u64)) -> Option<(Trouble, u64)> {
        let mut seen = None;
        for second in 0..n {
            self.now += Duration::from_secs(1);
            self.answer += u64::from(second.is_multiple_of(10));
            each(self, second);
            let (counters, status) = (Some(&self.counters), (!self.unanswered).then_some(&self.status));
            let Life { answer, unanswered, barred, arrived, .. } = *self;
            let facts = Facts { counters, status, answer, unanswered, barred, arrived };
            let trouble = self.history.judge(self.now, facts);
            seen = seen.or(trouble.map(|trouble| (trouble, second)));
        }
        seen
    }

    fn comes_within_a_minute(&mut self, trouble: Trouble, each: impl FnMut(&mut Life, u64)) {
        let seen = self.seconds(60, each);
        assert!(seen.is_some_and(|(seen, after)| seen == trouble && after >= 14), "{seen:?}");
    }
}

/// What a relay does that cannot work with its database: the lease had and lost, or not had at all.
fn failing(life: &mut Life, second: u64) {
    life.counters.failures += u64::from(second.is_multiple_of(5));
    life.counters.leading = second % 5 == 3;
}

#[test]
fn an_idle_stream_is_well() {
    assert_eq!(Life::leading().seconds(3_600, |_, _| {}), None);
}

#[test]
fn a_stream_at_work_is_well_however_much_waits() {
    let work = |life: &mut Life, _| {
        life.counters.claimed += 1_000;
        life.counters.accepted += 1_000;
        (life.counters.in_hand, life.status.pending) = (1_000, 1_000_000);
    };
    assert_eq!(Life::leading().seconds(3_600, work), None);
}

#[test]
fn events_that_come_now_and_then_are_seen_waiting_and_are_no_standstill() {
    let seldom = |life: &mut Life, second: u64| {
        life.status.pending = u64::from(second % 45 < 10); // as the answer had it
        let taken = u64::from(second % 45 == 1);
        (life.counters.claimed, life.counters.accepted) =
            (life.counters.claimed + taken, life.counters.accepted + taken);
    };
    assert_eq!(Life::leading().seconds(3_600, seldom), None);
}

#[test]
fn a_relay_that_begins_is_not_ready_before_it_has_a_lease_or_sees_another_with_it() {
    let mut life = Life::leading();
    (life.history, life.counters.leading, life.status.owner) = (History::default(), false, None);
    assert_eq!(life.seconds(3, |_, _| {}), Some((Trouble::Starting, 0)));
    life.status.owner = Some("another".into());
    assert_eq!(life.seconds(3_600, |_, _| {}), None, "it stands by");
}

#[test]
fn a_stream_that_its_database_refuses_is_told_at_once_and_until_it_works() {
    let mut life = Life::leading();
    (life.history, life.counters.leading, life.status.owner) = (History::default(), false, None);
    assert_eq!(life.seconds(2, |_, _| {}), Some((Trouble::Starting, 0)));
    for second in 2..300 {
        // Each try takes a moment, in which it is not refused.
        let tries = |life: &mut Life, _| life.barred = second % 60 > 1;
        assert_eq!(life.seconds(1, tries), Some((Trouble::Barred, 0)));
    }
    (life.barred, life.counters.leading, life.status.owner) = (false, true, Some("we".into()));
    assert_eq!(life.seconds(60, |_, _| {}), None);
}

#[test]
fn a_relay_that_lost_its_lease_to_another_stands_by() {
    let mut life = Life::leading();
    (life.counters.failures, life.counters.leading) = (1, false);
    assert_eq!(life.seconds(3_600, |_, _| {}), None);
}

#[test]
fn a_database_that_restarts_is_no_trouble_and_one_that_stays_away_is() {
    let mut life = Life::leading();
    let restart = |life: &mut Life, second: u64| {
        (life.unanswered, life.counters.leading) = (second < 8, second >= 8);
        life.counters.failures += u64::from(second < 8);
    };
    assert_eq!(life.seconds(60, restart), None);
    life.unanswered = true;
    life.comes_within_a_minute(Trouble::Source, |life, second| {
        life.counters.leading = false;
        life.counters.failures += u64::from(second.is_multiple_of(15));
    });
    life.unanswered = false;
    life.seconds(30, |life, _| life.counters.leading = true);
    assert_eq!(life.seconds(60, |_, _| {}), None, "it is back");
}

/// The connection is there, and nothing comes: no failure is counted while an answer is waited for.
#[test]
fn a_database_that_is_silent_is_trouble() {
    let mut life = Life::leading();
    (life.unanswered, life.counters.leading) = (true, false);
    life.comes_within_a_minute(Trouble::Source, |_, _| {});
}

/// Missing rights, tables that are gone, a clock that jumps: the lease is had again and again, and kept by nobody.
#[test]
fn a_lease_that_is_had_and_lost_again_and_again_is_trouble() {
    Life::leading().comes_within_a_minute(Trouble::Source, failing);
}

#[test]
fn a_shard_without_owner_is_trouble_also_where_it_is_not_ours() {
    let mut life = Life::leading();
    (life.counters.leading, life.status.owner) = (false, None);
    life.comes_within_a_minute(Trouble::Unowned, |_, _| {});
    let (mut history, now) = (History::default(), Instant::now());
    let mut other = |after, answer, owner: Option<&str>| {
        let status = StreamStatus { owner: owner.map(Into::into), ..StreamStatus::default() };
        history.judge(now + Duration::from_secs(after), Facts { status: Some(&status), answer, ..Facts::default() })
    };
    assert_eq!((other(0, 1, None), other(19, 1, None)), (None, None), "it may have been handed over since");
    assert_eq!(other(20, 2, None), Some(Trouble::Unowned));
    assert_eq!((other(21, 3, Some("another")), other(40, 4, None)), (None, None));
}

#[test]
fn a_destination_that_is_out_or_silent_is_trouble_until_it_answers() {
    let mut life = Life::leading();
    life.counters.outages = 7; // of yesterday
    life.seconds(2, |_, _| {});
    (life.counters.in_hand, life.counters.claimed) = (1, 1);
    life.comes_within_a_minute(Trouble::Silent, |_, _| {});
    life.counters.outages = 8;
    assert_eq!(life.seconds(1, |_, _| {}), Some((Trouble::Out, 0)));
    (life.counters.in_hand, life.counters.accepted) = (0, 1);
    assert_eq!(life.seconds(60, |_, _| {}), None);
}

/// As after a wrong secret, where all events are of one aggregate.
#[test]
fn refusals_that_have_the_stream_pause_are_no_answers() {
    let mut life = Life::leading();
    life.comes_within_a_minute(Trouble::Out, |life, second| {
        if second.is_multiple_of(5) {
            life.counters.retried += 1;
            life.counters.outages += 1;
        }
        (life.counters.paused, life.counters.refused_keys, life.status.retry) = (true, 1, 1);
    });
}

#[test]
fn a_destination_that_refuses_all_is_trouble_and_a_poisoned_key_is_none() {
    let refuse = |keys: usize| {
        move |life: &mut Life, second: u64| {
            life.counters.retried += u64::from(second.is_multiple_of(20));
            (life.counters.refused_keys, life.status.retry) = (keys, keys as u64);
        }
    };
    assert_eq!(Life::leading().seconds(3_600, refuse(1)), None);
    let mut life = Life::leading();
    let mut others = life.clone();
    let accept = |life: &mut Life, second: u64| {
        refuse(2)(life, second);
        life.arrived += u64::from(second.is_multiple_of(20)); // events of other shards
    };
    assert_eq!(others.seconds(3_600, accept), None);
    life.comes_within_a_minute(Trouble::Refusing, refuse(2));
    (life.counters.refused_keys, life.counters.accepted) = (0, 1);
    assert_eq!(life.seconds(60, |_, _| {}), None, "it has accepted one");
    life.comes_within_a_minute(Trouble::Out, |life, second| {
        refuse(2)(life, second);
        life.counters.waiting_keys = 2; // receivers that the events name
    });
}

#[test]
fn events_that_wait_behind_dead_ones_of_all_keys_are_trouble_until_one_is_accepted() {
    let mut life = Life::leading();
    (life.counters.dead, life.counters.refused_keys, life.status.waiting) = (2, 2, 5);
    life.seconds(60, |_, _| {});
    assert!(matches!(life.seconds(3_600, |_, _| {}), Some((Trouble::Refusing, _))));
    (life.counters.refused_keys, life.counters.accepted) = (0, 1);
    assert_eq!(life.seconds(60, |_, _| {}), None);
}

/// Their age has an alarm of its own.
#[test]
fn dead_events_of_long_ago_are_no_trouble_of_an_idle_stream() {
    let mut life = Life::leading();
    (life.counters.dead, life.counters.refused_keys) = (2, 2);
    life.seconds(60, |_, _| {});
    assert_eq!(life.seconds(3_600, |_, _| {}), None);
}

#[test]
fn events_that_wait_and_are_not_taken_are_a_standstill() {
    Life::leading().comes_within_a_minute(Trouble::Standstill, |life, _| life.status.pending = 1);
}

/// Reminders for next month, or all behind a dead one: passed and held, and never taken.
#[test]
fn events_that_are_all_held_are_no_standstill() {
    let held =
        |life: &mut Life, _| (life.status.pending, life.status.last_settled) = (100, Some(Duration::from_secs(1)));
    assert_eq!(Life::leading().seconds(3_600, held), None);
}

#[test]
fn events_that_the_routes_ignore_hide_no_outage() {
    Life::leading().comes_within_a_minute(Trouble::Out, |life, second| {
        life.counters.published += 5;
        life.counters.outages += u64::from(second.is_multiple_of(5));
        life.counters.paused = true;
    });
}
