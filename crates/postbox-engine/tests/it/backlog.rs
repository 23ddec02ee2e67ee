//! Compares the backlog with a naive model: a list of all events with their outcomes, and a table of held rows.

use postbox_engine::{
    Backlog, Changes, ClaimLimit, Claimed, DeadPolicy, Event, EventParts, HeldEvent, HeldPage, HeldState, Loaded,
    LogPage, Settlement, SourceErrorKind, Verdict, key_of,
};
use proptest::prelude::*;
use proptest_state_machine::{ReferenceStateMachine, StateMachineTest, prop_state_machine};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Clone, Debug)]
enum Step {
    /// Reads a page: keys, and whether each event is delayed.
    Read(Vec<(u8, bool)>),
    Claim(usize),
    /// Verdicts on a key come between question and answer.
    ClaimHeld {
        events_max: usize,
        meanwhile: (u8, usize, u8),
    },
    /// Decides what is in hand of one key: so many published, then perhaps a failure, the rest released.
    Settle {
        key: u8,
        published: usize,
        failure: u8,
    },
    Record,
    /// Time passes: everything that waits for its time is due.
    Due,
    /// An operator has the dead and the failed events of a key sent again, or gives up the first that is held.
    Operate {
        key: u8,
        discard: bool,
    },
    /// The relay learns that an operator did something, if so.
    Renew,
    /// The held rows are read anew, with or without a reason; verdicts on a key come before the question, unwritten, and
    /// between question and answer.
    Load([(u8, usize, u8); 2]),
    /// A new tenure, from what is recorded.
    Restart,
}

/// Few, so that each gets into trouble.
const KEYS: u8 = 2;

struct Steps;

impl ReferenceStateMachine for Steps {
    type State = bool;
    type Transition = Step;

    fn init_state() -> BoxedStrategy<bool> {
        any::<bool>().boxed()
    }

    fn transitions(_: &bool) -> BoxedStrategy<Step> {
        let event = (0..KEYS, prop::bool::weighted(0.15));
        prop_oneof![
            4 => prop::collection::vec(event, 0..6).prop_map(Step::Read),
            6 => (1..9usize).prop_map(Step::Claim),
            4 => (1..6usize, (0..KEYS, 0..4usize, 0..6u8))
                .prop_map(|(events_max, meanwhile)| Step::ClaimHeld { events_max, meanwhile }),
            9 => (0..KEYS, 0..4usize, 0..6u8)
                .prop_map(|(key, published, failure)| Step::Settle { key, published, failure }),
            5 => Just(Step::Record),
            2 => Just(Step::Due),
            2 => (0..KEYS, prop::bool::weighted(0.3)).prop_map(|(key, discard)| Step::Operate { key, discard }),
            2 => Just(Step::Renew),
            3 => prop::array::uniform2((0..KEYS, 0..4usize, 0..6u8)).prop_map(Step::Load),
            1 => Just(Step::Restart),
        ]
        .boxed()
    }

    fn apply(block: bool, _: &Step) -> bool {
        block
    }
}

/// The fate of one event, as whoever holds the lease knows it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Open,
    InHand(u64),
    Retry,
    Dead,
    Discarded,
    Published,
}

