//! This release on the outbox of release 0.7.0 waits for the migration.

use crate::support::lease;
use crate::support::site::{Server, Site};
use postbox::schema::{POSTGRES, Part, SQLITE};
use std::time::Duration;

pub(crate) const OUTDATED: &str = "but this release of postbox needs version";

/// The script that installs the PostgreSQL outbox of release 0.7.0.
pub(crate) fn released_script(schema: &str) -> String {
    let released = Part { steps: &POSTGRES[0].steps[..9], ..POSTGRES[0] };
    let week = Duration::from_secs(7 * 86_400);

    postbox_sources::postgres::migrate::script(schema, &released, week).unwrap() + &plain_publish(schema)
}

/// The older migrations lack `publish`, because a later one has replaced it. This function stands in for theirs.
pub(super) fn plain_publish(schema: &str) -> String {
    let newest = POSTGRES[0].steps[9].sql(schema);
    let schema = postbox::schema::quote(schema);

    let (_, rest) = newest.split_once(&format!("FUNCTION {schema}.publish(")).unwrap();
    let (parameters, _) = rest.split_once("RETURNS").unwrap();
    format!(
        "CREATE FUNCTION {schema}.publish({parameters} RETURNS uuid LANGUAGE sql AS $$
           INSERT INTO {schema}.outbox (aggregate_type, aggregate_id, event_type, payload, event_id)
           VALUES ($1, $2, $3, $4, coalesce($7, gen_random_uuid()))
           RETURNING event_id
         $$;"
    )
}

fn older_site(server: Server) -> Site {
    let site = Site::new(server).env(lease::VARIABLE, lease::LONG);

    if server.is_postgres() {
        site.sql(&released_script("postbox"));
    } else {
        let released = Part { steps: &SQLITE[0].steps[..3], ..SQLITE[0] };
        let file = rusqlite::Connection::open(site.folder.file("postbox.db")).unwrap();
        file.execute_batch(&postbox_sources::sqlite::script("postbox", &released)).unwrap();
    }

    // No route matches any other type, so such an event becomes dead.
    site.write_config("[stream.main]\nsink = 'stdout'\nroutes = [{ event_type = 'good', topic = 't' }]\n");
    site
}

fn a_relay_waits_for_setup(server: Server) {
    let site = older_site(server);
    let event_id = site.publish("good");
    site.publish("bad");

    let relay = site.folder.relay(&[]);
    let line = relay.stderr.wait_for(OUTDATED);
    assert!(line.contains("`postbox setup`") && line.contains("Upgrading from 0.7.0"), "{line}");

    site.folder.run(&["status"]).failed_with(1, &[OUTDATED]);
    site.check_reports(&[OUTDATED, "postbox setup"]);
    site.folder.ok(&["repair", "--yes"]);
    assert_eq!(relay.stdout.text(), "");

    site.folder.ok(&["setup"]);
    relay.stdout.wait_for(&event_id);
    site.wait_for_status("dead", 1);
    relay.stop();

    let held = site.sql("SELECT event_type, delivery, state, died_under FROM postbox.held_event WHERE NOT is_poison");
    assert_eq!(held, [["bad", "first", "dead", "block"]]);
}

#[test]
fn postgres_a_relay_waits_for_setup() {
    a_relay_waits_for_setup(Server::Postgres);
}

#[test]
fn sqlite_a_relay_waits_for_setup() {
    a_relay_waits_for_setup(Server::Sqlite);
}

/// Before it migrates, the command asks the outbox whether the stream has had a sink.
#[test]
fn postgres_run_migrates_an_older_outbox() {
    let site = older_site(Server::Postgres);
    site.write_config("");

    let run = site.folder.ok(&["run", "--setup", "--consumer", "mail", "--", "/bin/echo", "started"]);
    assert_eq!(run.stdout, "started\n");
}
