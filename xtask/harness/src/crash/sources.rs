//! `cargo x crash --source NAME`: repeatedly kills one of two relays while an application writes to its own table, then
//! compares the events in Kafka with the committed events.
//!
//! A relay delivers only while it owns the lease, a time-limited lock in the database. Poison isolation is the mode after
//! repeated crashes in which a relay sends few events at a time, to find one that causes them.

mod dynamodb;
mod keyed;
mod mongodb;
pub(super) mod tenants;
mod writers;

use crate::audit::{Audit, Listener};
use crate::relay::Relay;
use crate::source_world::{SOURCES, Source, SourceWorld};
use crate::world::{PARTITIONS, Setup};
use crate::{Reported, builds};
use anyhow::{Result, ensure};
use postbox_engine::{Rng, repeated_max};
use serde_json::json;
use std::time::{Duration, Instant};
use writers::{Writers, Written};

/// The most events that a relay may have in flight.
const EVENTS_MAX: usize = 50;
/// Delivering this many events ends the poison isolation that follows a crash. Without that progress between kills, the
/// relays would blame an event for the crashes and stop delivering it.
const PROGRESS: u64 = (repeated_max(EVENTS_MAX) + 2 * EVENTS_MAX) as u64;
/// Some owners run this long, to catch up and outlast a slow transaction. Only a relay that has caught up reads past
/// uncommitted rows.
const CAUGHT_UP: Duration = Duration::from_millis(2_500);
/// A run with fewer committed events shows nothing.
const COMMITTED_MIN: u64 = 500;
/// Long enough for a takeover on a busy machine.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The values of `--source`.
pub(super) fn names() -> Vec<&'static str> {
    SOURCES.iter().map(|source| source.name).chain([dynamodb::NAME, mongodb::NAME, "all"]).collect()
}

/// Prints one line of JSON per source. A failure does not stop later sources.
pub(super) async fn run(names: &[String], kills: u64, seed: u64) -> Result<()> {
    // A short lease keeps each takeover short.
    let relay = format!("lease = \"1s\"\nevents_max = {EVENTS_MAX}").leak();
    // `true` selects the debug build.
    let binary = builds::full_relay(true)?;
    let mut world = SourceWorld::start(&binary, Setup { relay, ..Setup::default() })?;

    let mut failed = Vec::new();
    let mut report = |source: &'static str, result: Result<()>| {
        if let Err(error) = result {
            // A `Reported` error has already printed its line of JSON.
            if !error.is::<Reported>() {
                println!("{}", json!({ "source": source, "error": format!("{error:#}") }));
            }
            eprintln!("{source}: {error:#}");
            failed.push(source);
        }
    };

    let is_selected = |source: &str| names.iter().any(|name| name == source || name == "all");
    for source in SOURCES.into_iter().filter(|source| is_selected(source.name)) {
        report(source.name, run_one(&mut world, source, kills, seed).await);
    }
    if is_selected(dynamodb::NAME) {
        report(dynamodb::NAME, dynamodb::run(&world.kafka, &binary, kills, seed).await);
    }
    if is_selected(mongodb::NAME) {
        report(mongodb::NAME, Box::pin(mongodb::run(&world.kafka, &binary, kills, seed)).await);
    }

    ensure!(failed.is_empty(), Reported(format!("failed: {}; seed {seed}", failed.join(", "))));
    Ok(())
}

async fn run_one(world: &mut SourceWorld, source: Source, kills: u64, seed: u64) -> Result<()> {
    let begun = Instant::now();
    let mut deployment = world.deploy(source, PARTITIONS).await?;
    let listener = Listener::start_on(&deployment.bootstrap, &deployment.topic, |_| {})?;
    let writers = Writers::start(&mut deployment, seed).await?;
    let mut relays = [deployment.relay("first")?, deployment.relay("second")?];

    let killed = kill_often(source.name, &|log| deployment.relay(log), &mut relays, &listener, kills, seed);
    let written = writers.stop(&mut deployment.session).await?;
    let kills_of_owner = killed?;

    listener.wait_for(written.committed.len() as u64, STALL_TIMEOUT); // the audit counts missing events
    let deadline = Instant::now() + STALL_TIMEOUT;
    while deployment.pending().await? > 0 && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let logs = log_tails(&relays);
    relays.into_iter().try_for_each(Relay::stop)?;

    let pending = deployment.pending().await?;
    let audit = listener.finish()?;
    let outcome = Outcome::new(&written, &audit, pending, kills_of_owner);
    println!(
        "{}",
        json!({ "source": source.name, "kills": kills, "kills_of_owner": kills_of_owner, "committed": outcome.committed,
            "rolled_back": written.rolled_back, "slow_commits": written.slow_commits, "writer_errors": written.errors,
            "delivered": audit.delivered, "lost": outcome.lost, "phantom": outcome.phantom,
            "duplicated": audit.duplicated, "reordered": outcome.reordered, "keeps_order": source.keeps_order(),
            "event_id_changed": outcome.id_changed, "event_id_reused": outcome.id_reused, "left_pending": pending,
            "seconds": begun.elapsed().as_secs() })
    );

    let problems = outcome.problems(source.keeps_order());
    ensure!(problems.is_empty(), Reported(format!("{}\n{logs}", problems.join(", "))));
    Ok(())
}

/// Starts a relay that logs to the named file.
type StartRelay<'a> = &'a dyn Fn(&str) -> Result<Relay>;

