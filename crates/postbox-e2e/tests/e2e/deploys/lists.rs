//! Tests that a consumer's types and topics only grow, until a command or a migration removes one.
//!
//! `deliver` publishes one event per word, with that type, and waits for the relay. `apply` acts as a worker in SQL.

use super::DeploySite;
use super::handlers::{mail, site_with_relay};
use crate::support::harness::until;
use crate::support::hints::follow_hint;
use crate::support::site::{Server, on_all_servers};
use serde_json::{Value, json};
use sqlx::{Connection, MySqlConnection, raw_sql};

on_all_servers! {
    add_only_adds
    the_hint_removes_a_dropped_handlers_type
    the_hint_works_for_a_type_that_no_list_has
    a_migration_replaces_the_list
    a_worker_in_sql_gets_only_the_latest_list
    a_topic_that_leaves_the_file_stays_until_the_hint_is_followed
    a_files_first_list_neither_drops_nor_holds_up_events
    a_bad_removal_changes_nothing
    a_type_may_have_any_characters
}

fn listed(site: &DeploySite, key: &str) -> Value {
    site.folder.json(&["consumers", "--json"])[0][key].clone()
}

fn add_only_adds(server: Server) {
    let site = DeploySite::new(server);
    site.postbox(&format!("consumers add mail --type a --topic {} --yes", site.database));
    site.postbox("consumers add search --yes");
    let _relay = site.lead("");

    assert!(site.postbox("consumers add mail --type b --topic other --yes").contains("gets the types a, b"));
    assert!(
        site.postbox("consumers add search --type b --topic other --yes").contains("keeps all types of all topics")
    );
    site.pass_a_month();
    site.deliver("a b c");
    assert_eq!(["mail", "search"].map(|name| site.apply(name)), ["a b", "a b c"]);

    let refused = site.folder.run(&["consumers", "remove", "search", "--type", "c", "--yes"]);
    site.follow(&refused.stderr, "gets all types", "");
    site.deliver("a b c");
    assert_eq!(site.apply("search"), "b");
}

fn the_hint_removes_a_dropped_handlers_type(server: Server) {
    let (site, _relay) = site_with_relay(server);
    mail(&["placed", "paid"]).run_once(&site);
    let _worker = mail(&["placed"]).start(&site);
    site.deliver("paid placed");
    site.let_events_step_aside();
    site.wait_for_effects("placed");

    assert!(
        site.postbox("consumers remove mail --type paid --dry-run").contains("1 stored events will not be applied")
    );
    site.wait_for_worker_log("mail", "`postbox consumers remove mail --type paid`");
    follow_hint(&site.folder, "stepped aside");

    site.deliver("paid placed");
    site.wait_for_effects("placed placed");
    assert_eq!(listed(&site, "event_types"), json!(["placed"]));
    assert!(site.postbox("events log").contains("no longer gets paid"));

    // The removal was a mistake. The stored event can be retried, and the ignored one is still in the outbox.
    let _restored = mail(&["placed", "paid"]).start(&site);
    site.folder.run(&["consumers", "remove", "mail", "--type", "paid", "--yes"]).failed_with(1, &["still declares"]);

    // This hint has quotes, so it needs a shell.
    let report = site.postbox("check");
    let (_, hint) = report.split_once("has discarded 1 events").unwrap().1.split_once("`postbox ").unwrap();
    let retried = site.folder.shell(&format!("postbox {} --yes", hint.split('`').next().unwrap()));
    assert_eq!(retried.code, Some(0), "{retried:?}");
    assert!(!site.postbox("check").contains("has discarded"));

    site.backfill_late_events(&site.postbox("check"));
    site.wait_for_effects("placed placed paid paid");
}

