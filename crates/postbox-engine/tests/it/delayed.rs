//! Delayed events that become due before the cursor passes their page.
//!
//! Tickets count from 0. A page's `delays` are (index in the page, due time in microseconds).
//!
//! The *cursor* is the saved position in the outbox, and `mark` is the position after a page. An unpublished event that it
//! passes gets a *held row*. Claims return event ids, but `publish` and `release` take tickets, which number the events as
//! they were pushed. A limit of 9 is more than any test needs.

use postbox_engine::{
    Backlog, ClaimLimit, DeadPolicy, Event, EventParts, HeldEvent, HeldPage, HeldState, Loaded, LogPage, Settlement,
    Verdict,
};
use std::time::Duration;
use tokio::time::Instant;

fn event(id: i64, key: u8) -> Event {
    Event::new(&EventParts { id, aggregate_type: "k", aggregate_id: &key.to_string(), ..Default::default() })
}

fn limit(events_max: usize) -> ClaimLimit {
    ClaimLimit { events_max, bytes_max: usize::MAX }
}

fn held_row(id: i64, key: u8, state: HeldState) -> HeldEvent {
    HeldEvent { event: event(id, key), attempts: 0, failing: Duration::ZERO, letter: None, state, act: 0 }
}

#[test]
fn a_due_event_does_not_overtake_its_key() {
    let mut backlog = Backlog::new(DeadPolicy::Skip);
    let events = vec![event(1, 1), event(2, 2), event(3, 2), event(4, 3)];
    backlog.push(LogPage { events, delays: vec![(2, 16), (3, 160)], mark: 4 });

    assert_eq!(claim(&mut backlog, 1), [1]);
    // Event 3 has been due since 16, but must follow event 2 of the same key. `Some(0)` asks for another query at once.
    assert_eq!(claim_due(&mut backlog, 18), (vec![], Some(0)), "event 2 is not claimed yet");

    assert_eq!(claim(&mut backlog, 9), [2]);
    release(&mut backlog, 1);
    assert_eq!(claim_due(&mut backlog, 18), (vec![], Some(0)), "event 2 was released");

    assert_eq!(claim(&mut backlog, 9), [2]);
    // Event 4 is due at 160, which is 142 after 18.
    assert_eq!(claim_due(&mut backlog, 18), (vec![3], Some(142)), "event 4 is due next");

    // The page now waits only for a delayed event. Its other delayed events are then no longer claimed, but become held
    // rows.
    publish(&mut backlog, &[0, 1]);
    assert_eq!(claim_due(&mut backlog, 999), (vec![], None), "event 4 must not keep the cursor from passing the page");

    publish(&mut backlog, &[2]);
    let changes = backlog.changes().unwrap();
    assert_eq!((changes.mark, changes.held.len(), changes.held[0].state), (Some(4), 1, HeldState::Delayed));
}

#[test]
fn events_that_are_due_together_keep_their_order() {
    let mut backlog = Backlog::new(DeadPolicy::Skip);
    let page = |events, delays, mark| LogPage { events, delays, mark };
    backlog.push(page(vec![event(1, 1), event(2, 2), event(3, 3)], vec![(1, 10), (2, 20)], 3));
    backlog.push(page(vec![event(4, 4), event(5, 3), event(6, 5)], vec![(1, 20), (2, 20)], 6));

    assert_eq!(claim(&mut backlog, 9), [1, 4]);
    assert_eq!(claim_due(&mut backlog, 10), (vec![2], Some(10)));

    publish(&mut backlog, &[0]);
    // This query has returned the held rows only up to the time 19, and says that more are due.
    let more = HeldPage { next_due: Some(Duration::ZERO), due_until: 19, ..HeldPage::default() };
    assert!(backlog.claim_held(more, limit(9)).0.is_empty(), "a held row that is due at 20 goes first");
    assert_eq!(claim_due(&mut backlog, 20), (vec![6], None), "event 5 waits for event 3, whose page is about to pass");

    publish(&mut backlog, &[1]);
    let changes = backlog.changes().unwrap();
    assert_eq!((changes.held.len(), changes.held[0].event.id()), (1, 3));
    assert_eq!(claim_due(&mut backlog, 20), (vec![5], None));

    release(&mut backlog, 4);
    assert_eq!(claim(&mut backlog, 9), [0; 0], "a released delayed event waits for the next held query");
    assert_eq!(claim_due(&mut backlog, 20), (vec![5], None));
}

