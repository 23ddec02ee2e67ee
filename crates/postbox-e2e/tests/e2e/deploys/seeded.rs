//! Deploys two services with two replicas each at random, while events keep coming. Other programs, scheduled workers and
//! a laptop come and go beside them. The module `oracle` says what must hold.
//!
//! The seed decides the database and the deployments, but not the timing. `DEPLOY_SEEDS=0..100` runs more seeds.
//!
//! A replica is a relay with workers, which declare their event types in the database. An effect is the row that a worker
//! writes for an event. `consumers take-back` makes a stream deliver to the queues again, after a broker.

use super::DeploySite;
use super::oracle::{AGGREGATES, Oracle, TYPES, is_timer};
use super::replica::{Release, Replica, Setup};
use super::worker::{Program, Worker, first_name};
use crate::support::harness::{eventually, until};
use crate::support::site::Server;
use postbox_engine::Rng;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// The services handle this many of the types. A second program and a scheduled worker each have one of the others.
const SERVICE_TYPES: usize = 3;
const STEPS: usize = 4;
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
        second_programs: [None, None],
        nightly: Vec::new(),
        oracle: Oracle::default(),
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
            let service = run.pick(2);
            run.deploy(service);
            run.disturb(service);
        }
    });
    run.verify_nothing_is_lost();
    run.verify_all_can_be_applied();
}

/// Publishes one event of each type.
fn publish(site: &DeploySite, first: usize) {
    // The aggregate type is the database's name, which makes the topic unique on the shared broker.
    let row = |(name, number): (&&str, usize)| {
        let due = if is_timer(number) { "now() + INTERVAL '1' SECOND" } else { "NULL" };
        format!("('{}', '{}', '{name}', '{number}', {due})", site.database, number % AGGREGATES)
    };
    let rows = Vec::from_iter(TYPES.iter().zip(first..).map(row)).join(", ");

    site.sql(&format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, available_at) VALUES {rows}"
    ));
}

struct Run<'a> {
    seed: u64,
    rng: Rng,
    site: &'a DeploySite,
    next_number: &'a AtomicUsize,
    /// Each service's replicas, oldest first.
    services: [Vec<Replica>; 2],
    /// For each service, another program that shares its first consumer.
    second_programs: [Option<Worker>; 2],
    /// The handlers of the consumer `nightly`, which has no permanent worker.
    nightly: Vec<&'static str>,
    oracle: Oracle,
}

