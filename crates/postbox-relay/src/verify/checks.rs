//! The checks. Each starts without a running relay, and returns its evidence or the reason why it stopped.
//!
//! `postbox verify` runs them on a `Trial`, a scratch outbox and destination. `trial.expect` waits until events have
//! arrived, and fails the check otherwise. `trial.prepare` waits for a precondition, without which the check is only
//! unverified.
//!
//! For each relay, `affected` counts the messages that its injected fault has hit. `accepted` counts those that the broker
//! took, even if the acknowledgement was lost. `trial.copies` lists an event's deliveries.

use super::faults::{Fault, POISON};
use super::trial::{Stop, Trial};
use postbox_sources::sandbox::TestEvent;
use std::collections::{HashMap, HashSet};
use std::pin::Pin;

type Verdict = Result<String, Stop>;
type Running<'a> = Pin<Box<dyn Future<Output = Verdict> + 'a>>;

pub(super) struct Check {
    /// Stable, for scripts.
    pub(super) name: &'static str,
    pub(super) claim: &'static str,
    pub(super) run: fn(&mut Trial) -> Running<'_>,
}

pub(super) const CHECKS: [Check; 6] = [
    Check { name: "rollback", claim: "A rollback leaves nothing", run: |trial| Box::pin(rollback(trial)) },
    Check {
        name: "outage",
        claim: "Nothing is lost while the relay or the broker is unreachable",
        run: |trial| Box::pin(outage(trial)),
    },
    Check {
        name: "duplicate",
        claim: "An ambiguous timeout repeats the same id, and the inbox applies it once",
        run: |trial| Box::pin(duplicate(trial)),
    },
    Check {
        name: "failover",
        claim: "Two relays lose nothing when one is killed",
        run: |trial| Box::pin(failover(trial)),
    },
    Check { name: "order", claim: "Order holds per aggregate", run: |trial| Box::pin(order(trial)) },
    Check {
        name: "poison",
        claim: "A poison event is quarantined while others flow",
        run: |trial| Box::pin(poison(trial)),
    },
];

/// Runs only for an outbox with the setting of that name.
pub(super) const COMMIT_ORDER: Check = Check {
    name: "commit_order",
    claim: "Order holds for writers that publish before they update their row",
    run: |trial| Box::pin(commit_order(trial)),
};

/// How the transaction of a `write` ends.
const COMMIT: bool = true;
const ROLLBACK: bool = false;

/// Enough to reach every shard and several partitions.
const AGGREGATES: u32 = 10;

fn event(aggregate: u32) -> TestEvent {
    TestEvent::new(aggregate, "verify.event")
}

/// Commits one transaction per round, each with one event of every aggregate.
async fn write_rounds(trial: &Trial, rounds: u32) -> Result<Vec<TestEvent>, Stop> {
    let mut all = Vec::new();
    for _ in 0..rounds {
        let events = Vec::from_iter((0..AGGREGATES).map(event));
        trial.application.write(&events, COMMIT).await?;
        all.extend(events);
    }
    Ok(all)
}

/// Commits an event of aggregate 0 and waits for it. Whatever was sent for that aggregate before has then arrived too.
async fn flush(trial: &mut Trial) -> Result<(), Stop> {
    let marker = [event(0)];
    trial.application.write(&marker, COMMIT).await?;
    trial.expect(&marker).await
}

fn require(holds: bool, problem: impl Into<String>) -> Result<(), Stop> {
    if holds { Ok(()) } else { Err(Stop::Violation(problem.into())) }
}

/// Sends one event before the checks, so that a configuration problem is not reported as a broken guarantee.
pub(super) async fn first_event(trial: &mut Trial) -> Result<(), Stop> {
    trial.start_relay(Fault::None)?;
    flush(trial).await
}

async fn rollback(trial: &mut Trial) -> Verdict {
    trial.start_relay(Fault::None)?;
    let rolled_back = event(0);
    trial.application.write(std::slice::from_ref(&rolled_back), ROLLBACK).await?;
    flush(trial).await?;

    require(trial.copies(&rolled_back).next().is_none(), "an event of a rolled-back transaction was delivered")?;
    let rows = trial.application.stored(rolled_back.id).await?;
    require(rows == 0, "a rolled-back transaction left rows; hint: use a storage engine with transactions")?;
    Ok("the rollback left no row and no message, and the next committed event arrived".into())
}

async fn outage(trial: &mut Trial) -> Verdict {
    let mut events = write_rounds(trial, 3).await?;
    let relay = trial.start_relay(Fault::Outage)?;
    trial.prepare("tried to send", || relay.faults.state().affected > 0).await?;
    events.extend(write_rounds(trial, 3).await?);

    relay.faults.set(Fault::None);
    trial.expect(&events).await?;
    Ok(format!(
        "all {} events arrived; half were written without a relay, and half during an injected outage",
        events.len()
    ))
}

