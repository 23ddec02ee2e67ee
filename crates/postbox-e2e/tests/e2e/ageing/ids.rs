//! Tests the cases in which an id in the inbox does not mean "already applied": another event has the same id, or the event
//! is still in the queue. The inbox stores a digest beside each id, which distinguishes such events from duplicates.
//!
//! A dead event has failed permanently. The SQL function `accept` records an id in the inbox, and returns whether it is new.
//! A `DeploySite` is a database with an outbox and a queue. Its `apply` acts as a consumer's worker, and returns the types
//! of the applied events. `on_both!` runs each function as a test on PostgreSQL and on MySQL.

use crate::deploys::DeploySite;
use crate::support::harness::until;
use crate::support::site::{Server, on_both};
use postbox_testkit::brokers::redis::{Redis, url};

on_both!(
    another_event_with_a_known_id_is_dead_and_blocks_nothing
    an_id_collision_within_a_batch_is_detected
    a_row_without_a_digest_matches_any_event
    a_digest_outlasts_a_long_wait_in_the_queue
    a_handler_that_calls_accept_loses_no_event
    accept_outside_the_handler_refuses_a_queued_event
);

const ID: &str = "0198c5a2-7b1e-4c3d-9f00-0123456789ab";

/// Each event is a type, an aggregate id and a payload.
fn publish_with_one_id(site: &DeploySite, events: &[[&str; 3]]) {
    let row = |values: &[&str; 3]| format!("('{ID}', '{}', '{}')", site.database, values.join("', '"));

    site.sql(&format!(
        "INSERT INTO postbox.outbox (event_id, aggregate_type, event_type, aggregate_id, payload)
         VALUES {}",
        Vec::from_iter(events.iter().map(row)).join(", ")
    ));
}

/// Has the consumer receive such events from a broker, in one batch. MySQL's outbox would refuse the repeated id.
fn receive_with_one_id(site: &DeploySite, consumer: &str, events: &[[&str; 3]]) {
    let mut broker = redis::Client::open(url(Redis::shared().unwrap().port)).unwrap().get_connection().unwrap();
    for [event_type, aggregate_id, payload] in events {
        let fields = format!(
            "event_id {ID} event_type {event_type} aggregate_type {aggregate_type} aggregate_id {aggregate_id} \
             payload {payload}",
            aggregate_type = site.database
        );
        let mut add = redis::cmd("XADD");
        add.arg(&site.database).arg("*").arg(Vec::from_iter(fields.split(' '))).exec(&mut broker).unwrap();
    }

    let running = site.run(&format!("--config {}", site.broker_file(&[(consumer, "")])));
    // This event marks the end of the batch, so the tests see it too.
    site.publish("later");
    until("all have arrived", || !site.sql("SELECT 1 FROM postbox.queue WHERE event_type = 'later'").is_empty());
    running.stop();
}

#[test]
fn a_job_that_three_replicas_publish_runs_once_on_postgres() {
    let site = DeploySite::new(Server::Postgres);
    publish_with_one_id(&site, &[["job", "a", "1"], ["job", "b", "1"], ["job", "c", "1"]]);
    site.run("--consumer billing").stop();

    let lease = &site.call("take('billing', 1)").unwrap()[0][0];
    site.sql(&format!("CALL postbox.end_lease('{lease}', 'dead', 'a bug', 0)"));
    assert_eq!(site.apply("billing"), "");

    site.postbox("events retry --state dead --yes");
    assert_eq!(site.apply("billing"), "job");
}

#[test]
fn an_id_collision_is_reported_on_postgres() {
    let site = DeploySite::new(Server::Postgres);
    let running = site.run("--consumer billing");

    publish_with_one_id(&site, &[["placed", "1", "1"]]);
    site.wait_for_queued("billing", 1);
    publish_with_one_id(&site, &[["paid", "1", "1"]]);
    running.stderr.wait_for("the ids of other events");
    running.stop();

    assert!(site.postbox("events list --state dead").contains("paid"));
    site.postbox(&format!("events retry --consumer billing --error {ID} --yes"));
    assert_eq!(site.apply("billing"), "placed paid");
}