fn the_hint_works_for_a_type_that_no_list_has(server: Server) {
    let (site, relay) = site_with_relay(server);
    mail(&["placed", "paid"]).run_once(&site);
    let worker = mail(&["placed"]).start(&site);
    site.deliver("paid placed");
    site.let_events_step_aside();
    site.wait_for_effects("placed");
    relay.stop();
    drop(worker);

    // The data of release 0.5.0 can look like this after its migration.
    site.sql(
        r#"DELETE FROM postbox.queue_declaration WHERE options LIKE '%paid%';
           UPDATE postbox.queue_consumer SET event_types = '["placed"]', revision = revision + 1"#,
    );
    assert_eq!(listed(&site, "event_types"), json!(["placed"]));

    assert!(site.postbox("consumers remove mail --type paid --dry-run").contains("1 stored events"));
    follow_hint(&site.folder, "stepped aside");
}

fn a_migration_replaces_the_list(server: Server) {
    let (site, _relay) = site_with_relay(server);
    let _old = mail(&["placed", "paid"]).start(&site);

    site.call(r#"set_consumer('mail', '{"event_types": ["placed", "shipped"]}')"#).unwrap();
    site.deliver("paid placed shipped");
    site.wait_for_effects("placed");

    let _new = mail(&["placed", "shipped"]).start(&site);
    site.wait_for_effects("placed shipped");
    assert_eq!(listed(&site, "event_types"), json!(["placed", "shipped"]));
    assert_eq!(site.folder.json(&["events", "log", "--json"])[0]["verb"], "set");
}

/// MariaDB has snapshot isolation by default from 11.6 on. MySQL skips that setting as a comment.
#[test]
fn a_migration_waits_for_a_batch_on_mysql() {
    let site = DeploySite::new(Server::MySql);
    site.postbox("consumers add mail --type placed --type paid --yes");

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut relay = runtime.block_on(MySqlConnection::connect(&site.url)).unwrap();
    let mut as_relay = |sql: &'static str| runtime.block_on(raw_sql(sql).execute(&mut relay)).unwrap();
    as_relay("BEGIN; UPDATE queue_receiver SET received = received + 1");

    let migration = r#"/*M! SET innodb_snapshot_isolation = ON */;
        BEGIN;
        CALL set_consumer('mail', '{"event_types": ["placed"]}');
        COMMIT"#;
    let find_waiting = "SELECT 1
        FROM information_schema.processlist
        WHERE db = database() AND time > 0 AND info LIKE '%queue_receiver%FOR UPDATE'";

    std::thread::scope(|scope| {
        let migration = scope.spawn(|| site.sql(migration));
        until("the migration waits", || migration.is_finished() || !site.sql(find_waiting).is_empty());
        as_relay("COMMIT");
    });
    assert_eq!(listed(&site, "event_types"), json!(["placed"]));
}

/// Such a worker cannot say that it has no handler, so it relies on the list.
fn a_worker_in_sql_gets_only_the_latest_list(server: Server) {
    let (site, _relay) = site_with_relay(server);
    site.call(r#"declare_consumer('mail', '{"event_types": ["placed", "paid"]}')"#).unwrap();
    site.call(r#"declare_consumer('mail', '{"event_types": ["placed"]}')"#).unwrap();

    site.deliver("paid placed");
    assert_eq!(site.apply("mail"), "");
    site.let_events_step_aside();
    assert_eq!(site.apply("mail"), "placed");

    site.postbox("consumers add mail --type paid --yes");
    assert_eq!(site.apply("mail"), "");

    site.retry_late_events("mail");
    assert_eq!(site.apply("mail"), "paid");
}

fn a_topic_that_leaves_the_file_stays_until_the_hint_is_followed(server: Server) {
    let site = DeploySite::new(server);
    site.create_effects();
    let stream = "sink = 'queue'\nroutes = [{ topic = '{event_type}' }]";
    let lead =
        |keys| site.lead(&format!("--config {}", site.file(stream, "from = 'queue'", &[("mail", keys), ("rest", "")])));
    lead("topics = ['placed', 'paid']").stop();

    // The handler has gone together with the topic, which must not stall the consumer.
    let narrow = lead("topics = ['placed']");
    let worker = mail(&["placed"]).start(&site);
    site.deliver("paid placed");
    site.wait_for_effects("placed");
    drop(worker);

    follow_hint(&site.folder, "still gets events");
    site.deliver("paid placed");
    assert_eq!(site.apply("mail"), "placed");

    // The command has not taken the choice away from the file.
    narrow.stop();
    lead("").stop();
    assert_eq!(listed(&site, "topics"), Value::Null);
}

fn a_files_first_list_neither_drops_nor_holds_up_events(server: Server) {
    let site = DeploySite::new(server);
    let lead = |keys| site.lead(&format!("--config {}", site.queue_file(&[("mail", keys)])));
    lead("").stop();

    let narrow = lead("event_types = ['placed']");
    site.deliver("paid placed");
    assert_eq!(site.apply("mail"), "placed");
    narrow.stop();

    // The event is neither late nor failing, and a retry of all events leaves it in its place.
    let status = &site.folder.json(&["status", "--json"])[1];
    assert_eq!(json!([status["aside"], status["retry"], status["lag_s"]]), json!([1, 0, null]));
    site.folder.run(&["events", "retry", "--yes"]).failed_with(3, &["1 aside"]);

    let _rolled_back = lead("");
    assert_eq!(site.apply("mail"), "");

    site.retry_late_events("mail");
    assert_eq!(site.apply("mail"), "paid");
}

fn a_bad_removal_changes_nothing(server: Server) {
    let site = DeploySite::new(server);
    site.postbox("consumers add mail --type a --type b --yes");
    let before = site.postbox("consumers --json");

    for (arguments, problem) in [
        ("'mail', '{}'", "must have a list"),
        (r#"'mail', '{"event_types": null}'"#, "must have a list"),
        (r#"'mail', '{"event_types": ["a"], "attempts_max": 3}'"#, "no other key"),
        (r#"'mail', '{"event_types": []}'"#, "event_types must be"),
        (r#"'mail', '{"event_types": ["a*"]}'"#, "event_types must be"),
        ("'mail', 'a'", "JSON object"),
        (r#"'post', '{"event_types": ["a"]}'"#, "there is no"),
    ] {
        let error = site.call(&format!("set_consumer({arguments})")).unwrap_err();
        assert!(error.contains(problem), "{error}");
    }

    for (line, problem) in [
        ("remove mail --type c", "has no type"),
        ("remove mail --type=", "has no type"),
        ("remove mail --topic=", "gets all topics"),
        ("remove mail --type a --type b", "no type left"),
        ("remove mail --type a,b", "repeat --type"),
        ("remove post --type a", "there is no consumer"),
        ("set mail", "--type"),
        ("set mail --type a*", "event_types must be"),
    ] {
        site.folder.run(&Vec::from_iter(format!("consumers {line} --yes").split(' '))).failed_with(2, &[problem]);
    }
    assert_eq!(site.postbox("consumers --json"), before);
}

/// Some libraries escape every character outside ASCII, and MariaDB compares JSON strings with their escapes.
fn a_type_may_have_any_characters(server: Server) {
    const TYPE: &str = r#"App\Été "l'a" 😀"#;
    const ESCAPED: &str = r#"App\\\u00c9t\u00e9 \"l''a\" \ud83d\ude00"#;

    let (site, _relay) = site_with_relay(server);
    let escaped = if server.is_mysql() { ESCAPED.replace('\\', r"\\") } else { ESCAPED.into() };
    let worker = uuid::Uuid::now_v7();
    site.call(&format!(r#"declare_consumer('mail', '{{"event_types": ["{escaped}"], "worker": "{worker}"}}')"#))
        .unwrap();

    mail(&["placed", "paid"]).run_once(&site);
    site.postbox("consumers remove mail --type paid --yes");
    let _other = mail(&["placed"]).start(&site);
    let id = site.site.publish(TYPE);
    site.let_events_step_aside();
    site.wait_for_worker_log("mail", r#"type 'App\Été "l'"'"'a" 😀', so its events have stepped aside"#);

    crate::support::harness::until("its worker gets it", || {
        let reply =
            site.sql(&format!("CALL postbox.dispatch_leases('mail', '{worker}', 'escaping', 1, '{{}}', 1, 1, '{{}}')"));
        reply.concat().concat().contains(&id)
    });
}
