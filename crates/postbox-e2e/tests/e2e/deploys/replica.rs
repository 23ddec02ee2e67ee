//! One replica of a service: a relay, and a worker for each of its consumers.
//!
//! A worker declares its consumer by storing its name and event types in the database, so that relays fill its queue.

use super::DeploySite;
use super::worker::{Program, Worker};
use crate::support::harness::Running;
use std::collections::BTreeMap;

/// How a relay is configured: without a file, with a file whose sink is the queue, or with one whose sink is a broker.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Setup {
    NoFile,
    File,
    /// Like `File`, with a route to the topic of this number, which is the only one that its consumers read.
    Routed(usize),
    Broker,
}

/// One version of the service, as it is deployed.
#[derive(Clone, Debug)]
pub(super) struct Release {
    pub(super) setup: Setup,
    /// Each consumer, with the event types that it has handlers for.
    pub(super) consumers: BTreeMap<String, Vec<&'static str>>,
}

pub(super) struct Replica {
    pub(super) release: Release,
    /// A unique name, which its relay also has.
    pub(super) name: String,
    relay: Running,
    _workers: Vec<Worker>,
}

impl Replica {
    /// Returns once its workers have declared their consumers. A relay without a file may be refused, and exit.
    pub(super) fn start(site: &DeploySite, release: &Release) -> Replica {
        let name = postbox_testkit::unique_name("replica");
        let relay = spawn_relay(site, release, &name);

        let process = uuid::Uuid::now_v7();
        let programs = release.consumers.iter().map(|(name, types)| Program { process, ..Program::new(name, types) });
        let workers = programs.map(|program| program.start(site)).collect();

        relay.stderr.wait_for("relay: stream main");
        Replica { release: release.clone(), name, relay, _workers: workers }
    }

    /// Stops the relay gracefully. Dropping a replica kills its relay instead.
    pub(super) fn stop(mut self) {
        if !self.relay.has_exited() {
            self.relay.signal("TERM");
            self.relay.wait();
        }
        println!("{}:\n{}", self.name, self.relay.stderr.text());
    }

    /// Kills only the relay, so the workers go on.
    pub(super) fn kill_relay(&mut self) {
        if self.has_relay() {
            self.relay.signal("KILL");
            self.relay.wait();
        }
    }

    pub(super) fn restart_relay(&mut self, site: &DeploySite) {
        self.relay = spawn_relay(site, &self.release, &self.name);
        self.relay.stderr.wait_for("relay: stream main");
    }

    pub(super) fn has_relay(&mut self) -> bool {
        !self.relay.has_exited()
    }
}

fn spawn_relay(site: &DeploySite, release: &Release, name: &str) -> Running {
    let keys = Vec::from_iter(release.consumers.iter().map(|(name, types)| (name, format!("event_types = {types:?}"))));
    let tables = Vec::from_iter(keys.iter().map(|(name, keys)| (name.as_str(), keys.as_str())));

    let mut command = site.folder.command(&["relay"]);
    match release.setup {
        Setup::NoFile => &mut command,
        Setup::File => command.args(["--config", &site.queue_file(&tables)]),
        Setup::Routed(number) => {
            let stream = format!("sink = 'queue'\nroutes = [{{ topic = 'topic{number}' }}]");
            let origin = format!("from = 'queue'\ntopics = ['topic{number}']");
            command.args(["--config", &site.file(&stream, &origin, &tables)])
        }
        Setup::Broker => command.args(["--config", &site.broker_file(&tables)]),
    };

    site.folder.spawn(command.env("POSTBOX__RELAY__NAME", name).env("POSTBOX__HTTP__LISTEN", "off"))
}