impl Fate {
    /// What a held row says of an event that is in nobody's hand.
    fn of(row: Row) -> Fate {
        match row.state {
            HeldState::Done => Fate::Published,
            HeldState::Dead => Fate::Dead,
            HeldState::Discarded => Fate::Discarded,
            HeldState::Retry => Fate::Retry,
            _ => Fate::Open,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Row {
    state: HeldState,
    attempts: u32,
    due: bool,
    act: i64,
}

struct Info {
    key: u8,
    delayed: bool,
    fate: Fate,
    attempts: u32,
    row: Option<Row>,
    /// An operator has changed the row, and the relay has not read it since.
    unseen: bool,
}

struct Test {
    policy: DeadPolicy,
    backlog: Backlog<usize>,
    events: Vec<Info>,
    /// How many the backlog has read, and how many the recorded cursor has passed.
    read: usize,
    passed: usize,
    /// Where pages end.
    pages: Vec<usize>,
    acts: i64,
}

fn key(n: u8) -> u64 {
    key_of("k", &n.to_string())
}

fn event(i: usize, n: u8) -> Event {
    let id = i64::try_from(i).unwrap() + 1;
    Event::new(&EventParts { id, aggregate_type: "k", aggregate_id: &n.to_string(), ..Default::default() })
}

fn index(event: &Event) -> usize {
    usize::try_from(event.id() - 1).unwrap()
}

fn limit(events_max: usize) -> ClaimLimit {
    ClaimLimit { events_max, bytes_max: usize::MAX }
}

impl Test {
    fn in_hand(&self, key: u8) -> Vec<(u64, usize)> {
        let mut hand: Vec<_> = (0..self.events.len())
            .filter(|&i| self.events[i].key == key)
            .filter_map(|i| if let Fate::InHand(ticket) = self.events[i].fate { Some((ticket, i)) } else { None })
            .collect();
        // Those without a time of their own in their order; the lanes hold them as they were claimed.
        hand.sort_by_key(|&(_, i)| i);
        hand
    }

    /// An event does not hold up those behind it.
    fn settled(&self, i: usize) -> bool {
        match self.events[i].fate {
            Fate::Published | Fate::Discarded => true,
            _ if self.events[i].row.is_some_and(|row| row.state == HeldState::Discarded) => true,
            Fate::Dead => self.policy == DeadPolicy::Skip,
            _ => false,
        }
    }

    fn claimed(&mut self, claimed: &[Claimed]) {
        for c in claimed {
            let i = index(&c.event);
            assert!(matches!(self.events[i].fate, Fate::Open | Fate::Retry), "event {i} is claimed again");
            assert_eq!(c.attempts, self.events[i].row.map_or(0, |row| row.attempts), "event {i}");
            // One that was tried while an operator asked for a dead one in front of it goes on as it was.
            let tried = self.events[i].fate == Fate::Retry;
            let ahead = |&j: &usize| {
                let e = &self.events[j];
                if tried && e.row.is_some_and(|row| row.act > 0) {
                    return false;
                }
                e.key == self.events[i].key && !e.delayed && !self.settled(j) && !matches!(e.fate, Fate::InHand(_))
            };
            if self.events[i].delayed {
                assert!(self.events[i].row.is_some_and(|row| row.due), "event {i} is claimed before its time");
            } else {
                let left = (0..i).find(ahead);
                assert_eq!(left, None, "left out in front of event {i}");
            }
            self.events[i].fate = Fate::InHand(c.ticket);
        }
    }

    fn read(&mut self, page: &[(u8, bool)]) {
        // What a new tenure must read again comes first, as it was.
        let again = self.events.len() > self.read;
        if !again {
            for &(key, delayed) in page {
                self.events.push(Info { key, delayed, fate: Fate::Open, attempts: 0, row: None, unseen: false });
            }
            self.pages.push(self.events.len());
        }
        let end = *self.pages.iter().find(|&&end| end > self.read).unwrap_or(&self.events.len());
        let events: Vec<_> = (self.read..end).map(|i| event(i, self.events[i].key)).collect();
        let delays = (self.read..end)
            .enumerate()
            .filter(|&(_, i)| self.events[i].delayed)
            .map(|(n, _)| (u32::try_from(n).unwrap(), i64::MAX))
            .collect();
        self.read = end;
        self.backlog.push(LogPage { events, delays, mark: end });
    }

    fn settle(&mut self, key: u8, published: usize, failure: u8) {
        let hand = self.in_hand(key);
        let mut settlements = Vec::new();
        for (n, &(ticket, i)) in hand.iter().enumerate() {
            let info = &mut self.events[i];
            let verdict = if n < published {
                info.fate = Fate::Published;
                Verdict::Published
            } else if n == published && failure < 4 {
                info.attempts = info.row.map_or(0, |row| row.attempts) + 1;
                let (attempts, error) = (info.attempts, "failed".into());
                if failure < 2 {
                    info.fate = Fate::Dead;
                    Verdict::Dead { attempts, error }
                } else {
                    info.fate = Fate::Retry;
                    Verdict::Retry { after: Duration::from_secs(1), attempts, error }
                }
            } else {
                info.fate =
                    if info.row.is_some_and(|row| row.state == HeldState::Retry) { Fate::Retry } else { Fate::Open };
                Verdict::Release
            };
            settlements.push(Settlement { ticket, verdict });
        }
        self.backlog.settle(&settlements, Instant::now());
        // A repetition changes nothing.
        self.backlog.settle(
            &settlements.iter().filter(|s| s.verdict != Verdict::Release).cloned().collect::<Vec<_>>(),
            Instant::now(),
        );
    }

    fn record(&mut self) {
        let Some(changes) = self.backlog.changes() else { return };
        let unrecorded = self.backlog.unrecorded();
        assert_eq!(unrecorded.0, self.read - self.passed, "what is being written is not recorded yet");
        self.write(&changes);
        assert_eq!(self.backlog.events(), self.read - self.passed);
        assert!(self.backlog.unrecorded() <= unrecorded);
    }

    fn write(&mut self, changes: &Changes<usize>) {
        for change in &changes.held {
            let i = index(&change.event);
            let timed = matches!(change.state, HeldState::Retry | HeldState::Delayed);
            // What an operator has done since the event was taken stands, unless it was published.
            if self.events[i].row.is_some_and(|row| row.act != change.act) && change.state != HeldState::Done {
                continue;
            }
            let (state, attempts, act) = (change.state, change.attempts, change.act);
            self.events[i].row = Some(Row { state, attempts, due: !timed, act });
        }
        let Some(mark) = changes.mark else {
            assert_eq!((changes.events, changes.max_id), (0, 0));
            return;
        };
        assert!(mark >= self.passed);
        assert_eq!(changes.events as usize, mark - self.passed);
        if mark > self.passed {
            assert_eq!(changes.max_id, i64::try_from(mark).unwrap());
        }
        for i in self.passed..mark {
            let info = &self.events[i];
            let state = info.row.map(|row| row.state);
            let right = match info.fate {
                Fate::Published => state.is_none() || state == Some(HeldState::Done),
                Fate::Dead => state == Some(HeldState::Dead),
                Fate::Retry => state == Some(HeldState::Retry),
                Fate::Open => matches!(state, Some(HeldState::Waiting | HeldState::Delayed)),
                Fate::InHand(_) | Fate::Discarded => false,
            };
            assert!(right, "the cursor passes event {i}: {:?}, held as {state:?}", info.fate);
        }
        self.passed = mark;
    }

    fn operate(&mut self, key: u8, discard: bool) {
        self.acts += 1;
        let failed = |state| matches!(state, HeldState::Dead | HeldState::Retry);
        for info in self.events.iter_mut().filter(|info| info.key == key) {
            let Some(row) = info.row.as_mut().filter(|row| failed(row.state) || discard) else { continue };
            if matches!(row.state, HeldState::Done | HeldState::Discarded) {
                continue;
            }
            let state = if discard { HeldState::Discarded } else { HeldState::Waiting };
            *row = Row { state, attempts: 0, due: true, act: self.acts };
            info.unseen = true;
            if discard {
                return;
            }
        }
    }

    fn renew(&mut self) {
        self.backlog.acted(self.acts);
    }

    /// As the log source does it. Without an operator's act nothing may change.
    fn load(&mut self, meanwhile: (u8, usize, u8)) {
        let Some(known) = self.backlog.load_query() else { return };
        let loaded = self.loaded(&known);
        self.settle(meanwhile.0, meanwhile.1, meanwhile.2);
        let (before, unseen) = (self.backlog.trouble(), self.events.iter().any(|info| info.unseen));
        self.backlog.load(&loaded);
        assert!(unseen || before == self.backlog.trouble(), "{before:?} became {:?}", self.backlog.trouble());
        for (i, info) in self.events.iter_mut().enumerate().filter(|(_, info)| info.unseen) {
            if !known.contains(&(i64::try_from(i).unwrap() + 1, 0)) {
                info.unseen = false;
                info.fate = info.row.map_or(info.fate, Fate::of);
            }
        }
    }

    /// What the held rows say, those of `known` left out.
    fn loaded(&self, known: &[(i64, i64)]) -> Loaded {
        let mut keys: BTreeMap<u8, (u32, bool)> = BTreeMap::new();
        for (i, info) in self.events.iter().enumerate() {
            let Some(state) = info.row.map(|row| row.state) else { continue };
            let blocks = state == HeldState::Retry || (state == HeldState::Dead && self.policy == DeadPolicy::Block);
            let known = known.contains(&(i64::try_from(i).unwrap() + 1, 0));
            if !known && (blocks || state == HeldState::Waiting) {
                let entry = keys.entry(info.key).or_default();
                (entry.0, entry.1) = (entry.0 + 1, entry.1 | blocks);
            }
        }
        let keys = keys.into_iter().map(|(n, (rows, blocked))| (key(n), rows, blocked)).collect();
        Loaded { keys, next_due: None, acts: self.acts }
    }

    fn claim_held(&mut self, events_max: usize, meanwhile: (u8, usize, u8)) {
        self.record();
        self.load((KEYS, 0, 0));
        let query = self.backlog.held_query(limit(events_max));
        let mut rows = Vec::new();
        for (i, info) in self.events.iter().enumerate() {
            let Some(row) = info.row else { continue };
            let id = (i64::try_from(i).unwrap() + 1, 0);
            let timed = matches!(row.state, HeldState::Retry | HeldState::Delayed) && row.due;
            let open = row.state == HeldState::Waiting && query.open.contains(&key(info.key));
            if (timed || open) && !query.skip.contains(&id) && rows.len() < events_max {
                let Row { state, attempts, act, .. } = row;
                rows.push(HeldEvent {
                    event: event(i, info.key),
                    attempts,
                    failing: Duration::ZERO,
                    letter: None,
                    state,
                    act,
                });
            }
        }
        let (key, published, failure) = meanwhile;
        self.settle(key, published, failure);
        let claimed = claim_held(&mut self.backlog, rows);
        self.claimed(&claimed);
    }

    fn restart(&mut self) {
        for info in &mut self.events {
            // What is not recorded is forgotten.
            info.fate = info.row.map_or(Fate::Open, Fate::of);
            info.unseen = false;
        }
        for i in 0..self.passed {
            if self.events[i].row.is_none() {
                self.events[i].fate = Fate::Published;
            }
        }
        self.backlog = Backlog::new(self.policy);
        self.backlog.load(&self.loaded(&[]));
        self.read = self.passed;
    }

    fn due(&mut self) {
        self.events.iter_mut().filter_map(|info| info.row.as_mut()).for_each(|row| row.due = true);
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Read(page) => self.read(page),
            Step::Claim(events_max) => {
                let claimed = self.backlog.claim(limit(*events_max));
                assert!(claimed.len() <= *events_max);
                self.claimed(&claimed);
            }
            Step::ClaimHeld { events_max, meanwhile } => self.claim_held(*events_max, *meanwhile),
            Step::Settle { key, published, failure } => self.settle(*key, *published, *failure),
            Step::Record => self.record(),
            Step::Due => self.due(),
            Step::Operate { key, discard } => self.operate(*key, *discard),
            Step::Renew => self.renew(),
            Step::Load([before, meanwhile]) => {
                self.record();
                self.settle(before.0, before.1, before.2);
                self.backlog.load_again();
                self.load(*meanwhile);
            }
            Step::Restart => self.restart(),
        }
    }
}

const CLAIM_HELD: Step = Step::ClaimHeld { events_max: 100, meanwhile: (9, 0, 9) };

impl StateMachineTest for Test {
    type SystemUnderTest = Test;
    type Reference = Steps;

    fn init_test(&block: &bool) -> Test {
        let policy = if block { DeadPolicy::Block } else { DeadPolicy::Skip };
        let (backlog, events, pages) = (Backlog::new(policy), Vec::new(), Vec::new());
        Test { policy, backlog, events, read: 0, passed: 0, pages, acts: 0 }
    }

    fn apply(mut test: Test, _: &bool, step: Step) -> Test {
        test.step(&step);
        test
    }

    /// Whatever happened: when nothing fails any more, everything is published, dead, or blocked by a dead event.
    fn teardown(mut test: Test, _: bool) {
        for _ in 0..200 {
            let mut steps = vec![Step::Renew, Step::Due, CLAIM_HELD, Step::Claim(100), Step::Record];
            if test.read < test.events.len() {
                steps.push(Step::Read(Vec::new()));
            }
            steps.extend((0..KEYS).map(|key| Step::Settle { key, published: 100, failure: 9 }));
            steps.iter().for_each(|step| test.step(step));
        }
        assert_eq!(test.passed, test.events.len(), "the cursor stands still");
        for (i, info) in test.events.iter().enumerate() {
            let blocked = test.policy == DeadPolicy::Block
                && test.events.iter().any(|other| other.key == info.key && other.fate == Fate::Dead);
            let fine = matches!(info.fate, Fate::Published | Fate::Dead | Fate::Discarded) || blocked;
            assert!(fine, "event {i} is forgotten: {:?}, held as {:?}", info.fate, info.row);
        }
    }
}

prop_state_machine! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]
    #[test]
    fn the_backlog_does_what_the_model_does(sequential 1..120 => Test);
}