async fn duplicate(trial: &mut Trial) -> Verdict {
    // The fault must hit this check's event, so another relay first sends whatever is left.
    trial.start_relay(Fault::None)?;
    let earlier = write_rounds(trial, 1).await?;
    trial.expect(&earlier).await?;
    trial.stop_relays().await;

    let relay = trial.start_relay(Fault::LostAcknowledgement)?;
    let repeated = event(0);
    trial.application.write(std::slice::from_ref(&repeated), COMMIT).await?;
    trial.prepare("sent the event", || relay.faults.state().affected > 0).await?;

    let was_resent = trial.until(async |_| Ok(relay.faults.state().accepted >= 2)).await?;
    require(was_resent, trial.timed_out("the event was not sent again"))?;
    flush(trial).await?;
    trial.expect(std::slice::from_ref(&repeated)).await?;

    // `header` is the event id as a consumer would read it from the message.
    let ids = Vec::from_iter(trial.copies(&repeated).map(|copy| copy.header.parse().ok()));
    require(ids.iter().all(|id| *id == Some(repeated.id)), "a copy of the event arrived with another id")?;

    // A broker that deduplicates can still redeliver a message, so the inbox gets at least two deliveries.
    let deliveries = vec![repeated.id; ids.len().max(2)];
    let effects = trial.application.consume(&deliveries).await?;
    require(effects == 1, format!("the inbox applied the event {effects} times"))?;

    let copies = if ids.len() == 1 { "the broker dropped the second copy" } else { "both copies had the same id" };
    Ok(format!("the event was sent twice, {copies}, and {} deliveries had one effect", deliveries.len()))
}

async fn failover(trial: &mut Trial) -> Verdict {
    // The outage keeps the first relay from sending, so its claimed events are still unpublished when it is killed.
    let victim = trial.start_relay(Fault::Outage)?;
    trial.prepare("acquired a lease", || victim.counters.snapshot().leading).await?;
    trial.start_relay(Fault::None)?;

    let mut events = write_rounds(trial, 5).await?;
    trial.prepare("claimed the events", || victim.faults.state().affected > 0).await?;

    trial.kill(&victim);
    events.extend(write_rounds(trial, 5).await?);

    trial.expect(&events).await?;
    Ok(format!("all {} events arrived, although a relay was killed with claimed events", events.len()))
}

async fn order(trial: &mut Trial) -> Verdict {
    let mut events = write_rounds(trial, 10).await?;
    let first = trial.start_relay(Fault::None)?;
    trial.prepare("sent an event", || first.faults.state().accepted > 0).await?;
    events.extend(write_rounds(trial, 5).await?);

    trial.kill(&first);
    trial.start_relay(Fault::None)?;
    events.extend(write_rounds(trial, 5).await?);
    trial.expect(&events).await?;

    require_order(trial, &events)?;
    Ok(format!("{} events of {AGGREGATES} aggregates arrived in commit order, across a relay crash", events.len()))
}

async fn commit_order(trial: &mut Trial) -> Verdict {
    let events = Vec::from_iter((0..AGGREGATES).chain(0..AGGREGATES).map(event));
    let (first, second) = events.split_at(AGGREGATES as usize);

    // `race` publishes `second` before `first`, but commits `first` before `second`.
    // A running relay could read the first transaction before the second one commits, and so hide a swap.
    trial.application.race(first, second).await?;
    trial.start_relay(Fault::None)?;
    trial.expect(&events).await?;

    require_order(trial, &events)?;
    Ok(format!("the {AGGREGATES} events of an overtaken transaction arrived after those that were committed first"))
}

/// `events` are in commit order.
fn require_order(trial: &Trial, events: &[TestEvent]) -> Result<(), Stop> {
    let positions: HashMap<_, _> =
        events.iter().enumerate().map(|(n, event)| (event.id, (n, event.aggregate))).collect();
    let mut seen = HashSet::new();
    let mut newest = HashMap::new();

    // The inbox drops repeated events, so only the first copy counts.
    let first_copies = trial.arrivals.iter().filter(|arrival| seen.insert(arrival.event));
    for (position, aggregate) in first_copies.filter_map(|arrival| positions.get(&arrival.event)) {
        let is_in_order = newest.insert(aggregate, position).is_none_or(|before| before < position);
        require(
            is_in_order,
            format!("an event of aggregate {aggregate} arrived before one that was committed earlier"),
        )?;
    }
    Ok(())
}

async fn poison(trial: &mut Trial) -> Verdict {
    trial.start_relay(Fault::None)?;
    // The sink always rejects this type. The event has an aggregate of its own, so no other event waits behind it.
    let poison = TestEvent::new(AGGREGATES, POISON);
    trial.application.write(std::slice::from_ref(&poison), COMMIT).await?;

    let others = write_rounds(trial, 3).await?;
    trial.expect(&others).await?;

    let is_dead = async |trial: &Trial| {
        let traces = trial.service.trace(poison.id).await.map_err(|error| Stop::Error(error.message))?.value;
        Ok(traces.iter().any(|trace| trace.state == "dead" && trace.error.is_some()))
    };
    let is_dead = trial.until(is_dead).await?;
    require(is_dead, trial.timed_out("the rejected event was not stored as dead"))?;
    require(trial.copies(&poison).next().is_none(), "the rejected event was delivered")?;
    Ok(format!("the rejected event is stored as dead with its error, and the {} events after it arrived", others.len()))
}
