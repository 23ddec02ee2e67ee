//! The rolling deploys of a service. Each release changes its handlers, and may change how its relays are configured.

use super::Run;
use super::writer::TYPES;
use crate::deploys::replica::{Release, Replica, Setup};
use crate::support::harness::until;
use std::collections::BTreeMap;

/// The services handle this many of the types. A second program and a scheduled worker each have one of the others.
const SERVICE_TYPES: usize = 3;

impl Run<'_> {
    /// The services start one after the other, while events already come. Both must get all of them.
    pub(super) fn deploy_first(&mut self) {
        for service in [0, 0, 1, 1] {
            let name = format!("first{service}");
            self.add_handlers_from(&name, &[TYPES[service]], 0);

            let consumers = BTreeMap::from([(name, vec![TYPES[service]])]);
            self.start(service, &Release { setup: Setup::NoFile, consumers });
            self.writer.publish();
        }

        // The stream has the first handlers' events, so the rest of the first hour may pass.
        until("each service has applied an event", || self.site.sql("SELECT DISTINCT consumer FROM effect").len() == 2);
        if self.pick(3) > 0 {
            println!("seed {}: an hour passes", self.seed);
            self.site.pass_an_hour();
        }
    }

    /// One rolling deploy, with an incident halfway.
    pub(super) fn deploy(&mut self, service: usize) {
        let old = self.services[service][0].release.clone();
        let new = self.change(service, old.clone());
        let incident = self.pick(4);
        let ending = ["completed", "completed", "completed", "rolled back", "rolled back for long"][self.pick(5)];
        println!("seed {}: service {service}, {new:?}, incident {incident}, {ending}", self.seed);

        self.replace(service, 0, &new);
        match incident {
            0 => self.restart(service, 0, Replica::stop),
            1 => self.kill_leader(),
            _ => {}
        }

        // `replace` appends the new replica, so index 0 is now the remaining old replica, and index 1 the new one.
        if ending == "completed" {
            return self.replace(service, 0, &new);
        }
        self.replace(service, 1, &old);

        if ending == "rolled back for long" {
            self.pass_months(2);
            (0..2).for_each(|_| self.replace(service, 0, &new));
        }
    }

    /// Returns the next release. It may have another setup, and adds or removes a consumer or an event type.
    fn change(&mut self, service: usize, mut release: Release) -> Release {
        let event_type = TYPES[self.pick(SERVICE_TYPES)];
        if self.pick(3) > 0 {
            release.setup = [Setup::NoFile, Setup::File, Setup::Routed(self.pick(2)), Setup::Broker][self.pick(4)];
        }

        if self.writer.has_further_type() && self.pick(3) == 0 {
            return self.introduce_type(service, release);
        }

        let second = format!("second{service}");
        if self.pick(2) == 0 {
            if release.consumers.remove(&second).is_none() {
                release.consumers.insert(second, vec![event_type]);
            }
            return release;
        }

        for (name, types) in &mut release.consumers {
            if self.owner(name, event_type) != *name {
                continue;
            }

            if !types.contains(&event_type) {
                types.push(event_type);
            } else if types.len() > 1 {
                types.retain(|name| *name != event_type);
            }
        }
        release
    }

    /// The release publishes a new type before its workers start. Its handler is in the first consumer, or in a new one.
    fn introduce_type(&mut self, service: usize, mut release: Release) -> Release {
        let event_type = self.writer.introduce_type();
        let first = release.consumers.keys().next().unwrap().clone();

        // A release that changes the routes too can only start from now.
        release.setup = self.services[service][0].release.setup;
        let has_routes = self.services.iter().flatten().any(|replica| replica.release.setup != Setup::NoFile);
        let name = if has_routes || self.pick(2) == 0 { first } else { format!("of_{event_type}") };

        release.consumers.entry(name.clone()).or_default().push(event_type);
        self.add_handlers_from(&name, &[event_type], 0);
        self.publish_events();
        release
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
}