#[test]
fn a_held_state_is_read_as_it_was_written_and_no_other_word_is_one() {
    use HeldState::{Dead, Delayed, Discarded, Done, Replay, Retry, Waiting};
    for state in [Retry, Waiting, Delayed, Dead, Replay, Discarded, Done] {
        assert_eq!(state.name().parse::<HeldState>().unwrap(), state);
    }
    let error = "parked".parse::<HeldState>().unwrap_err();
    assert!(error.kind == SourceErrorKind::Refused && error.message.contains("\"parked\""), "{error}");
}

#[test]
fn a_move_says_by_when_all_it_passes_had_been_sent() {
    let mut backlog = Backlog::new(DeadPolicy::Skip);
    let page = |ids: std::ops::Range<usize>, mark, delayed: bool| LogPage {
        delays: if delayed { vec![(0, i64::MAX)] } else { Vec::new() },
        events: ids.map(|id| event(id, id as u8)).collect(),
        mark,
    };
    let (began, all) = (Instant::now(), ClaimLimit { events_max: 100, bytes_max: usize::MAX });
    let at = |seconds| began + Duration::from_secs(seconds);
    let published = |ticket| [Settlement { ticket, verdict: Verdict::Published }];
    backlog.push(page(0..1, 1, true));
    assert_eq!(backlog.changes().unwrap().sent, None, "nothing was sent");
    backlog.push(page(1..3, 2, false));
    backlog.push(page(3..4, 3, false));
    let tickets: Vec<u64> = backlog.claim(all).iter().map(|claimed| claimed.ticket).collect();
    backlog.settle(&published(tickets[2]), at(30));
    backlog.settle(&published(tickets[0]), at(10));
    assert!(backlog.changes().is_none());
    let failed = Verdict::Retry { after: Duration::ZERO, attempts: 1, error: "no".into() };
    backlog.settle(&[Settlement { ticket: tickets[1], verdict: failed }], at(20));
    let changes = backlog.changes().unwrap();
    assert_eq!((changes.mark, changes.sent, changes.held[0].sent), (Some(3), Some(at(30)), Some(at(20))));
    backlog.push(page(4..5, 4, false));
    let ticket = backlog.claim(all)[0].ticket;
    let unroutable = Verdict::Dead { attempts: 0, error: "no route".into() };
    backlog.settle(&[Settlement { ticket, verdict: unroutable }], at(15));
    let changes = backlog.changes().unwrap();
    assert_eq!(
        (changes.sent, changes.held[0].sent),
        (Some(at(30)), None),
        "it never falls; what has no route never went"
    );
}

