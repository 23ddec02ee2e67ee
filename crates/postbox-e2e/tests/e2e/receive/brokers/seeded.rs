//! Another producer writes odd messages, while an operator damages the topic, restores the consumer's database and kills
//! the receiver. Each message must be applied once and in order, or be dead, or be covered by a gap event.
//!
//! The seed decides the broker and the operations, but not the receiver's timing. `RECEIVE_SEEDS=0..200` runs more seeds,
//! and `RECEIVE_SEEDS=17..18` repeats one.
//!
//! A receiver moves a broker's messages into a consumer's queue table. A gap is a dead event that reports possibly missed
//! messages.

use super::{Scene, anonymous, foreign};
use crate::support::harness::{Running, eventually};
use crate::support::site::Server;
use postbox_engine::Rng;
use postbox_testkit::brokers::Foreign;
use postbox_testkit::brokers::nats::{self, Nats};
use postbox_testkit::brokers::redis::Redis;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

/// Kafka, NATS and Redis support more of the operations, so they get more seeds.
const BROKERS: [&str; 13] =
    ["kafka", "nats", "redis", "rabbitmq", "amqp", "pubsub", "sqs", "kafka", "nats", "redis", "kafka", "nats", "redis"];
const STEPS: usize = 30;
const THREADS: usize = 7;
/// `odd_message` writes bodies on both sides of this limit. With `skip`, a dead event does not block its aggregate.
const POLICY: &str = "event_bytes_max = '100KB'\ndead = 'skip'";

