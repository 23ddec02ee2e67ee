//! What happens between two deploys of the seeded test: other programs, failing handlers and killed relays.

use super::Run;
use super::writer::TYPES;
use crate::deploys::oracle::numbers;
use crate::deploys::replica::Replica;
use crate::deploys::worker::Program;
use crate::support::harness::eventually;
use postbox::worker::QueuedEvent;
use std::sync::Arc;

/// This many events fail before the healthy ones, and as many after them. A worker that tries one failing event each second
/// does not get through them before the deadline.
const FAILING_EVENTS: usize = 200;
const HEALTHY_EVENTS: usize = 5;

#[derive(Clone, Copy, Debug)]
enum Disturbance {
    SecondProgram,
    Scheduled,
    Laptop,
    Nightly,
    Idle,
    Rename,
    Split,
    Backfill,
    Rebuild,
    KilledRelays,
    FailingEvents,
}

/// A split has the most variants, so it is drawn twice as often.
const DISTURBANCES: [Disturbance; 12] = [
    Disturbance::SecondProgram,
    Disturbance::Scheduled,
    Disturbance::Laptop,
    Disturbance::Nightly,
    Disturbance::Idle,
    Disturbance::Rename,
    Disturbance::Split,
    Disturbance::Split,
    Disturbance::Backfill,
    Disturbance::Rebuild,
    Disturbance::KilledRelays,
    Disturbance::FailingEvents,
];

impl Run<'_> {
    /// Something other than a deploy happens, mostly to the service's first consumer.
    pub(super) fn disturb(&mut self, service: usize) {
        let release = self.services[service][0].release.clone();
        let (name, types) = release.consumers.first_key_value().unwrap();

        let disturbance = DISTURBANCES[self.pick(DISTURBANCES.len())];
        println!("seed {}: {disturbance:?}, beside {name}", self.seed);

        match disturbance {
            Disturbance::SecondProgram => self.deploy_second_program(service, &self.owner(name, "refunded")),
            Disturbance::Scheduled => {
                self.schedule_job(&self.owner(name, "archived"));
                self.let_time_pass();
            }
            Disturbance::Laptop => {
                self.services[service].drain(..).for_each(Replica::stop);
                self.run_laptop(name, types[0]);
                self.let_time_pass();
                (0..2).for_each(|_| self.start(service, &release));
            }
            Disturbance::Nightly => self.release_nightly_handler(),
            Disturbance::Idle => self.let_time_pass(),
            Disturbance::Rename => self.rename(service),
            Disturbance::Split => self.split(service),
            Disturbance::Backfill => self.backfill_read_model(),
            Disturbance::Rebuild => self.rebuild_read_model(),
            Disturbance::KilledRelays => self.kill_relays(),
            Disturbance::FailingEvents => self.fail_many_events(),
        }
    }

    fn deploy_second_program(&mut self, service: usize, name: &str) {
        for _ in 0..2 {
            self.second_programs[service] = None;
            self.let_time_pass();
            self.second_programs[service] = Some(Program::new(name, &["refunded"]).start(self.site));
            self.add_handlers(name, &["refunded"]);
        }
    }

    pub(super) fn schedule_job(&mut self, name: &str) {
        self.run_once(&Program::new(name, &["archived"]));
        self.add_handlers(name, &["archived"]);
    }

    /// A developer runs one handler with another policy while the service is down. The run may lack a relay, and say so.
    fn run_laptop(&self, name: &str, event_type: &'static str) {
        let program = Program::new(name, &[event_type]).with_policy(|policy| policy.dead_blocks(false));

        if let Err(error) = program.try_run_once(self.site) {
            println!("seed {}: the laptop has ended with: {error}", self.seed);
        }
    }

    /// The consumer `nightly` has no permanent worker. A new handler must get the events between its release and its first run.
    fn release_nightly_handler(&mut self) {
        if !self.consumers.contains_key("nightly") {
            self.run_once(&Program::new("nightly", &TYPES[..1]));
        }

        let handlers_before = self.consumers.get("nightly").map_or(1, |types| types.len());
        let types = &TYPES[..=handlers_before];

        self.add_handlers("nightly", types);
        self.let_time_pass();
        self.run_once(&Program::new("nightly", types));
    }

    /// Kills all relays while events are on their way. The workers go on.
    fn kill_relays(&mut self) {
        for _ in 0..2 {
            for _ in 0..3 {
                self.writer.publish();
            }
            self.services.iter_mut().flatten().for_each(Replica::kill_relay);

            self.writer.publish();
            for replica in self.services.iter_mut().flatten() {
                replica.restart_relay(self.site);
            }
        }
    }

    /// The mails of many customers fail, and a few other customers' mails lie between them. The worker that
    /// `verify` starts applies them all.
    fn fail_many_events(&mut self) {
        let service = |event: &QueuedEvent| match event.aggregate_id.starts_with("failing") {
            true => Err(std::io::Error::other("the mailbox is full").into()),
            false => Ok(()),
        };
        let program = Program { service: Some(Arc::new(service)), ..Program::new("mailer", &["mailed"]) };

        let _worker = program.start(self.site);
        self.add_handlers("mailer", &["mailed"]);

        let step = self.step;
        let healthy = FAILING_EVENTS..FAILING_EVENTS + HEALTHY_EVENTS;
        let aggregates = Vec::from_iter((0..healthy.end + FAILING_EVENTS).map(|index| {
            let kind = if healthy.contains(&index) { "healthy" } else { "failing" };
            format!("{kind}-{step}-{index}")
        }));
        let first = self.writer.publish_for("mailed", &aggregates);

        // These must wait for the failing events of their aggregates.
        self.writer.publish_for("mailed", &aggregates[..HEALTHY_EVENTS]);

        let applied = format!("SELECT number FROM effect WHERE consumer = 'mailer' AND number >= {first}");
        let mut report = String::new();
        let is_applied = eventually(|| {
            if numbers(self.site, &applied).len() >= HEALTHY_EVENTS {
                return true;
            }

            report = self.follow_all_hints();
            false
        });
        assert!(is_applied, "seed {}: healthy events wait for other aggregates\n{report}", self.seed);
    }
}
