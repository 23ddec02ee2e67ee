//! A property test for sources: runs random sequences of writes, claims, verdicts and lease changes against a reference
//! model. A failing sequence is shrunk to a minimal one.
//!
//! A rule is a test that every source (the relay's reader of an outbox) must pass. A relay claims (reads) events, and then
//! settles each with a verdict: published, retry, dead (failed permanently) or release (give it back). The event "a2" is
//! the second of the key (aggregate id) `a`. `open` acquires the lease, the right to deliver, as the relay `ONE` or `TWO`.

use super::helpers::*;
use super::{End, Harness, Outbox};
use postbox_engine::{Claimed, Settlement, Source, Verdict};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use proptest_state_machine::ReferenceStateMachine;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::block_in_place;
use tokio::time::timeout;

const KEYS: [&str; 3] = ["a", "b", "c"];
/// Few, because each history needs a fresh outbox in a real database.
const HISTORIES: u32 = 12;

#[derive(Clone, Debug)]
enum Step {
    /// Writes one event per element in a single transaction. Each element is an index into `KEYS`.
    Write(Vec<usize>, End),
    /// Claims once or twice, then settles. For each key, `published` events succeed and the next event gets `then`.
    ClaimAndSettle { twice: bool, published: [usize; 3], then: NextVerdict },
    /// If `clean`, another relay takes over after a clean stop. Otherwise the relay reacquires its lease, as after an
    /// error.
    Acquire { clean: bool },
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum NextVerdict {
    Retry,
    Dead,
    Release,
}

/// Only generates and shrinks the steps. Any step is valid at any time, so it has no state, and `run` keeps the `Model`.
struct Steps;

impl ReferenceStateMachine for Steps {
    type State = ();
    type Transition = Step;

    fn init_state() -> BoxedStrategy<()> {
        Just(()).boxed()
    }

    fn transitions((): &()) -> BoxedStrategy<Step> {
        let keys = prop::collection::vec(0..KEYS.len(), 1..6);
        let next = prop_oneof![Just(NextVerdict::Retry), Just(NextVerdict::Dead), Just(NextVerdict::Release)];
        prop_oneof![
            4 => keys.clone().prop_map(|keys| Step::Write(keys, End::Commit)),
            1 => keys.prop_map(|keys| Step::Write(keys, End::Rollback)),
            6 => (any::<bool>(), prop::array::uniform3(0..4usize), next)
                .prop_map(|(twice, published, then)| Step::ClaimAndSettle { twice, published, then }),
            1 => any::<bool>().prop_map(|clean| Step::Acquire { clean }),
        ]
        .boxed()
    }

    fn apply((): (), _: &Step) {}
}

/// In every generated history, first deliveries are in per-key order and every committed event ends up published or
/// dead.
pub async fn any_history_keeps_the_order_and_loses_nothing<H: Harness>(harness: &H) {
    let config = Config { cases: HISTORIES, max_shrink_iters: 200, failure_persistence: None, ..Config::default() };
    let histories = Steps::sequential_strategy(1..25);

    // proptest's runner is synchronous. It catches a failed assertion in `run`, and then shrinks the history.
    let result = block_in_place(|| {
        TestRunner::new(config).run(&histories, |((), steps, _)| {
            Handle::current().block_on(run(harness, &steps));
            Ok(())
        })
    });
    if let Err(error) = result {
        panic!("{error}");
    }
}

/// For each key, one flag per committed event: true once the event is published or dead. Both relays have the policy
/// `Skip`, so a dead event does not block its key.
#[derive(Default)]
struct Model(BTreeMap<String, Vec<bool>>);

impl Model {
    fn has_pending(&self) -> bool {
        self.0.values().flatten().any(|finished| !finished)
    }

    fn finish(&mut self, claimed: &Claimed) {
        let name = name(claimed);
        let events = self.0.get_mut(&name[..1]).unwrap_or_else(|| panic!("{name} was never committed"));
        let number: usize = name[1..].parse().expect("a number");

        assert!(number <= events.len(), "{name} was never committed");
        assert!(events[..number - 1].iter().all(|finished| *finished), "{name} overtook an earlier event: {events:?}");
        events[number - 1] = true;
    }
}

async fn run<H: Harness>(harness: &H, steps: &[Step]) {
    let outbox = harness.outbox().await;
    let mut source = open(&outbox, ONE).await;
    let mut model = Model::default();

    for step in steps {
        match step {
            Step::Write(keys, end) => write_step(&outbox, keys, *end, &mut model).await,
            // A claim waits until there are events. So this step is skipped, and the second claim below has a timeout.
            Step::ClaimAndSettle { .. } if !model.has_pending() => {}
            Step::ClaimAndSettle { twice, published, then } => {
                let mut in_flight = claim(&source).await;
                if *twice && let Ok(more) = timeout(Duration::from_millis(20), source.claim(LIMIT)).await {
                    in_flight.extend(more.expect("`claim` failed").events);
                }
                settle(&source, &verdicts_for(&in_flight, published, *then, &mut model)).await;
            }
            Step::Acquire { clean: false } => {
                source.acquire().await.expect("the owner cannot reacquire its lease");
            }
            Step::Acquire { clean: true } => {
                source.release().await.expect("`release` failed");
                source = open(&outbox, TWO).await;
            }
        }
    }

    // Publish all that is left. If the source has lost an event, `claim` times out and fails the test.
    while model.has_pending() {
        let in_flight = claim(&source).await;
        settle(&source, &verdicts_for(&in_flight, &[usize::MAX; 3], NextVerdict::Release, &mut model)).await;
    }
}

/// Writes the next event of each key in one transaction. If the transaction commits, the model gets the events too.
async fn write_step(outbox: &impl Outbox, keys: &[usize], end: End, model: &mut Model) {
    let mut after_commit = model.0.clone();
    let mut names: Vec<String> = Vec::new();
    for &index in keys {
        let key = KEYS[index];
        let events = after_commit.entry(key.to_owned()).or_default();
        events.push(false);
        names.push(format!("{key}{}", events.len()));
    }

    outbox.write(&drafts(&names.join(" ")), end).await;
    if end == End::Commit {
        model.0 = after_commit;
    }
}

/// Builds verdicts for the claimed events. For each key, the first `published` events succeed, the next event gets
/// `then`, and the rest are released.
fn verdicts_for(
    in_flight: &[Claimed],
    published: &[usize; 3],
    then: NextVerdict,
    model: &mut Model,
) -> Vec<Settlement> {
    let mut settled = Vec::new();
    for (key, published) in KEYS.iter().zip(published) {
        let events = in_flight.iter().filter(|claimed| claimed.event.aggregate_id() == *key);
        for (n, claimed) in events.enumerate() {
            let next = if n == *published { then } else { NextVerdict::Release };
            let attempts = claimed.attempts + 1;
            let outcome = match next {
                _ if n < *published => Verdict::Published,
                NextVerdict::Retry => retry(Duration::from_millis(10), attempts),
                NextVerdict::Dead => dead(attempts),
                NextVerdict::Release => Verdict::Release,
            };

            if matches!(outcome, Verdict::Published | Verdict::Dead { .. }) {
                model.finish(claimed);
            }
            settled.push(verdict(claimed, outcome));
        }
    }
    settled
}
