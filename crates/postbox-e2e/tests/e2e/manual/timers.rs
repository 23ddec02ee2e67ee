//! The manual's recipes for a timeout and a nightly job, with a relay and two replicas of the worker.
//!
//! The recipes are in examples/recipes. `unpaid.py` publishes a delayed event with each order, and cancels the order if it is
//! still unpaid then. `nightly.py` stores a schedule at each start.

use crate::manual::guide::listings;
use crate::support::harness::{Running, until};
use crate::support::site::{Server, Site, extends_site};
use crate::support::terminal::ROOT;
use postbox_testkit::page;
use std::process::{Command, Stdio};

struct Recipe {
    module: &'static str,
    site: Site,
}

extends_site!(Recipe);

impl Recipe {
    fn new(module: &'static str) -> Recipe {
        crate::libraries::prepare("python");

        let site = Site::new(Server::Postgres).without_sink();
        site.folder.ok(&["setup"]);
        site.sql("CREATE TABLE orders (id text PRIMARY KEY, state text)");
        site.sql("CREATE TABLE reports (night text, orders bigint)");
        Recipe { module, site }
    }

    fn python(&self, arguments: &[&str]) -> Running {
        let mut python = Command::new(format!("{ROOT}/clients/python/.venv/bin/python"));
        python.arg("-B").args(arguments).current_dir(format!("{ROOT}/examples/recipes"));
        python.env("DATABASE_URL", &self.url);
        python.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Running::new(python.spawn().unwrap())
    }

    fn start(&self) -> [Running; 3] {
        [self.folder.relay(&[]), self.python(&["-m", self.module]), self.python(&["-m", self.module])]
    }

    /// Runs one line of Python in the transaction `tx`.
    fn commit(&self, line: &str) {
        let begin = "with psycopg.connect(os.environ['DATABASE_URL']) as tx, tx.transaction()";
        let mut process = self.python(&["-c", &format!("from {} import *\n{begin}: {line}", self.module)]);
        assert_eq!(process.wait(), 0, "{}", process.stderr.text());
    }

    fn values(&self, query: &str) -> String {
        self.sql(query).concat().join(" ")
    }

    fn wait_for_inbox(&self, events: usize) {
        until("all have arrived", || self.sql("SELECT 1 FROM postbox.inbox").len() >= events);

        // The events of a new type without a handler are kept aside.
        self.wait_for_sql("SELECT count(*) FROM postbox.queue WHERE state <> 'aside'", "0");
    }
}

#[test]
fn the_pages_code_is_that_of_the_recipes() {
    let recipes = ["examples/recipes/unpaid.py", "examples/recipes/nightly.py"];
    assert_eq!(listings(page("docs/libraries/timers.md"), "python"), recipes.map(page));
}

#[test]
fn python_cancels_only_an_order_that_is_overdue_and_unpaid() {
    let recipe = Recipe::new("unpaid");
    let _running = recipe.start();

    recipe.commit(
        "soon = timedelta(seconds=2); place(tx, 'a'); place(tx, 'b', soon); place(tx, 'c', soon); assert pay(tx, 'b')",
    );
    // The four events are the payment of b, the timeouts of b and c, and the cancellation of c. Order a has 30 minutes.
    recipe.wait_for_inbox(4);
    recipe.commit("assert not pay(tx, 'c')");

    assert_eq!(recipe.values("SELECT state FROM orders ORDER BY id"), "unpaid paid cancelled");
    assert_eq!(recipe.values("SELECT aggregate_id FROM postbox.outbox WHERE event_type = 'order.cancelled'"), "c");
}

#[test]
fn python_runs_a_missed_nightly_job_once() {
    let recipe = Recipe::new("nightly");
    let _running = recipe.start();
    recipe.wait_for_sql("SELECT count(next_at) FROM postbox.schedule", "1");

    recipe.sql("UPDATE postbox.schedule SET since = now() - interval '9 days', next_at = now() - interval '8 days'");
    recipe.wait_for_inbox(1);

    let time_in_berlin = "SELECT (night::timestamptz AT TIME ZONE 'Europe/Berlin')::time FROM reports";
    assert_eq!(recipe.values(time_in_berlin), "03:00:00");
}