/// Kills a relay and starts its replacement, `kills` times. Returns how many kills hit the lease owner.
fn kill_often(
    name: &str,
    start: StartRelay<'_>,
    relays: &mut [Relay; 2],
    listener: &Listener,
    kills: u64,
    seed: u64,
) -> Result<u64> {
    let mut random = Rng::new(seed);
    let mut of_owner = 0;
    for kill in 1..=kills {
        let mut victim = random.below(2) as usize;
        if kill % 4 == 0 {
            // An unaimed kill can hit a relay that is starting, standing by or taking over.
            std::thread::sleep(Duration::from_millis(random.below(1_500)));
        } else {
            // Usually the new owner is killed while it is still draining the backlog of the takeover.
            wait_for_deliveries(PROGRESS + random.below(2 * PROGRESS), relays, listener)?;
            if kill % 4 == 2 {
                std::thread::sleep(CAUGHT_UP);
                wait_for_deliveries(1, relays, listener)?;
            }
            victim = relays.iter().position(owns_lease).unwrap_or(victim);
        }

        relays[victim].kill()?;
        let was_owner = owns_lease(&relays[victim]);
        of_owner += u64::from(was_owner);
        relays[victim] = start(&format!("after-kill-{kill}"))?;

        let role = if was_owner { "lease owner" } else { "standby" };
        eprintln!("{name}: kill {kill}/{kills} hit the {role}; {} delivered", listener.delivered());
    }

    // The last takeover must also happen under load.
    wait_for_deliveries(PROGRESS, relays, listener)?;
    std::thread::sleep(CAUGHT_UP);
    Ok(of_owner)
}

/// Waits for `count` more first deliveries. Polls often, so that a kill can fall between a send and its checkpoint.
fn wait_for_deliveries(count: u64, relays: &mut [Relay; 2], listener: &Listener) -> Result<()> {
    let before = listener.delivered();
    let mut delivered = before;
    let mut last_progress = Instant::now();

    // `Listener::finish` reports the error of a consumer that has ended.
    while listener.delivered() < before + count && !listener.ended() {
        relays.iter_mut().try_for_each(Relay::alive)?;
        if listener.delivered() > delivered {
            delivered = listener.delivered();
            last_progress = Instant::now();
        }
        ensure!(
            last_progress.elapsed() < STALL_TIMEOUT,
            "{} of {count} new events arrived, then nothing for {STALL_TIMEOUT:?}\n{}",
            delivered - before,
            log_tails(relays)
        );
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Reads lease ownership from the relay's log, which works the same way for every source.
fn owns_lease(relay: &Relay) -> bool {
    relay.count_log_lines(&["lease acquired"]) > relay.count_log_lines(&["lease lost"])
}

fn log_tails(relays: &[Relay; 2]) -> String {
    relays.each_ref().map(|relay| format!("--- log of relay {}\n{}", relay.pid(), relay.log_tail())).join("\n")
}

/// The counts that decide whether a run passes.
#[derive(Debug, Default, PartialEq)]
struct Outcome {
    committed: u64,
    kills_of_owner: u64,
    lost: u64,
    /// Delivered, but never committed.
    phantom: u64,
    reordered: u64,
    id_changed: u64,
    id_reused: u64,
    pending: u64,
}

impl Outcome {
    fn new(written: &Written, audit: &Audit, pending: u64, kills_of_owner: u64) -> Outcome {
        let mismatch = audit.against(written.committed.iter().copied());
        Outcome {
            committed: written.committed.len() as u64,
            kills_of_owner,
            lost: mismatch.lost,
            // These writers never reuse a sequence number, so a second id can only mean that a repeat changed its id.
            // The audit counts that as a phantom too.
            phantom: mismatch.phantom - audit.id_conflicts,
            id_changed: audit.id_conflicts,
            id_reused: audit.ids_reused(),
            reordered: audit.reordered,
            pending,
        }
    }

    fn problems(&self, keeps_order: bool) -> Vec<String> {
        let counts = [
            (self.lost, "lost"),
            (self.phantom, "delivered but never committed"),
            (self.reordered * u64::from(keeps_order), "reordered"),
            (self.id_changed, "repeated with a different event_id"),
            (self.id_reused, "delivered with another event's event_id"),
            (self.pending, "still pending in the table"),
        ];
        let found = counts.into_iter().filter(|(count, _)| *count > 0);
        let mut problems = Vec::from_iter(found.map(|(count, what)| format!("{count} {what}")));

        if self.committed < COMMITTED_MIN {
            problems.push(format!("only {} events were committed, fewer than {COMMITTED_MIN}", self.committed));
        }
        if self.kills_of_owner == 0 {
            problems.push("no kill hit the lease owner".into());
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::Seen;

    #[test]
    fn each_fault_is_counted_once() {
        let committed = Vec::from_iter([1, 2, 4, 5].map(|seq| Seen { key: 0, seq, event_id: Seen::ANY_ID }));
        let written = Written { committed, rolled_back: 1, slow_commits: 0, errors: 0 };
        let mut audit = Audit::default();

        // Event 1 is late and changes its id, 3 was rolled back, 4 has the id of 2, and 5 is missing.
        for (seq, event_id) in [(2, 20), (1, 10), (1, 10), (1, 11), (3, 30), (4, 20)] {
            audit.record(Seen { key: 0, seq, event_id });
        }

        let expected = Outcome {
            committed: 4,
            lost: 1,
            phantom: 1,
            reordered: 1,
            id_changed: 1,
            id_reused: 1,
            ..Outcome::default()
        };
        assert_eq!(Outcome::new(&written, &audit, 0, 0), expected);
        // The five faults, too few committed events, and no kill of the lease owner.
        assert_eq!(expected.problems(true).len(), 7);
    }

    #[test]
    fn reordering_fails_only_where_order_is_promised() {
        let outcome = Outcome { committed: COMMITTED_MIN, kills_of_owner: 1, reordered: 3, ..Outcome::default() };
        assert_eq!(outcome.problems(true), ["3 reordered"]);
        assert!(outcome.problems(false).is_empty());
    }
}