#[test]
fn every_broker_conforms_under_faults() {
    // The first seven entries of `BROKERS` name each broker once.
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

    let failed = std::thread::scope(|scope| {
        let threads = [(); THREADS].map(|()| scope.spawn(work));
        threads.map(|thread| thread.join().unwrap()).concat()
    });
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

/// The seeds after the first seven also use MySQL, and recent versions of NATS and Redis.
fn run(seed: u64) {
    let mut rng = Rng::new(seed);
    let index = seed as usize % BROKERS.len();
    let sink = BROKERS[index];
    // The small limit splits most writes into several batches, and the large one never does.
    let batch_max = [3, 4096][rng.below(2) as usize];
    let policy = format!("{POLICY}\nbatch_max = {batch_max}");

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

/// A produced message, and the outcomes that are acceptable for it.
struct Sent {
    name: String,
    at: jiff::Timestamp,
    must_be_dead: bool,
    /// An operation has made it unreadable, perhaps before it was stored.
    may_be_lost: bool,
}

/// The state of one seed's run.
struct Run<'a> {
    rng: Rng,
    scene: &'a Scene,
    receiver: Option<Running>,
    /// The number of aggregates. On Kafka, each has its own partition.
    aggregates: u8,
    sent: Vec<Sent>,
    applied: Vec<String>,
    applied_in_backup: Vec<String>,
    /// The operations so far, for the failure message.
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

    /// Whether the broker keeps acknowledged messages, so that they can be read again.
    fn is_log(&self) -> bool {
        ["kafka", "nats", "redis"].contains(&self.scene.sink)
    }

    /// Runs a random operation, and returns its description.
    fn step(&mut self) -> &'static str {
        match self.rng.below(20) {
            0 | 1 => {
                if let Some(receiver) = self.receiver.take() {
                    receiver.kill();
                }
                "kill"
            }
            2..=4 => {
                self.ensure_receiver();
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

    fn ensure_receiver(&mut self) {
        if self.receiver.is_none() {
            self.receiver = Some(self.scene.site.receiver());
        }
    }

    fn disturb_broker(&mut self) -> &'static str {
        match self.rng.below(8) {
            0 | 1 => {
                let keep = self.rng.below(3) as usize * 4;
                self.scene.trim(keep);
                self.allow_loss_of_all_but(keep / 2); // a message may have been sent twice
                "trim"
            }
            2 => {
                self.scene.recreate();
                // The new Kafka topic has three partitions again.
                self.aggregates = 3;
                self.allow_loss_of_all_but(0);
                "recreate"
            }
            3 | 4 if self.scene.sink == "kafka" => {
                self.aggregates += 1;
                self.scene.set_partitions(self.aggregates.into());
                "add a partition"
            }
            5 | 6 if self.receiver.is_none() => {
                if self.rng.below(2) == 0 {
                    self.scene.move_group_to_end();
                    "move the group to the end"
                } else {
                    self.scene.move_group_to_start();
                    "move the group to the start"
                }
            }
            _ => {
                self.scene.delete_group();
                "delete the group"
            }
        }
    }

    fn allow_loss_of_all_but(&mut self, last: usize) {
        for sent in self.sent.iter_mut().rev().skip(last) {
            sent.may_be_lost = true;
        }
    }

    fn back_up(&mut self) {
        self.scene.site.back_up();
        self.applied_in_backup = self.applied.clone();
    }

    fn restore(&mut self) {
        // `lose_commits` resets only the rows, and the receiver must read the messages again from the log. Other brokers
        // have forgotten them, so it must report a gap. A receiver that starts later cannot notice reset rows there, so
        // `restore` also recreates tables, as a dump does.
        if self.is_log() {
            self.scene.site.lose_commits();
        } else {
            self.scene.site.restore();
            self.allow_loss_of_all_but(0);
        }
        self.applied = self.applied_in_backup.clone();
    }

    /// Records the aggregate's next message, and returns its name.
    fn record_message(&mut self, aggregate: u8, must_be_dead: bool) -> String {
        let name = format!("{}{}", char::from(b'a' + aggregate), self.sent.len());
        self.sent.push(Sent { name: name.clone(), at: jiff::Timestamp::now(), must_be_dead, may_be_lost: false });
        name
    }

    /// Returns a random message, which may be invalid or unusual, or two copies of a plain one.
    fn odd_message(&mut self) -> Vec<Foreign> {
        let kind = self.rng.below(24);
        let has_position = !["amqp", "rabbitmq"].contains(&self.scene.sink);
        let aggregate = self.rng.below(self.aggregates.into()) as u8;

        // The first four kinds are invalid. The fifth has no id, so it needs one from its position in the broker.
        let is_invalid = kind < 4;
        let lacks_id = kind == 4 && !has_position;
        let name = &self.record_message(aggregate, is_invalid || lacks_id);

        // `foreign` sets the header `message_id`, and `anonymous` sets no id.
        vec![match kind {
            // Invalid: a second id that differs, a sequence number that is no integer, a NUL in the type, and a large body.
            0 => foreign(name).header("id", "42"),
            1 => foreign(name).header("aggregate_seq", "1e3"),
            2 => foreign(name).header("event_type", "a\0b"),
            3 => Foreign { body: vec![b'x'; 200_000], ..foreign(name) },
            4 => anonymous(name),
            5 => Foreign { body: vec![b'x'; 90_000], ..foreign(name) },
            6 => foreign(name).header("trace", b"\0\xff\xfe"),
            // A message keeps this header when it is forwarded from a RabbitMQ stream to an ordinary queue.
            7 => foreign(name).header("x-stream-offset", "7").header("note", "'; --\\ \"🐘"),
            8 => anonymous(name).header("event_id", uuid::Uuid::from_u128(self.rng.next().into()).to_string()),
            9 => anonymous(name).header("message_id", format!("{name}\0é{}", "9".repeat(500))),
            // The body only begins like a CloudEvent or a Kafka Connect envelope, and must pass as opaque bytes.
            10 => Foreign { body: r#"{"specversion": 1, "schema": ["#.into(), ..foreign(name) },
            11 | 12 => return vec![foreign(name); 2],
            _ => foreign(name),
        }]
    }

    fn apply(&mut self) {
        let lease = self.scene.site.take(100);
        if !lease.events.is_empty() {
            self.applied.extend(self.scene.site.complete(lease).split(' ').map(Into::into));
        }
    }

    /// Writes one more message for each aggregate, and waits until those are applied.
    fn catch_up(&mut self) {
        let names = Vec::from_iter((0..self.aggregates).map(|aggregate| self.record_message(aggregate, false)));
        self.scene.write(&names.join(" "));
        self.ensure_receiver();

        let has_caught_up = eventually(|| {
            self.apply();
            names.iter().all(|name| self.applied.contains(name))
        });
        self.require(has_caught_up, "the receiver has stalled");
    }

    /// An assertion whose message includes the run's history and the receiver's log.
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
            let previous = last.insert(&name[..1], number);
            self.require(previous < Some(number), &format!("{name} is repeated or late"));
        }

        let site = &self.scene.site;
        // With `dead = 'skip'`, a dead event is stored in the state `skipped`.
        let dead = site.sql("SELECT headers FROM postbox.queue WHERE state = 'skipped'").concat().concat();
        let gaps = site.folder.json(&["events", "list", "--consumer", "billing", "--type", "postbox.gap", "--json"]);
        let last_gap = gaps[0]["written_at"].as_str().map(|at| at.parse::<jiff::Timestamp>().unwrap());

        let mut lost = 0;
        for Sent { name, at, must_be_dead, may_be_lost } in &self.sent {
            let is_dead = dead.contains(&format!(r#""type":"{name}""#));
            if is_dead || self.applied.contains(name) {
                self.require(is_dead == *must_be_dead, &format!("{name} has the wrong outcome"));
            } else {
                // A gap does not list its messages, so any gap that was stored after the message was sent counts.
                let is_covered_by_gap = last_gap > Some(*at);
                self.require(*may_be_lost && is_covered_by_gap, &format!("{name} is lost"));
                lost += 1;
            }
        }

        let is_loss_possible = self.sent.iter().any(|sent| sent.may_be_lost);
        self.require(last_gap.is_none() || is_loss_possible, "a gap has no cause");
        eprintln!("{}: {} sent, {} applied, {lost} behind gaps", self.history[0], self.sent.len(), self.applied.len());
    }
}
