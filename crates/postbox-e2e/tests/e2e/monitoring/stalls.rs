//! Stalls that only the running relay can detect. The commands and the dashboard read the error from its lease.
//!
//! The lease is the database row that lets one relay send. `not_ready` waits until `/readyz` has the given reason and words,
//! and the log, `status`, `check` and the dashboard agree.

use crate::monitoring::{not_ready, ready};
use crate::support::site::{Server, Site};

#[test]
fn a_failing_write_is_reported_everywhere_full_tier() {
    let outbox = Site::outbox(Server::Postgres);
    let relay = outbox.folder.leading_relay();

    // The relay can no longer save its position in the outbox.
    outbox.sql(
        "CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''frozen for the audit''; END';
         CREATE TRIGGER no BEFORE INSERT ON postbox.cursor FOR EACH ROW EXECUTE FUNCTION no()",
    );
    outbox.publish("order.placed");
    not_ready(&relay, "database", &["frozen for the audit"]);

    outbox.sql("DROP TRIGGER no ON postbox.cursor");
    outbox.wait_for_status("pending", 0);
    outbox.folder.ok(&["check"]);
    ready(&relay);
}

#[test]
fn a_missing_destination_is_reported_everywhere_full_tier() {
    use postbox_testkit::brokers::redis::{Redis, url};

    let outbox = Site::outbox(Server::Sqlite);
    let server = Redis::shared().unwrap();
    // The Redis stream `later` does not exist, and by default the sink does not create it. With only one attempt allowed,
    // the events would be dead if a missing destination used an attempt.
    outbox.write_config(&format!(
        "[stream.main]\nsink = 'redis'\nroutes = [{{ topic = 'later' }}]\nretry.attempts_max = 1\nredis.url = {:?}",
        url(server.port)
    ));

    let relay = outbox.folder.leading_relay();
    for aggregate in ["1", "2"] {
        outbox.folder.ok(&["publish", "order", aggregate, "order.placed", "0"]);
    }
    not_ready(&relay, "destination", &["does not exist", "without using up attempts"]);

    // Redis has no command that only creates a stream, so this creates a consumer group along with it.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(server.run::<()>("XGROUP CREATE later readers $ MKSTREAM")).unwrap();
    outbox.wait_for_status("retry", 0);
    assert_eq!(runtime.block_on(server.run::<usize>("XLEN later")).unwrap(), 2);
    outbox.folder.ok(&["check"]);
}
