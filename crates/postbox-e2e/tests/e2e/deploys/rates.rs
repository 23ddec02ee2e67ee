//! Tests a rate that a file or a migration has stored. The libraries' conformance suite tests one that a worker declares.

use super::DeploySite;
use super::orders::assert_in_order;
use super::worker::Program;
use crate::manual::guide::listings;
use crate::support::site::{Server, on_all_servers};
use postbox::worker::QueuedEvent;
use postbox_testkit::page;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

on_all_servers! {
    the_recipe_limits_all_workers_together
    a_file_limits_a_worker_in_sql_until_its_rate_is_removed
    a_bad_rate_is_refused_with_an_example
}

/// A slow machine can only make the events take longer.
fn the_recipe_limits_all_workers_together(server: Server) {
    let site = DeploySite::new(server);
    site.create_effects();
    let recipe = listings(page("docs/libraries/handlers.md"), "sql")[0];
    site.call(recipe.trim().strip_prefix("SELECT postbox.").unwrap()).unwrap();

    let _relay = site.folder.leading_relay();
    site.deliver_numbers(0..60);

    let last_call = Arc::new(Mutex::new(Instant::now()));
    let recorded = last_call.clone();
    let service = move |_: &QueuedEvent| {
        *recorded.lock().unwrap() = Instant::now();
        Ok(())
    };
    let program = Program { service: Some(Arc::new(service)), ..Program::new("mail", &["placed"]) };

    let began = Instant::now();
    let _workers = [program.start(&site), program.start(&site), program.start(&site)];
    site.wait_for_sql("SELECT count(*) FROM effect", "60");

    // At 14 a second, the first three may start at once.
    assert!(*last_call.lock().unwrap() - began >= Duration::from_secs(4));
    assert_in_order(&site.applied_numbers(), 0..60);
}

fn a_file_limits_a_worker_in_sql_until_its_rate_is_removed(server: Server) {
    let site = DeploySite::new(server);
    let relay = site.folder.relay(&["--config", &site.queue_file(&[("mail", "rate = '1/h'")])]);
    site.wait_for_sql("SELECT rate FROM postbox.queue_consumer", "1/h");
    site.deliver_numbers(0..20);

    assert_eq!(site.apply_numbers("mail", 1).len(), 1);
    relay.stop();

    let _relay = site.folder.relay(&["--config", &site.queue_file(&[("mail", "")])]);
    assert_eq!(site.apply_numbers("mail", 19).len(), 19);
}

fn a_bad_rate_is_refused_with_an_example(server: Server) {
    let site = DeploySite::new(server);

    for rate in ["14", "0/s", "14/day", "1.5/s", "1000001/s"] {
        let error = site.call(&format!(r#"declare_consumer('mail', '{{"rate": "{rate}"}}')"#)).unwrap_err();
        assert!(error.contains("such as 14/s") && error.contains(rate), "{error}");

        let file = site.queue_file(&[("mail", &format!("rate = '{rate}'"))]);
        site.folder.run(&["check", "--config", &file]).failed_with(2, &["such as 14/s", rate]);
    }
}
