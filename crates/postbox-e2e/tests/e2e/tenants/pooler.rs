//! Tests `tenants.connections_max` behind PgBouncer. The pooler keeps connections to each tenant's database, so it exceeds
//! that budget unless it has a limit of its own. The listing must leave nothing in a pooler's sessions.

use super::{Layout, Platform, delivered};
use crate::support::harness::until;
use postbox_testkit::services::{PgBouncer, PgBouncerPair};

const TENANTS: [&str; 5] = ["a", "b", "c", "d", "e"];
const BUDGET: usize = 8;

impl Platform {
    /// Puts a pooler in session mode in front of the tenants. `users` is the section `[users]` of its configuration.
    fn behind_pooler(self, users: &str) -> (Platform, PgBouncer) {
        let port = self.postgres().port();
        let settings = format!("auth_type = trust\n[databases]\n* = host=127.0.0.1 port={port}\n[users]\n{users}\n");
        let pooler = PgBouncer::start_with_settings(port, "session", &settings).unwrap();

        // The relay replaces `{tenant}`. Each tenant's database is named after the main one, as in `MAIN_a`.
        let url = pooler.url(&self.database("{tenant}"));
        (Platform { site: self.site.env("POSTBOX__TENANTS__URL", &url), ..self }, pooler)
    }

    /// Counts the server's connections to the tenants' databases, including a pooler's idle ones.
    fn server_connections(&self) -> usize {
        let count = format!(
            "SELECT count(*)
             FROM pg_stat_activity
             WHERE datname LIKE '{}\\_%' AND backend_type = 'client backend'",
            self.site.database
        );
        self.sql(&count).parse().unwrap()
    }

    fn deliver_one_event_each(&self) {
        for tenant in TENANTS {
            self.publish(tenant, 1);
        }

        let relay = self.folder.relay(&[]);
        // `delivered` lists the messages as `TENANT:PAYLOAD`.
        assert_eq!(delivered(&relay, TENANTS.len()), "a:1 b:1 c:1 d:1 e:1");
        relay.stop();
    }
}

#[test]
fn the_hint_of_check_keeps_a_pooler_within_the_budget() {
    let platform = Platform::new(Layout::Databases);
    platform.configure(&format!("connections_max = {BUDGET}"), "");
    platform.add(&TENANTS);
    assert!(!platform.folder.ok(&["check"]).stdout.contains("max_user_connections"));

    let (platform, unlimited) = platform.behind_pooler("");
    platform.deliver_one_event_each();
    // The relay has stopped, so these are the connections that the pooler keeps idle.
    assert!(platform.server_connections() > BUDGET);

    let report = platform.folder.ok(&["check"]).stdout;
    assert!(report.contains(&format!("WARN  127.0.0.1:{} is a pooler", unlimited.port())), "{report}");
    // The hint quotes a line for PgBouncer's `[users]` section in backticks. The second pooler uses it unchanged.
    let setting = report.split('`').find(|quoted| quoted.contains("max_user_connections")).unwrap();
    drop(unlimited);
    until("the pooler's connections have closed", || platform.server_connections() == 0);

    let (platform, _limited) = platform.behind_pooler(setting);
    platform.deliver_one_event_each();
    platform.folder.ok(&["check"]);

    // The server lists a connection for a moment after the pooler has closed it. An idle one stays for minutes.
    until("the connections are within the budget", || platform.server_connections() <= BUDGET);
}

#[test]
fn nothing_stays_on_the_sessions_of_two_poolers() {
    let platform = Platform::new(Layout::Schemas);
    platform.add(&TENANTS);

    let poolers = PgBouncerPair::start(platform.postgres().port()).unwrap();
    let url = poolers.url(&platform.site.database);
    let platform = Platform { site: platform.site.env("DATABASE_URL", &url), ..platform };

    platform.deliver_one_event_each();
    platform.folder.check(0, &["own_session=true"]);
    assert_eq!(poolers.leftovers(&platform.site.database).unwrap(), [""; 0]);
}
