//! Runs a generated service with its README's `postbox run` command, and checks its users' keys and its shutdown. The
//! full tier calls this for each project that it has built.
//!
//! The keys are idempotency keys. A request inserts a row and publishes an event, whose handler adds the row's total to the
//! table `spent`.

use super::Project;
use crate::examples::client::{Response, post_with};
use crate::support::harness::{POSTBOX, Running, until};
use crate::support::site::Site;
use crate::support::toolchains;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::thread;

/// While the table `held` names a table, a write to it for the customer `slow` waits.
const HOLD: &str = "CREATE TABLE held (name text);
CREATE FUNCTION wait_while_held() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  WHILE NEW.customer = 'slow' AND EXISTS (SELECT FROM public.held WHERE name = TG_TABLE_NAME) LOOP
    PERFORM pg_sleep(0.02);
  END LOOP;
  RETURN NEW;
END $$;
CREATE TRIGGER held BEFORE INSERT ON spent FOR EACH ROW EXECUTE FUNCTION wait_while_held();
CREATE TRIGGER held BEFORE INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION wait_while_held()";

const WAITING: &str = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";

/// A built project, whose database and broker are ready.
pub(super) struct Deployment<'a> {
    pub(super) project: &'a Project,
    pub(super) environment: &'a [(&'static str, String)],
    pub(super) site: &'a Site,
    pub(super) table: &'a str,
    pub(super) port: u16,
}

impl Deployment<'_> {
    pub(super) fn check(&self) {
        self.site.sql(&HOLD.replace("{table}", &format!("\"{}\"", self.table)));

        let running = self.start();
        self.applies_the_readmes_request();
        self.scopes_keys_to_the_user();
        self.finishes_its_work(running, "TERM", 143);

        self.finishes_its_work(self.start(), "INT", 130);

        if self.has_worker() {
            self.exits_when_its_worker_fails(self.start());
        }
    }

    fn applies_the_readmes_request(&self) {
        // The section's third shell block is a `curl` command that posts a total of 10 for the customer `ann`.
        let curl = self.project.listings("Run the", "sh")[2].replace(":8080", &format!(":{}", self.port));
        self.project.shell(&format!("{} -sS --fail-with-body", curl.trim_end()));

        until("the README's request is applied", || self.spent("ann") == 10);
    }

    fn scopes_keys_to_the_user(&self) {
        let first = self.create("X-User: bob", "shared", "twin");
        let other_user = self.create("X-User: eve", "shared", "twin");
        let repeated = self.create("X-User: bob", "shared", "twin");
        // Reusing a key with another body is an error only for the same user.
        let other_body = self.create("X-User: joe", "shared", "single");

        for response in [&first, &other_user, &repeated, &other_body] {
            assert_eq!(response.status, "201", "{}", response.body);
        }
        assert_ne!(other_user.body, first.body);
        assert_eq!(repeated.body, first.body);

        // The `Accept` line is a filler for a request without `X-User`.
        for no_user in ["Accept: */*", "X-User: "] {
            assert_eq!(self.create(no_user, "shared", "twin").status, "401", "{no_user}");
        }

        assert_eq!(self.rows("twin"), 2);
        until("each user's event is applied", || self.spent("twin") == 2);
    }

    /// Sends the signal while a request and an event's handler are waiting in the database. A JVM exits with `jvm_code`,
    /// which is 128 plus the signal's number, even after a graceful shutdown.
    fn finishes_its_work(&self, mut running: Running, signal: &str, jvm_code: i32) {
        let rows_before = self.rows("slow");
        until("the earlier events are applied", || self.spent("slow") == rows_before);

        self.site.sql("INSERT INTO held VALUES ('spent')");
        assert_eq!(self.create("X-User: bob", &format!("event-{signal}"), "slow").status, "201");
        until("the handler waits", || self.site.sql(WAITING).len() == 1);

        self.site.sql(&format!("INSERT INTO held VALUES ('{}')", self.table));
        let response = thread::scope(|scope| {
            let client = scope.spawn(|| self.create("X-User: bob", &format!("request-{signal}"), "slow"));
            until("the request waits", || self.site.sql(WAITING).len() == 2);

            running.signal(signal);
            if self.is_java() && self.has_worker() {
                // Spring closes the port only after the worker has stopped.
                self.site.sql("DELETE FROM held WHERE name = 'spent'");
            }
            until("the service refuses connections", || !self.listens());

            self.site.sql("DELETE FROM held");
            client.join().unwrap()
        });

        assert_eq!(response.status, "201", "{}", response.body);
        assert_eq!(running.wait(), if self.is_java() { jvm_code } else { 0 });
        assert_eq!(self.rows("slow"), rows_before + 2);
        // The second request's event commits during the shutdown, so it may be applied only after the next start.
        assert!(self.spent("slow") > rows_before, "the running handler did not commit");
    }

    fn exits_when_its_worker_fails(&self, mut running: Running) {
        self.create("X-User: bob", "last", "last");
        until("the worker runs", || self.spent("last") == 1);

        // The worker cannot continue without postbox's schema, and the service must not keep running without its worker.
        self.site.sql("ALTER SCHEMA postbox RENAME TO missing");
        assert_eq!(running.wait(), 1);
        assert!(!self.listens());

        self.site.sql("ALTER SCHEMA missing RENAME TO postbox");
    }

    fn start(&self) -> Running {
        let commands = self.project.start_commands();
        // With `exec`, the test's signals reach postbox instead of the shell.
        let line = format!("exec '{}' run --setup -- {}", POSTBOX, commands.service);

        let mut shell = toolchains::shell(&line);
        shell.current_dir(self.project.home.file("project")).envs(self.environment.iter().cloned());
        shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        shell.process_group(0); // in a terminal's foreground, postbox does not forward SIGINT
        let mut running = Running::new(shell.spawn().unwrap());

        until("the service listens", || running.has_exited() || self.listens());
        assert!(!running.has_exited(), "{}", running.stdout.text());
        running
    }

    /// Creates a row with a total of 1. `user` is the header line that names the user.
    fn create(&self, user: &str, key: &str, customer: &str) -> Response {
        let headers = format!("{user}\r\nIdempotency-Key: {key}");
        let request = format!(r#"{{"customer": "{customer}", "total": 1}}"#);

        post_with(self.port, &format!("/{}", self.table), &headers, &request).expect("a response")
    }

    fn rows(&self, customer: &str) -> u64 {
        self.number(&format!("SELECT count(*) FROM \"{}\" WHERE customer = '{customer}'", self.table))
    }

    fn spent(&self, customer: &str) -> u64 {
        self.number(&format!("SELECT coalesce(sum(total), 0) FROM spent WHERE customer = '{customer}'"))
    }

    fn number(&self, query: &str) -> u64 {
        self.site.value(query).parse().unwrap()
    }

    fn listens(&self) -> bool {
        TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_ok()
    }

    /// A project with the webhook sink has no worker, because its handler is an HTTP endpoint.
    fn has_worker(&self) -> bool {
        self.project.read("postbox.toml").contains("[receive.")
    }

    fn is_java(&self) -> bool {
        self.project.home.file("project/pom.xml").exists()
    }
}