/// What the log's held rows say at a time that is as good as any.
fn claim_held<M: Clone>(backlog: &mut Backlog<M>, events: Vec<HeldEvent>) -> Vec<Claimed> {
    backlog.claim_held(HeldPage { events, ..HeldPage::default() }, limit(9)).0
}

/// What an operator does with an event that a relay has in hand is learnt when it comes back, unless it was published.
#[test]
fn an_act_on_what_is_in_hand_is_learnt_of_again_when_it_comes_back() {
    for verdict in [Verdict::Published, Verdict::Release] {
        let mut backlog = Backlog::<usize>::new(DeadPolicy::Skip);
        let one = |state, act| HeldEvent {
            event: event(0, 0),
            attempts: 1,
            failing: Duration::ZERO,
            letter: None,
            state,
            act,
        };
        backlog.load(&Loaded { keys: vec![(key(0), 1, true)], ..Loaded::default() });
        backlog.held_query(limit(1));
        let ticket = claim_held(&mut backlog, vec![one(HeldState::Retry, 0)])[0].ticket;
        backlog.acted(1);
        assert_eq!(backlog.load_query(), Some(vec![(1, 0)]));
        backlog.load(&Loaded { acts: 1, ..Loaded::default() });
        backlog.acted(1);
        assert!(!backlog.must_load(), "it is no news");
        backlog.settle(&[Settlement { ticket, verdict: verdict.clone() }], Instant::now());
        assert_eq!(backlog.must_load(), verdict == Verdict::Release);
    }
    // It came back just before, and that is not written yet: the row will not take it.
    let mut backlog = Backlog::<usize>::new(DeadPolicy::Skip);
    backlog.load(&Loaded { keys: vec![(key(0), 1, true)], ..Loaded::default() });
    backlog.held_query(limit(1));
    let held = HeldEvent {
        event: event(0, 0),
        attempts: 1,
        failing: Duration::ZERO,
        letter: None,
        state: HeldState::Retry,
        act: 0,
    };
    let ticket = claim_held(&mut backlog, vec![held])[0].ticket;
    backlog.acted(1);
    let verdict = Verdict::Retry { after: Duration::ZERO, attempts: 2, error: "no".into() };
    backlog.settle(&[Settlement { ticket, verdict }], Instant::now());
    assert_eq!(backlog.load_query(), Some(vec![(1, 0)]));
    backlog.load(&Loaded { acts: 1, ..Loaded::default() });
    assert!(backlog.must_load());
}

