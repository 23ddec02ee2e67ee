//! Renames and splits in the seeded deploys. Only the code and the files get the new names, and the user waits to be asked.

use super::Run;
use crate::deploys::replica::{Release, Replica};
use crate::deploys::worker::{Program, first_name};
use crate::support::harness::until;

/// What only the user knows: these new names are an older consumer.
pub(super) struct Rename {
    old: String,
    new: Vec<String>,
}

impl Run<'_> {
    pub(super) fn rename(&mut self, service: usize) {
        let mut release = self.services[service][0].release.clone();
        let (old, types) = release.consumers.pop_first().unwrap();
        let new = format!("{old}_");

        let all_types = self.consumers.remove(&old).unwrap();
        self.consumers.insert(new.clone(), all_types);
        release.consumers.insert(new.clone(), types);

        self.renames.push(Rename { old, new: vec![new] });
        self.roll_out(service, &release);
    }

    /// Gives the handlers of the service's first consumer to two new names, or to the old name and a new one.
    pub(super) fn split(&mut self, service: usize) {
        let before = self.services[service][0].release.clone();
        let old = before.consumers.keys().next().unwrap().clone();

        if self.oracle.is_split(&old) {
            return self.rename(service);
        }
        if self.consumers[&old].len() == 1 {
            self.schedule_job(&old);
        }

        let mut names = ["a", "b"].map(|part| format!("{}__{}{part}", first_name(&old), self.step));
        if self.pick(2) == 0 {
            names[0].clone_from(&old);
        }

        let all_types = Vec::from_iter(self.consumers.remove(&old).unwrap());
        let (first_types, second_types) = all_types.split_at(1 + self.pick(all_types.len() - 1));

        let mut release = before.clone();
        release.consumers.remove(&old);
        release.consumers.insert(names[0].clone(), first_types.to_vec());
        release.consumers.insert(names[1].clone(), second_types.to_vec());
        println!("seed {}: {old} is split into {names:?}, with {first_types:?} and {second_types:?}", self.seed);

        self.oracle.split(self.site, &old, first_types);
        self.renames.push(Rename { old: old.clone(), new: names.to_vec() });
        self.roll_out(service, &release);
        self.answer();

        if self.pick(3) == 0 {
            self.publish_events();
            self.undo_split(&names[1], &old);

            self.consumers.retain(|name, _| !names.contains(name));
            self.merged_parts.extend(names.into_iter().filter(|name| *name != old));
            self.consumers.insert(old, all_types.into_iter().collect());
            self.roll_out(service, &before);
        }
    }

    /// Runs the command with which a split is undone before a rollback.
    fn undo_split(&mut self, part: &str, old: &str) {
        println!("seed {}: the split of {old} is rolled back", self.seed);
        let undo = format!("consumers rename {part} {old} --yes");
        let first_try = self.site.folder.run(&Vec::from_iter(undo.split(' ')));

        if first_try.code != Some(0) {
            println!("seed {}: {}", self.seed, first_try.stderr);
            first_try.failed_with(1, &["--allow-late"]);

            self.oracle.request_unapplied(self.site, old);
            self.site.postbox(&format!("{undo} --allow-late"));
        }
        self.oracle.merge(old, self.writer.next_number());
    }

    /// Deploys other names, either side by side with the old ones or after a stop.
    fn roll_out(&mut self, service: usize, release: &Release) {
        self.second_programs[service] = None;

        if self.pick(3) > 0 {
            return (0..2).for_each(|_| self.replace(service, 0, release));
        }

        println!("seed {}: the service stops first", self.seed);
        self.services[service].drain(..).for_each(Replica::stop);
        self.publish_events();
        (0..2).for_each(|_| self.start(service, release));
    }

    /// Answers each consumer that waits. Only the user knows whether it is an older one under a new name.
    pub(super) fn answer(&mut self) {
        let waiting = "SELECT consumer FROM postbox.queue_consumer WHERE may_replace IS NOT NULL ORDER BY consumer";

        for name in self.site.sql(waiting).concat() {
            // One command answers for all parts of a split.
            if self.merged_parts.contains(&name) || !self.site.sql(waiting).concat().contains(&name) {
                continue;
            }

            let answer = match self.renames.extract_if(.., |rename| rename.new.contains(&name)).next() {
                Some(Rename { old, new }) => format!("consumers rename {old} {} --yes", new.join(" ")),
                None => format!("consumers add {name} --yes"),
            };
            println!("seed {}: {answer}", self.seed);
            until("the answer is accepted", || self.try_answer(&name, &answer));
        }
    }

    /// A process that has stopped may count as running for a moment. The hint then says to repeat the command.
    fn try_answer(&self, name: &str, answer: &str) -> bool {
        let exited = self.site.folder.run(&Vec::from_iter(answer.split(' ')));
        if exited.code == Some(0) {
            return true;
        }

        println!("seed {}: {}", self.seed, exited.stderr);
        if exited.stderr.contains("start each consumer that has taken over handlers") {
            // Another program or an earlier release has had further handlers, which now have the new name too.
            drop(Program::new(name, &Vec::from_iter(self.consumers[name].clone())).start(self.site));
        } else {
            exited.failed_with(1, &["an older one still runs", "repeat the command"]);
        }
        false
    }
}
