//! Read models in the seeded deploys. They get the whole history by a backfill or a rebuild, and their handlers publish.

use super::Run;
use crate::deploys::worker::Program;

const PREFIX: &str = "search";

/// The consumer's code. Only the handlers of a read model publish.
pub(super) fn program_of(name: &str, types: &[&'static str]) -> Program {
    Program { publishes: name.starts_with(PREFIX), ..Program::new(name, types) }
}

impl Run<'_> {
    /// The user asks for the history only after the deploy, and perhaps after the read model has applied newer events.
    pub(super) fn backfill_read_model(&mut self) {
        let name = self.deploy_read_model();
        if self.pick(2) == 0 {
            self.answer();
        }
        self.publish_events();

        let backfill = self.site.folder.run(&["consumers", "add", &name, "--since", "all", "--yes"]);
        println!("seed {}: {}{}", self.seed, backfill.stdout, backfill.stderr);

        if backfill.code == Some(0) {
            return self.oracle.require_history(&name, self.writer.next_number());
        }

        backfill.failed_with(1, &[&format!("postbox consumers rebuild {name}")]);
        self.rebuild(&name);
    }

    pub(super) fn rebuild_read_model(&mut self) {
        let name = match &self.read_model {
            Some((name, _)) => name.clone(),
            None => self.deploy_read_model(),
        };

        self.answer();
        self.publish_events();
        self.rebuild(&name);
    }

    /// Replaces the previous read model's worker, and returns the new name. One of its types is new, if any is left.
    fn deploy_read_model(&mut self) -> String {
        let name = format!("{PREFIX}{}", self.step);
        let second_type = if self.writer.has_further_type() { self.writer.introduce_type() } else { "shipped" };
        let types = ["placed", second_type];
        self.publish_events();

        self.read_model = Some((name.clone(), program_of(&name, &types).start(self.site)));
        self.add_handlers(&name, &types);
        name
    }

    /// Follows the manual's recipe for a script.
    fn rebuild(&mut self, name: &str) {
        self.site.postbox(&format!("pause {name}"));
        self.site.sql(&format!("DELETE FROM effect WHERE consumer = '{name}'"));

        let output = self.site.postbox(&format!("consumers rebuild {name} --yes"));
        println!("seed {}: {output}", self.seed);

        self.site.postbox(&format!("resume {name}"));
        self.oracle.require_history(name, self.writer.next_number());
    }
}
