//! Tests that a consumer under a new name repeats and loses nothing, and that a further consumer is seldom asked.

use super::DeploySite;
use super::replica::{Release, Replica, Setup};
use super::worker::{Program, Worker};
use crate::support::harness::{Running, until};
use crate::support::site::{Server, on_all_servers};

on_all_servers! {
    a_rename_in_a_rolling_deploy_needs_one_command
    a_rename_after_a_stop_needs_one_command
    a_rename_beside_events_that_have_stepped_aside_needs_one_command
    the_hint_names_the_closest_of_two_older_consumers
    a_rename_behind_a_broker_reads_no_history
    a_rename_before_the_first_message_reports_no_gap
    another_program_with_a_shared_type_waits_until_it_is_added
    a_further_consumer_in_one_program_needs_no_command
    a_consumer_with_other_types_needs_no_command
    the_line_for_a_migration_answers_in_a_new_database
}

const WAITS: &str = "is new and waits";

/// A site whose consumer `billing` has applied one event.
fn site_with_billing(server: Server) -> (DeploySite, Running, Worker) {
    let site = DeploySite::new(server);
    site.create_effects();
    let relay = site.lead("");
    let billing = Program::new("billing", &["placed", "paid"]).start(&site);

    site.deliver("placed");
    site.wait_for_effects("placed");
    (site, relay, billing)
}

fn wait_for_question(site: &DeploySite) -> String {
    until("check asks", || site.folder.run(&["check"]).stdout.contains(WAITS));
    site.folder.run(&["check"]).stdout
}

fn a_rename_in_a_rolling_deploy_needs_one_command(server: Server) {
    let (site, _relay, billing) = site_with_billing(server);

    let _renamed = Program::new("billing_", &["placed", "paid"]).start(&site);
    site.deliver("paid");
    site.wait_for_effects("placed paid");
    drop(billing);
    site.deliver("placed");

    assert!(site.postbox("status").contains(WAITS));
    site.follow(&site.wait_for_worker_log("billing", WAITS), WAITS, "");
    site.deliver("paid");
    site.wait_for_effects("placed paid placed paid");
    assert!(!site.postbox("check").contains(WAITS));
}

fn a_rename_after_a_stop_needs_one_command(server: Server) {
    let (site, _relay, billing) = site_with_billing(server);
    drop(billing);
    site.deliver("paid");

    let _renamed = Program::new("billing_", &["placed", "paid"]).start(&site);
    site.deliver("placed");

    site.follow(&wait_for_question(&site), WAITS, "");
    site.wait_for_effects("placed paid placed");
}

fn a_rename_beside_events_that_have_stepped_aside_needs_one_command(server: Server) {
    let (site, _relay, wider) = site_with_billing(server);
    drop(wider);
    let billing = Program::new("billing", &["placed"]).start(&site);

    // Both names get the events. The old one has no handler for `paid`, and applies the event behind it.
    let _renamed = Program::new("billing_", &["placed", "paid"]).start(&site);
    let question = wait_for_question(&site);
    site.deliver("paid placed");
    until("the event has stepped aside", || {
        site.pass_a_month();
        site.number("SELECT count(*) FROM effect") == 2
    });
    drop(billing);

    site.follow(&question, WAITS, "");
    site.wait_for_sql("SELECT count(*) FROM postbox.queue_event WHERE state = 'dead'", "1");
    site.retry_late_events("billing_");
    site.wait_for_effects("placed placed paid");
}

fn the_hint_names_the_closest_of_two_older_consumers(server: Server) {
    let (site, _relay, billing) = site_with_billing(server);
    site.postbox("consumers add audit --type placed --yes");
    let audit = Program::new("audit", &["placed"]).start(&site);
    site.deliver("placed");
    site.wait_for_effects("placed placed placed");
    site.wait_for_sql("SELECT 1 FROM postbox.queue_applied WHERE consumer = 'audit'", "1");
    drop(audit);

    // `audit` has stopped, and the new name has its only type too.
    let renamed = Program::new("billing_", &["placed", "paid"]).start(&site);
    site.follow(&wait_for_question(&site), WAITS, "");
    site.deliver("paid");
    site.wait_for_effects("placed placed placed paid");

    // After a rollback, the old worker says how to get its events again.
    drop(renamed);
    site.follow(&site.wait_for_worker_log("billing", "was renamed to"), "was renamed to", "");
    site.deliver("paid");
    site.wait_for_effects("placed placed placed paid paid");
    drop(billing);
}

