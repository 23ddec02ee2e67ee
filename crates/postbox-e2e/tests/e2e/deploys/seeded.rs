//! Deploys two services with two replicas each at random, while events keep coming. Each consumer must apply every event
//! of its types that was published while a replica declared that type: once, and in order. Otherwise `postbox check` must
//! fail, with a hint that delivers the rest.
//!
//! The seed decides the database and the deployments, but not the timing. `DEPLOY_SEEDS=0..100` runs more seeds.
//!
//! A replica is a relay with workers, which declare their event types in the database. An effect is the row that a worker
//! writes for an event. `consumers take-back` makes a stream deliver to the queues again, after a broker.

use super::DeploySite;
use super::replica::{Release, Replica, Setup};
use crate::support::harness::{eventually, until};
use crate::support::site::Server;
use postbox_engine::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

const TYPES: [&str; 3] = ["placed", "paid", "shipped"];
/// It shares no factor with the number of types, so each aggregate gets all of them.
const AGGREGATES: usize = 4;
const STEPS: usize = 5;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(150);

#[test]
fn first_seeds() {
    run_all(0..4);
}

#[test]
fn full_tier_further_seeds() {
    let range = std::env::var("DEPLOY_SEEDS").unwrap_or("4..24".into());
    let (start, end) = range.split_once("..").expect("DEPLOY_SEEDS is a range such as 0..100");
    run_all(start.parse().unwrap()..end.parse().unwrap());
}

/// Each server runs one seed at a time, because a seed uses up to half of its connections.
fn run_all(seeds: Range<u64>) {
    let work = &|parity: u64| {
        let own = seeds.clone().filter(|seed| seed % 2 == parity);
        Vec::from_iter(own.filter(|seed| std::panic::catch_unwind(|| run(*seed)).is_err()))
    };

    let failed = std::thread::scope(|scope| {
        let threads = [0, 1].map(|parity| scope.spawn(move || work(parity)));
        threads.map(|thread| thread.join().unwrap())
    });
    assert!(failed.concat().is_empty(), "these seeds failed: {:?}", failed.concat());
}

fn run(seed: u64) {
    let site = &DeploySite::new(if seed.is_multiple_of(2) { Server::Postgres } else { Server::MySql });
    let next_number = &AtomicUsize::new(0);
    site.create_effects();

    let mut run = Run {
        seed,
        rng: Rng::new(seed),
        site,
        next_number,
        services: [vec![], vec![]],
        declared_since: BTreeMap::new(),
    };
    for service in [0, 0, 1, 1] {
        let consumers = BTreeMap::from([(format!("first{service}"), vec![TYPES[service]])]);
        run.start(service, &Release { setup: Setup::NoFile, consumers });
    }

    std::thread::scope(|scope| {
        // Dropping the sender stops the publisher, even if a step panics.
        let (_publishing, stopped) = channel::<()>();
        scope.spawn(move || {
            while stopped.recv_timeout(PUBLISH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                publish(site, next_number.fetch_add(TYPES.len(), SeqCst));
            }
        });

        for _ in 0..STEPS {
            run.step();
        }
    });
    run.verify();
}

/// Publishes one event of each type. An event's number decides its type and its aggregate.
fn publish(site: &DeploySite, first: usize) {
    // The aggregate type is the database's name, which makes the topic unique on the shared broker.
    let row = |(name, number): (&&str, usize)| {
        format!("('{}', '{}', '{name}', '{number}')", site.database, number % AGGREGATES)
    };
    let rows = Vec::from_iter(TYPES.iter().zip(first..).map(row)).join(", ");

    site.sql(&format!("INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES {rows}"));
}

struct Run<'a> {
    seed: u64,
    rng: Rng,
    site: &'a DeploySite,
    next_number: &'a AtomicUsize,
    /// Each service's replicas, oldest first.
    services: [Vec<Replica>; 2],
    /// For each consumer and type, the number from which some replica has declared it without a break.
    declared_since: BTreeMap<(String, &'static str), usize>,
}