fn another_event_with_a_known_id_is_dead_and_blocks_nothing(server: Server) {
    let site = DeploySite::new(server);
    receive_with_one_id(&site, "old", &[["placed", "1", "1"]]);
    assert_eq!(site.apply("old"), "placed later");

    // The new name has the digests too. The second delivery is a duplicate of the dead event.
    site.postbox("consumers rename old billing --yes");
    for _ in 0..2 {
        receive_with_one_id(&site, "billing", &[["paid", "1", "1"]]);
        assert_eq!(site.apply("billing"), "later");
    }

    // It may be the same job from another replica, so a retry of all dead events leaves it out.
    let file = site.broker_file(&[("billing", "")]);
    let retry = ["events", "retry", "--consumer", "billing", "--yes", "--config", &file];
    site.folder.run(&retry).failed_with(3, &["the id of another event: 1"]);

    site.sql("UPDATE postbox.queue SET state = 'discarded'");
    site.folder.run(&[&retry[..], &["--state", "discarded"]].concat()).failed_with(3, &["the id of another event"]);
    assert_eq!(site.apply("billing"), "");

    // Its error ends with the id that names it.
    let error = site.value("SELECT error FROM postbox.queue");
    site.folder.ok(&[&retry[..], &[error.rsplit(' ').next().unwrap(), "--state", "discarded"]].concat());
    assert_eq!(site.apply("billing"), "paid");
}

fn an_id_collision_within_a_batch_is_detected(server: Server) {
    let site = DeploySite::new(server);
    // The digest covers the event type and the aggregate, but not the payload. So the second event is a collision, and
    // the third is a duplicate.
    receive_with_one_id(&site, "billing", &[["placed", "1", "1"], ["placed", "2", "1"], ["placed", "1", "2"]]);

    assert_eq!(site.apply("billing"), "placed later");
    assert_eq!(site.sql("SELECT aggregate_id, state FROM postbox.queue_event"), [["2", "dead"]]);
}

fn a_row_without_a_digest_matches_any_event(server: Server) {
    let site = DeploySite::new(server);
    // `accept` gets only the id, and so stores no digest.
    site.sql(&format!("SELECT postbox.accept('billing', '{ID}')"));
    receive_with_one_id(&site, "billing", &[["placed", "1", "1"], ["paid", "1", "1"]]);

    assert_eq!(site.sql("SELECT event_type FROM postbox.queue"), [["later"]]);
}

fn a_digest_outlasts_a_long_wait_in_the_queue(server: Server) {
    let site = DeploySite::new(server);
    // Imitates the inbox's retention, and removes the end marker so that the next batch can wait for its own.
    let forget = "DELETE FROM postbox.inbox; DELETE FROM postbox.queue WHERE event_type = 'later'";
    receive_with_one_id(&site, "billing", &[["placed", "1", "1"]]);
    site.sql("UPDATE postbox.queue SET received_at = received_at - INTERVAL '40' DAY");

    // The receiver must restore the id and digest of an event that has been queued for longer than that retention.
    site.sql(forget);
    receive_with_one_id(&site, "billing", &[["paid", "1", "1"]]);

    // They must also return to the inbox when the event leaves the queue.
    site.sql(forget);
    assert_eq!(site.apply("billing"), "placed");
    receive_with_one_id(&site, "billing", &[["shipped", "1", "1"]]);

    let dead = site.sql("SELECT event_type FROM postbox.queue_event WHERE state = 'dead' ORDER BY id");
    assert_eq!(dead, [["paid"], ["shipped"]]);
}

/// Queues one event with the id [`ID`], and returns its lease.
fn lease_one(site: &DeploySite) -> String {
    publish_with_one_id(site, &[["placed", "1", "1"]]);
    site.run("--consumer billing").stop();

    site.call("take('billing', 1)").unwrap()[0][0].clone()
}

fn accept_sql() -> String {
    format!("SELECT CASE WHEN postbox.accept('billing', '{ID}') THEN 'new' ELSE 'duplicate' END")
}

fn a_handler_that_calls_accept_loses_no_event(server: Server) {
    let site = DeploySite::new(server);
    let lease = lease_one(&site);
    let accept = accept_sql();

    let answers = site.sql(&format!("BEGIN; SELECT postbox.complete('{lease}'); {accept}; {accept}; COMMIT")).concat();
    assert_eq!(site.apply("billing"), "");

    // The id has been in the inbox since the event was queued. PostgreSQL lets the handler's first `accept` replace that
    // row. MySQL answers "duplicate", so the handler may have skipped its work, and the event is kept for a retry.
    if server.is_postgres() {
        assert_eq!(answers[answers.len() - 2..], ["new", "duplicate"]);
    } else {
        assert!(site.postbox(&format!("trace {ID}")).contains("remove that call"));
        site.postbox("events retry --consumer billing --yes");
        assert_eq!(site.apply("billing"), "placed");
    }

    assert!(site.sql("SELECT 1 FROM postbox.queue").is_empty());
    assert_eq!(site.sql("SELECT count(digest) FROM postbox.inbox"), [["1"]]);
}

/// The previous release of a service may still read the broker by itself.
fn accept_outside_the_handler_refuses_a_queued_event(server: Server) {
    let site = DeploySite::new(server);
    lease_one(&site);

    assert_eq!(site.sql(&accept_sql()), [["duplicate"]]);
}