fn a_rename_behind_a_broker_reads_no_history(server: Server) {
    let site = DeploySite::new(server);
    site.create_effects();
    let start = |name: &str| {
        let consumers = [(name.to_owned(), vec!["placed", "paid"])].into();
        Replica::start(&site, &Release { setup: Setup::Broker, consumers })
    };

    let old = start("billing");
    site.deliver("placed");
    site.wait_for_effects("placed");

    // The inbox no longer knows the history, so only the stored position can keep it out.
    let _new = start("billing_");
    old.stop();
    site.sql("DELETE FROM postbox.inbox");
    site.deliver("paid");

    let file = site.broker_file(&[("billing_", "")]);
    until("check asks", || site.folder.run(&["check", "--config", &file]).stdout.contains(WAITS));
    site.follow(&site.folder.run(&["check", "--config", &file]).stdout, WAITS, "");
    site.wait_for_effects("placed paid");
}

fn a_rename_before_the_first_message_reports_no_gap(server: Server) {
    let site = DeploySite::new(server);
    site.create_effects();
    let start = |name: &str| {
        let consumers = [(name.to_owned(), vec!["placed", "paid"])].into();
        Replica::start(&site, &Release { setup: Setup::Broker, consumers })
    };

    let old = start("billing");
    site.wait_for_sql("SELECT count(*) FROM postbox.queue_topic WHERE position LIKE '%\"is_moved\":false%'", "1");
    old.stop();

    let _new = start("billing_");
    site.postbox("consumers rename billing billing_ --yes");
    site.deliver("placed paid");

    site.wait_for_effects("placed paid");
    assert_eq!(site.number("SELECT count(*) FROM postbox.queue_event WHERE state = 'dead'"), 0);
}

fn another_program_with_a_shared_type_waits_until_it_is_added(server: Server) {
    let (site, _relay, _billing) = site_with_billing(server);

    let _audit = Program::new("audit", &["paid", "shipped"]).start(&site);
    site.deliver("shipped paid");
    site.wait_for_effects("placed paid");

    // Only an answer ends the wait.
    site.postbox("resume audit");
    site.follow(&wait_for_question(&site), "if it is another consumer", "");
    site.wait_for_effects("placed paid shipped paid");
}

fn a_further_consumer_in_one_program_needs_no_command(server: Server) {
    let (site, _relay, _billing) = site_with_billing(server);

    // The new consumer starts first.
    let audit = Program::new("audit", &["placed", "paid"]);
    let billing = Program { consumer: "billing".into(), ..audit.clone() };
    let _workers = [audit.start(&site), billing.start(&site)];

    site.deliver("paid");
    site.wait_for_effects("placed paid paid");
}

fn a_consumer_with_other_types_needs_no_command(server: Server) {
    let (site, _relay, _billing) = site_with_billing(server);

    let _mail = Program::new("mail", &["shipped"]).start(&site);
    site.deliver("shipped");
    site.wait_for_effects("placed shipped");
}

fn the_line_for_a_migration_answers_in_a_new_database(server: Server) {
    let audit = Program::new("audit", &["paid"]);
    let (first, _relay, _billing) = site_with_billing(server);
    let _waiting = audit.start(&first);

    let question = first.wait_for_worker_log("audit", WAITS);
    let line = question.split_once("in every new database with `").unwrap().1.split_once("')`").unwrap().0;

    // On MySQL, each site has a schema of its own.
    let (second, _relay, _billing) = site_with_billing(server);
    second.sql(&(line.replace(first.schema(), second.schema()) + "')"));
    let _audit = audit.start(&second);

    second.deliver("paid");
    second.wait_for_effects("placed paid paid");
}