impl Run<'_> {
    fn pick(&mut self, choices: usize) -> usize {
        self.rng.below(choices as u64) as usize
    }

    /// One rolling deploy, with an incident halfway.
    fn step(&mut self) {
        let service = self.pick(2);
        let old = self.services[service][0].release.clone();
        let new = self.change(service, old.clone());
        let incident = self.pick(4);
        let is_rolled_back = self.pick(3) == 0;
        println!("seed {}: service {service}, {new:?}, incident {incident}, rollback {is_rolled_back}", self.seed);

        self.replace(service, 0, &new);
        match incident {
            0 => self.restart(service, 0, Replica::stop),
            1 => self.kill_leader(),
            _ => {}
        }

        // `replace` appends the new replica, so index 0 is now the remaining old replica, and index 1 the new one.
        if is_rolled_back {
            self.replace(service, 1, &old);
        } else {
            self.replace(service, 0, &new);
        }
    }

    /// Returns the next release. It may have another setup, and adds or removes a consumer or an event type.
    fn change(&mut self, service: usize, mut release: Release) -> Release {
        let event_type = TYPES[self.pick(TYPES.len())];
        if self.pick(3) > 0 {
            release.setup = [Setup::NoFile, Setup::File, Setup::File, Setup::Broker][self.pick(4)];
        }

        let second = format!("second{service}");
        if self.pick(2) == 0 {
            if release.consumers.remove(&second).is_none() {
                release.consumers.insert(second, vec![event_type]);
            }
            return release;
        }

        for types in release.consumers.values_mut() {
            if !types.contains(&event_type) {
                types.push(event_type);
            } else if types.len() > 1 {
                types.retain(|name| *name != event_type);
            }
        }
        release
    }

    fn start(&mut self, service: usize, release: &Release) {
        self.services[service].push(Replica::start(self.site, release));
        self.record_declarations();
    }

    /// Starts a replica, and stops the one at `index` after both have run side by side.
    fn replace(&mut self, service: usize, index: usize, release: &Release) {
        self.start(service, release);
        let number = self.next_number.load(SeqCst);
        // Each round takes its numbers before it inserts. Once three more rounds have begun, two have committed in the
        // overlap.
        until("events are published", || self.next_number.load(SeqCst) > number + 2 * TYPES.len());

        self.services[service].remove(index).stop();
        self.record_declarations();
    }

    fn restart(&mut self, service: usize, index: usize, end: fn(Replica)) {
        let replica = self.services[service].remove(index);
        let release = replica.release.clone();
        end(replica);
        self.record_declarations();

        self.services[service].insert(index, Replica::start(self.site, &release));
        self.record_declarations();
    }

    fn kill_leader(&mut self) {
        let status = self.site.folder.json(&["status", "--json"]);
        let leader = status[0]["owner"].as_str().and_then(|owner| owner.split(' ').next());

        for service in 0..2 {
            if let Some(index) = self.services[service].iter().position(|replica| Some(&*replica.name) == leader) {
                println!("seed {}: killing the leader", self.seed);
                self.restart(service, index, drop);
            }
        }
    }

    fn record_declarations(&mut self) {
        let consumers = self.services.iter().flatten().flat_map(|replica| &replica.release.consumers);
        let declared =
            BTreeSet::from_iter(consumers.flat_map(|(name, types)| types.iter().map(|it| (name.clone(), *it))));

        self.declared_since.retain(|key, _| declared.contains(key));
        for key in declared {
            self.declared_since.entry(key).or_insert(self.next_number.load(SeqCst));
        }
    }

    fn verify(mut self) {
        let mut hints = 0;
        let is_complete = eventually(|| {
            // An event of a type that was rolled back holds up its aggregate until the old declaration's grace period ends.
            // Resetting these times ends that period at once.
            self.site.sql("UPDATE postbox.queue_declaration SET live_until_us = 0, replaced_us = 0");
            if self.effects().len() == self.expected().len() {
                return true;
            }

            let check = self.site.folder.run(&["check"]);
            if check.code == Some(3) && check.stdout.contains("`postbox consumers take-back`") {
                hints += 1;
                self.take_back();
            }
            self.restart_refused_relays();
            false
        });

        let state = || self.site.folder.run(&["check"]).stdout + &self.site.postbox("status");
        let effects = self.effects();
        let missing = Vec::from_iter(self.expected().into_iter().filter(|effect| !effects.contains(effect)));
        assert!(is_complete, "seed {}: missing {missing:?}\n{}", self.seed, state());
        assert_eq!(effects, self.expected(), "seed {}", self.seed);

        let repeated =
            self.site.sql("SELECT consumer, number FROM effect GROUP BY consumer, number HAVING count(*) > 1");
        assert!(repeated.is_empty(), "seed {}: {repeated:?}", self.seed);
        println!("seed {}: passed with {} effects, after {hints} hints", self.seed, effects.len());
    }

    /// Follows the hint of `check`: restarts the relays that have a broker without it, and runs `consumers take-back`.
    fn take_back(&mut self) {
        for (service, index) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let release = &mut self.services[service][index].release;
            if release.setup == Setup::Broker {
                release.setup = Setup::NoFile;
                self.restart(service, index, Replica::stop);
            }
        }
        until("no lease is left", || self.site.folder.run(&["consumers", "take-back", "--yes"]).code == Some(0));
    }

    /// Restarts a replica if every relay has exited, as a service manager would.
    fn restart_refused_relays(&mut self) {
        if !self.services.iter_mut().flatten().any(Replica::has_relay) {
            self.restart(0, 0, Replica::stop);
        }
    }

    /// Whether the consumer must have applied the event. An event from before its type's latest unbroken declaration is
    /// optional.
    fn is_required(&self, (consumer, number): &(String, usize)) -> bool {
        let key = (consumer.clone(), TYPES[number % TYPES.len()]);
        self.declared_since.get(&key).is_some_and(|first| number >= first)
    }

    fn expected(&self) -> Vec<(String, usize)> {
        let consumers = BTreeSet::from_iter(self.declared_since.keys().map(|(consumer, _)| consumer));
        let numbers = 0..self.next_number.load(SeqCst);
        self.by_aggregate(consumers.into_iter().flat_map(|name| numbers.clone().map(|number| (name.clone(), number))))
    }

    fn effects(&self) -> Vec<(String, usize)> {
        let rows = self.site.sql("SELECT consumer, number FROM effect ORDER BY id");
        self.by_aggregate(rows.iter().map(|row| (row[0].clone(), row[1].parse().unwrap())))
    }

    /// Groups the required effects by consumer and aggregate, and keeps their order within each group.
    fn by_aggregate(&self, effects: impl Iterator<Item = (String, usize)>) -> Vec<(String, usize)> {
        let mut required = Vec::from_iter(effects.filter(|effect| self.is_required(effect)));
        required.sort_by_key(|(consumer, number)| (consumer.clone(), number % AGGREGATES));
        required
    }
}