impl Run<'_> {
    fn pick(&mut self, choices: usize) -> usize {
        self.rng.below(choices as u64) as usize
    }

    /// One rolling deploy, with an incident halfway.
    fn deploy(&mut self, service: usize) {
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

    /// Something other than a deploy happens to the service's first consumer.
    fn disturb(&mut self, service: usize) {
        let release = self.services[service][0].release.clone();
        let (name, types) = release.consumers.first_key_value().unwrap();
        let operation = ["second program", "scheduled", "laptop", "nightly", "pause", "rename"][self.pick(6)];
        println!("seed {}: {operation} for {name}", self.seed);

        match operation {
            "second program" => {
                for _ in 0..2 {
                    self.second_programs[service] = None;
                    self.let_time_pass();
                    self.second_programs[service] = Some(Program::new(name, &["refunded"]).start(self.site));
                    self.add_handlers(name, &["refunded"]);
                }
            }
            "scheduled" => {
                Program::new(name, &["archived"]).run_once(self.site);
                self.add_handlers(name, &["archived"]);
                self.let_time_pass();
            }
            "laptop" => {
                self.services[service].drain(..).for_each(Replica::stop);
                Program::new(name, &types[..1]).with_policy(|policy| policy.dead_blocks(false)).run_once(self.site);
                self.let_time_pass();
                (0..2).for_each(|_| self.start(service, &release));
            }
            "nightly" => self.release_nightly_handler(),
            "rename" => self.rename(service, release.clone()),
            _ => self.let_time_pass(),
        }
    }

    /// The new handler must get the events between its release and its first run.
    fn release_nightly_handler(&mut self) {
        if self.nightly.is_empty() {
            self.nightly.push(TYPES[0]);
            Program::new("nightly", &self.nightly).run_once(self.site);
        }

        self.nightly.push(TYPES[self.nightly.len()]);
        self.add_handlers("nightly", &self.nightly.clone());
        self.let_time_pass();
        Program::new("nightly", &self.nightly).run_once(self.site);
    }

    fn rename(&mut self, service: usize, mut release: Release) {
        let (old, types) = release.consumers.pop_first().unwrap();
        release.consumers.insert(format!("{old}_"), types);

        self.site.postbox(&format!("consumers rename {old} {old}_ --yes"));
        self.second_programs[service] = None;
        (0..2).for_each(|_| self.replace(service, 0, &release));
    }

    /// Events keep coming for a moment, or for a month.
    fn let_time_pass(&mut self) {
        self.wait_for_events();

        for _ in 0..2 * self.pick(2) {
            self.site.pass_a_month();
            self.wait_for_events();
        }
    }

    /// Each round takes its numbers before it inserts. Once three more rounds have begun, two have committed.
    fn wait_for_events(&self) {
        let number = self.next_number.load(SeqCst);
        until("events are published", || self.next_number.load(SeqCst) > number + 2 * TYPES.len());
    }

    fn add_handlers(&mut self, consumer: &str, types: &[&'static str]) {
        self.oracle.add_handlers(consumer, types, self.next_number.load(SeqCst));
    }

    /// Returns the next release. It may have another setup, and adds or removes a consumer or an event type.
    fn change(&mut self, service: usize, mut release: Release) -> Release {
        let event_type = TYPES[self.pick(SERVICE_TYPES)];
        if self.pick(3) > 0 {
            release.setup = [Setup::NoFile, Setup::File, Setup::Routed(self.pick(2)), Setup::Broker][self.pick(4)];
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
        for (name, types) in &release.consumers {
            self.add_handlers(name, types);
        }
    }

    /// Starts a replica, and stops the one at `index` after both have run side by side.
    fn replace(&mut self, service: usize, index: usize, release: &Release) {
        self.start(service, release);
        self.wait_for_events();
        self.services[service].remove(index).stop();
    }

    fn restart(&mut self, service: usize, index: usize, end: fn(Replica)) {
        let replica = self.services[service].remove(index);
        let release = replica.release.clone();
        end(replica);

        self.services[service].insert(index, Replica::start(self.site, &release));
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

    fn verify_nothing_is_lost(&mut self) {
        let published = self.next_number.load(SeqCst);
        let mut report = String::new();
        let mut lost = Vec::new();

        eventually(|| {
            report = self.follow_check();
            lost = self.oracle.lost(self.site, published, &report);
            lost.is_empty()
        });
        assert!(lost.is_empty(), "seed {}: lost {lost:?}\n{report}", self.seed);
    }

    /// Brings back every handler. Then it follows the hints about the events that came before their handlers.
    fn verify_all_can_be_applied(mut self) {
        let published = self.next_number.load(SeqCst);
        let site = self.site;

        let names = site.sql("SELECT consumer FROM postbox.queue_consumer WHERE renamed_to IS NULL").concat();
        let _workers = Vec::from_iter(names.iter().map(|name| {
            let types = Vec::from_iter(self.oracle.handlers[first_name(name)].keys().copied());
            Program::new(name, &types).start(site)
        }));

        let is_applied = eventually(|| self.oracle.unapplied(site, published).is_empty());
        assert!(
            is_applied,
            "seed {}: {:?}\n{}",
            self.seed,
            self.oracle.unapplied(site, published),
            site.postbox("status")
        );
        self.oracle.assert_order(site);

        self.oracle.require_earlier_events();
        let is_complete = eventually(|| {
            for (_, hint) in
                self.follow_check().lines().filter_map(|line| line.split_once("`postbox consumers backfill"))
            {
                let arguments = hint.split('`').next().unwrap();
                site.postbox(&format!("consumers backfill{arguments} --yes"));
            }
            self.oracle.unapplied(site, published).is_empty()
        });
        assert!(is_complete, "seed {}: no hint brings {:?}", self.seed, self.oracle.unapplied(site, published));

        let late = names.iter().filter(|name| site.worker_log(name).contains("they are late")).count();
        println!("seed {}: passed with {published} events; {late} consumers had late ones", self.seed);
    }

    /// Returns the output of `postbox check`, and gets the stream going if it has stopped.
    fn follow_check(&mut self) -> String {
        let check = self.site.folder.run(&["check"]);
        if check.code == Some(3) && check.stdout.contains("`postbox consumers take-back`") {
            self.take_back();
        }

        self.restart_refused_relays();
        check.stdout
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
}