#[test]
fn due_rows_do_not_starve_delayed_events_in_memory() {
    let row = |id| held_row(id, 9, HeldState::Delayed);
    let mut backlog = Backlog::new(DeadPolicy::Skip);
    backlog.push(LogPage { events: vec![event(11, 1), event(12, 2)], delays: vec![(1, 10)], mark: 2 });
    assert_eq!(claim(&mut backlog, 9), [11]);

    assert_eq!(backlog.held_query(limit(2)).limit.events_max, 2);
    let page = |events| HeldPage { events, next_due: Some(Duration::ZERO), due_until: 15 };
    assert_eq!(backlog.claim_held(page(vec![row(1), row(2)]), limit(2)).0.len(), 2, "the claim is full");

    // Event 12 is due, but has found no room, so the next query leaves half of the claim to it.
    assert_eq!(backlog.held_query(limit(2)).limit.events_max, 1);
    let claimed = backlog.claim_held(page(vec![row(3)]), limit(2)).0;
    assert_eq!(claimed.iter().map(|claimed| claimed.event.id()).collect::<Vec<_>>(), [3, 12]);
}

#[test]
fn no_row_overtakes_a_delayed_row_that_becomes_waiting() {
    use HeldState::{Delayed, Waiting};

    let mut backlog = Backlog::<usize>::new(DeadPolicy::Skip);
    // Key 0 has one waiting row, and no failed event blocks it.
    backlog.load(&Loaded { keys: vec![(event(1, 0).key(), 1, false)], ..Loaded::default() });

    backlog.held_query(limit(9));
    let events = vec![held_row(2, 0, Delayed), held_row(3, 1, Delayed), held_row(4, 0, Waiting)];
    let page = HeldPage { events, ..HeldPage::default() };
    let (claimed, next) = backlog.claim_held(page, limit(9));
    // Event 2 joins the queue of key 0, so event 4 must wait for it. Only event 3, of another key, is claimed.
    assert_eq!((claimed.len(), claimed[0].event.id(), next), (1, 3, Some(Duration::ZERO)));

    let changes = backlog.changes().unwrap().held;
    assert_eq!((changes.len(), changes[0].event.id(), changes[0].state), (1, 2, Waiting));

    backlog.held_query(limit(9));
    let both = vec![held_row(2, 0, Waiting), held_row(4, 0, Waiting)];
    assert_eq!(backlog.claim_held(HeldPage { events: both, ..HeldPage::default() }, limit(9)).0.len(), 2);
}

/// Applies an empty page of held rows at the database time `now`. Returns the claimed ids, and the microseconds until
/// the next held query.
fn claim_due(backlog: &mut Backlog<usize>, now: i64) -> (Vec<i64>, Option<u128>) {
    let (claimed, next) = backlog.claim_held(HeldPage { due_until: now, ..HeldPage::default() }, limit(9));
    let ids = claimed.iter().map(|claimed| claimed.event.id()).collect();
    (ids, next.map(|next| next.as_micros()))
}

/// Returns the claimed ids.
fn claim(backlog: &mut Backlog<usize>, events_max: usize) -> Vec<i64> {
    backlog.claim(limit(events_max)).iter().map(|claimed| claimed.event.id()).collect()
}

fn release(backlog: &mut Backlog<usize>, ticket: u64) {
    backlog.settle(&[Settlement { ticket, verdict: Verdict::Release }], Instant::now());
    backlog.held_query(limit(9));
}

fn publish(backlog: &mut Backlog<usize>, tickets: &[u64]) {
    let settlement = |&ticket: &u64| Settlement { ticket, verdict: Verdict::Published };
    backlog.settle(&tickets.iter().map(settlement).collect::<Vec<_>>(), Instant::now());
}
