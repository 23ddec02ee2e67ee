//! Another producer writes odd messages, while an operator damages the topic, restores the consumer's database and kills
//! the receiver. Each message must be applied once and in order, or be dead, or be covered by a gap event.
//!
//! The seed decides the broker and the operations, but not the receiver's timing. `RECEIVE_SEEDS=0..200` runs more seeds,
//! and `RECEIVE_SEEDS=17..18` repeats one.

use super::{Scene, Server, anonymous, foreign};
use crate::support::harness::{Running, eventually};
use postbox_engine::Rng;
use postbox_testkit::brokers::Foreign;
use postbox_testkit::brokers::nats::{self, Nats};
use postbox_testkit::brokers::redis::Redis;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

/// The logs have more operations, and so more seeds.
const BROKERS: [&str; 13] =
    ["kafka", "nats", "redis", "rabbitmq", "amqp", "pubsub", "sqs", "kafka", "nats", "redis", "kafka", "nats", "redis"];
const STEPS: usize = 30;
const THREADS: usize = 7;
const POLICY: &str = "event_bytes_max = '100KB'\ndead = 'skip'";

#[test]
fn every_broker_conforms_under_faults() {
    run_all(0..7);
}

#[test]
fn full_tier_further_seeds() {
    let range = std::env::var("RECEIVE_SEEDS").unwrap_or("7..26".into());
    let (start, end) = range.split_once("..").expect("RECEIVE_SEEDS is a range such as 0..200");
    run_all(start.parse().unwrap()..end.parse().unwrap());
}

fn run_all(seeds: Range<u64>) {
    let seeds = Mutex::new(seeds);
    let work = || {
        let taken = std::iter::from_fn(|| seeds.lock().unwrap().next());
        Vec::from_iter(taken.filter(|seed| std::panic::catch_unwind(|| run(*seed)).is_err()))
    };

    let failed =
        std::thread::scope(|scope| [(); THREADS].map(|()| scope.spawn(work)).map(|thread| thread.join().unwrap()));
    assert!(failed.concat().is_empty(), "these seeds failed: {:?}", failed.concat());
}

/// The seeds after the first seven also use MySQL, and recent versions of NATS and Redis.
fn run(seed: u64) {
    let mut rng = Rng::new(seed);
    let index = seed as usize % BROKERS.len();
    let sink = BROKERS[index];
    let policy = format!("{POLICY}\nbatch_max = {}", [3, 4096][rng.below(2) as usize]);

    match (sink, index) {
        ("nats", 10..) => {
            let server = Nats::start_version(["2.10.26", "2.11.11", "2.15.1"][rng.below(3) as usize]).unwrap();
            let stream = nats::Stream::create(server.port, Default::default(), Default::default());
            Run::play(seed, rng, &Scene::at(sink, &policy, stream));
        }
        ("redis", 10..) => {
            let server = Redis::start_recent().unwrap();
            Run::play(seed, rng, &Scene::at(sink, &policy, server.stream()));
        }
        (_, 7..10) => Run::play(seed, rng, &Scene::on(Server::MySql, sink, &policy)),
        _ => Run::play(seed, rng, &Scene::new(sink, &policy)),
    }
}

struct Sent {
    name: String,
    at: jiff::Timestamp,
    must_be_dead: bool,
    /// An operation has made it unreadable, perhaps before it was stored.
    may_be_lost: bool,
}

struct Run<'a> {
    rng: Rng,
    scene: &'a Scene,
    receiver: Option<Running>,
    /// On Kafka, each has its own partition.
    aggregates: u8,
    sent: Vec<Sent>,
    applied: Vec<String>,
    applied_in_backup: Vec<String>,
    history: Vec<String>,
}

