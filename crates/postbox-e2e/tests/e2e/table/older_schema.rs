//! This release on older side tables, and on an older outbox on MySQL: a relay waits for `postbox setup`, and then goes on.

use crate::support::site::{Server, Site};

const UPGRADE_STEP: [&str; 3] = ["this release of postbox needs version", "`postbox setup`", "Upgrading from 0.7.0"];

/// Takes the outbox on MySQL back to version 2, which release 0.6.0 installs.
const DOWNGRADE_MYSQL_OUTBOX: &str = "
    DROP PROCEDURE postbox.publish;
    DROP PROCEDURE postbox.lock_aggregate;
    DROP PROCEDURE postbox.check_owner;
    DELETE FROM postbox.migration WHERE part = 'outbox' AND version >= 3";

/// Takes the side tables back to before the version that stores a baseline.
fn downgrade_side_tables(site: &Site) {
    let baseline_version = if site.server.is_postgres() { 4 } else { 3 };

    site.sql(&format!(
        "ALTER TABLE postbox.table_lease DROP COLUMN baseline, DROP COLUMN destinations;
         DELETE FROM postbox.migration WHERE part = 'table_source' AND version >= {baseline_version}"
    ));
}

/// The source has a pending event of the type `placed`. `subject` is how the error names the older part.
fn assert_waits_for_setup(site: &Site, subject: &str) {
    let relay = site.folder.relay(&[]);
    let line = relay.stderr.wait_for(subject);
    assert!(UPGRADE_STEP.iter().all(|words| line.contains(words)), "{line}");

    site.folder.check(3, &UPGRADE_STEP);
    site.folder.run(&["status"]).failed_with(1, &UPGRADE_STEP);
    site.folder.ok(&["repair", "--yes"]);
    assert_eq!(relay.stdout.text(), "");

    site.folder.ok(&["setup"]);
    relay.stdout.wait_for("placed");
    relay.stop();
}

#[test]
fn postgres_a_relay_waits_for_the_side_tables() {
    let site = Site::new(Server::Postgres);
    site.sql(
        "CREATE TABLE event (
           id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload json,
           created_at timestamptz DEFAULT now(), published_at timestamptz);
         INSERT INTO event (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'placed', '{}')",
    );
    site.write_config("source = { type = 'table', table = { name = 'event' } }");
    site.folder.ok(&["setup"]);
    downgrade_side_tables(&site);

    assert_waits_for_setup(&site, "the side tables have version 3");
}

#[test]
fn mysql_a_relay_waits_for_the_side_tables() {
    let site = Site::outbox(Server::MySql);
    downgrade_side_tables(&site);
    site.publish("placed");

    assert_waits_for_setup(&site, "the side tables have version 2");
}

#[test]
fn mysql_a_relay_waits_for_the_outbox() {
    let site = Site::outbox(Server::MySql);
    site.sql(DOWNGRADE_MYSQL_OUTBOX);
    site.publish("placed");

    assert_waits_for_setup(&site, "the outbox has version 2");
}

/// `run` asks the side tables whether the stream has had a sink, before it changes anything.
#[test]
fn mysql_run_migrates_by_itself_on_request() {
    let site = Site::outbox(Server::MySql).without_sink();
    site.sql(DOWNGRADE_MYSQL_OUTBOX);
    downgrade_side_tables(&site);

    site.folder.ok(&["run", "--setup", "--consumer", "mail", "--", "/bin/true"]);
    site.folder.ok(&["status"]);
}