/// Rows that an operator has put among those of an open key are counted before any of them goes.
#[test]
fn rows_that_no_key_counts_yet_are_learnt_of_before_they_go() {
    let mut backlog = Backlog::<usize>::new(DeadPolicy::Skip);
    let row = |i, act| HeldEvent {
        event: event(i, 0),
        attempts: 0,
        failing: Duration::ZERO,
        letter: None,
        state: HeldState::Waiting,
        act,
    };
    backlog.load(&Loaded { keys: vec![(key(0), 1, false)], ..Loaded::default() });
    backlog.held_query(limit(1));
    assert!(claim_held(&mut backlog, vec![row(0, 1)]).is_empty() && backlog.must_load());
    backlog.load_query();
    backlog.load(&Loaded { keys: vec![(key(0), 2, false)], ..Loaded::default() });
    backlog.held_query(limit(1));
    assert_eq!(claim_held(&mut backlog, vec![row(0, 1)]).len(), 1);
    assert_eq!(backlog.trouble(), [(key(0), 1, false)], "the other one still waits");
}

/// An event and its dead letter, both sent again by an operator, come back together: one row for each, and the letter of the new death
/// is told whatever became of the old one.
#[test]
fn an_event_that_dies_again_while_its_letter_is_in_hand_is_told_of_again() {
    let dead = Verdict::Dead { attempts: 1, error: "no".into() };
    let retry = Verdict::Retry { after: Duration::ZERO, attempts: 1, error: "no".into() };
    for policy in [DeadPolicy::Skip, DeadPolicy::Block] {
        for (told, event_first) in
            [&Verdict::Published, &dead, &retry].into_iter().flat_map(|told| [(told, true), (told, false)])
        {
            let mut backlog = Backlog::<usize>::new(policy).with_letters(true);
            let letter = event(0, 0).letter();
            let trouble = [key(0), letter.key()].map(|key| (key, 1, false)).to_vec();
            backlog.load(&Loaded { keys: trouble, ..Loaded::default() });
            backlog.held_query(limit(2));
            let row = |event| HeldEvent {
                event,
                attempts: 0,
                failing: Duration::ZERO,
                letter: None,
                state: HeldState::Waiting,
                act: 0,
            };
            let claimed = claim_held(&mut backlog, vec![row(event(0, 0)), row(letter.clone())]);
            let mut verdicts = vec![
                Settlement { ticket: claimed[0].ticket, verdict: dead.clone() },
                Settlement { ticket: claimed[1].ticket, verdict: told.clone() },
            ];
            if !event_first {
                verdicts.reverse();
            }
            backlog.settle(&verdicts, Instant::now());
            let rows: BTreeMap<_, _> =
                backlog.changes().unwrap().held.iter().map(|change| (change.event.held_id(), change.state)).collect();
            let again = if event_first && *told == retry { HeldState::Retry } else { HeldState::Replay };
            let expected = BTreeMap::from([((1, 0), HeldState::Dead), (letter.held_id(), again)]);
            assert_eq!(rows, expected, "{policy:?} {told:?} {event_first}");
        }
    }
}