impl Run<'_> {
    fn play(seed: u64, rng: Rng, scene: &Scene) {
        let mut run = Run {
            rng,
            scene,
            receiver: None,
            aggregates: 3,
            sent: Vec::new(),
            applied: Vec::new(),
            applied_in_backup: Vec::new(),
            history: vec![format!("seed {seed} on {}", scene.sink)],
        };
        run.catch_up();
        run.back_up();

        for _ in 0..STEPS {
            let operation = run.step();
            run.history.push(format!("{operation} at {}", run.sent.len()));
            std::thread::sleep(Duration::from_millis(run.rng.below(3) * 150)); // the schedule
        }

        run.catch_up();
        run.audit();
    }

    fn is_log(&self) -> bool {
        ["kafka", "nats", "redis"].contains(&self.scene.sink)
    }

    fn step(&mut self) -> &'static str {
        match self.rng.below(20) {
            0 | 1 => {
                self.receiver.take().into_iter().for_each(Running::kill);
                "kill"
            }
            2..=4 => {
                self.receiver.get_or_insert_with(|| self.scene.shop.receiver());
                self.apply();
                "start and apply"
            }
            5 => {
                self.catch_up();
                "catch up"
            }
            6 => {
                self.back_up();
                "back up"
            }
            7 => {
                self.restore();
                "restore"
            }
            8..=11 if self.is_log() => self.disturb_broker(),
            _ => {
                let messages = Vec::from_iter((0..=self.rng.below(12)).flat_map(|_| self.odd_message()));
                self.scene.produce(&messages);
                "write"
            }
        }
    }

    fn disturb_broker(&mut self) -> &'static str {
        match self.rng.below(8) {
            0 | 1 => {
                let keep = self.rng.below(3) as usize * 4;
                self.scene.trim(keep);
                self.endanger_all_but(keep / 2); // a message may have been sent twice
                "trim"
            }
            2 => {
                self.scene.recreate();
                self.aggregates = 3;
                self.endanger_all_but(0);
                "recreate"
            }
            3 | 4 if self.scene.sink == "kafka" => {
                self.aggregates += 1;
                self.scene.set_partitions(self.aggregates.into());
                "add a partition"
            }
            5 | 6 if self.receiver.is_none() => {
                let at_end = self.rng.below(2) == 0;
                self.scene.place_group(at_end);
                if at_end { "move the group to the end" } else { "move the group to the start" }
            }
            _ => {
                self.scene.delete_group();
                "delete the group"
            }
        }
    }

    fn endanger_all_but(&mut self, last: usize) {
        self.sent.iter_mut().rev().skip(last).for_each(|sent| sent.may_be_lost = true);
    }

    fn back_up(&mut self) {
        self.scene.shop.back_up();
        self.applied_in_backup = self.applied.clone();
    }

    fn restore(&mut self) {
        if self.is_log() {
            self.scene.shop.lose_commits();
        } else {
            self.scene.shop.restore();
            self.endanger_all_but(0);
        }
        self.applied = self.applied_in_backup.clone();
    }

    fn name(&mut self, aggregate: u8, must_be_dead: bool) -> String {
        let name = format!("{}{}", char::from(b'a' + aggregate), self.sent.len());
        self.sent.push(Sent { name: name.clone(), at: jiff::Timestamp::now(), must_be_dead, may_be_lost: false });
        name
    }

    /// One message, or two copies of it.
    fn odd_message(&mut self) -> Vec<Foreign> {
        let kind = self.rng.below(24);
        let has_position = !["amqp", "rabbitmq"].contains(&self.scene.sink);
        let aggregate = self.rng.below(self.aggregates.into()) as u8;
        let name = &self.name(aggregate, kind < 4 || kind == 4 && !has_position);

        vec![match kind {
            0 => foreign(name).header("id", "42"),
            1 => foreign(name).header("aggregate_seq", "1e3"),
            2 => foreign(name).header("event_type", "a\0b"),
            3 => Foreign { body: vec![b'x'; 200_000], ..foreign(name) },
            4 => anonymous(name),
            5 => Foreign { body: vec![b'x'; 90_000], ..foreign(name) },
            6 => foreign(name).header("trace", b"\0\xff\xfe"),
            7 => foreign(name).header("x-stream-offset", "7").header("note", "'; --\\ \"🐘"),
            8 => anonymous(name).header("event_id", uuid::Uuid::from_u128(self.rng.next().into()).to_string()),
            9 => anonymous(name).header("message_id", format!("{name}\0é{}", "9".repeat(500))),
            10 => Foreign { body: r#"{"specversion": 1, "schema": ["#.into(), ..foreign(name) },
            11 | 12 => return vec![foreign(name); 2],
            _ => foreign(name),
        }]
    }

    fn apply(&mut self) {
        let lease = self.scene.shop.take(100);
        if !lease.events.is_empty() {
            self.applied.extend(self.scene.shop.complete(lease).split(' ').map(Into::into));
        }
    }

    /// Waits for a last message of each aggregate.
    fn catch_up(&mut self) {
        let names = Vec::from_iter((0..self.aggregates).map(|aggregate| self.name(aggregate, false)));
        self.scene.write(&names.join(" "));
        self.receiver.get_or_insert_with(|| self.scene.shop.receiver());

        let has_caught_up = eventually(|| {
            self.apply();
            names.iter().all(|name| self.applied.contains(name))
        });
        self.require(has_caught_up, "the receiver has stalled");
    }

    fn require(&self, holds: bool, problem: &str) {
        let log = || self.receiver.as_ref().map(|receiver| receiver.stderr.text()).unwrap_or_default();
        assert!(
            holds,
            "{problem}\n{}\n{}\n{:#?}\n{}",
            self.history.join(", "),
            self.applied.join(" "),
            self.scene.gaps(),
            log()
        );
    }

    fn audit(&self) {
        let mut last = BTreeMap::new();
        for name in &self.applied {
            let number: usize = name[1..].parse().unwrap();
            self.require(last.insert(&name[..1], number) < Some(number), &format!("{name} is repeated or late"));
        }

        let shop = &self.scene.shop;
        let dead = shop.sql("SELECT headers FROM postbox.queue WHERE state = 'skipped'").concat().concat();
        let gaps = shop.folder.json(&["events", "list", "--consumer", "billing", "--type", "postbox.gap", "--json"]);
        let last_gap = gaps[0]["written_at"].as_str().map(|at| at.parse::<jiff::Timestamp>().unwrap());

        let mut lost = 0;
        for Sent { name, at, must_be_dead, may_be_lost } in &self.sent {
            let is_dead = dead.contains(&format!(r#""type":"{name}""#));
            if is_dead || self.applied.contains(name) {
                self.require(is_dead == *must_be_dead, &format!("{name} has the wrong fate"));
            } else {
                self.require(*may_be_lost && last_gap > Some(*at), &format!("{name} is lost"));
                lost += 1;
            }
        }

        self.require(last_gap.is_none() || self.sent.iter().any(|sent| sent.may_be_lost), "a gap has no cause");
        eprintln!("{}: {} sent, {} applied, {lost} behind gaps", self.history[0], self.sent.len(), self.applied.len());
    }
}
