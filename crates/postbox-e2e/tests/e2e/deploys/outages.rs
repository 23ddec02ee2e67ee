//! Tests that the events of a type wait together while the service that their handler calls is down.

use super::DeploySite;
use super::worker::Program;
use crate::manual::guide::listings;
use crate::support::harness::{Running, until};
use crate::support::site::{Server, on_all_servers};
use postbox::worker::{HandlerError, QueuedEvent};
use postbox_testkit::page;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

on_all_servers! {
    an_outage_takes_fewer_than_two_calls_per_event
    requests_to_try_later_wait_together_too
    a_few_bad_events_cause_no_wait
    bad_events_do_not_hide_good_ones_from_a_scheduled_worker
    a_worker_in_sql_waits_too
}

const WAITS: &str = "events of the type placed have waited";
const WAITING_TYPES: &str = "SELECT count(*) FROM postbox.queue_outage WHERE since IS NOT NULL";

/// The consumer `mail` has this many events, each of another order.
fn site_with_mails(server: Server, count: usize) -> (DeploySite, Running) {
    let site = DeploySite::new(server);
    site.create_effects();
    site.postbox("consumers add mail --type placed --type paid --yes");

    let relay = site.folder.leading_relay();
    site.publish_over(count, 0..count);
    site.wait_for_queued("mail", count);
    (site, relay)
}

/// Its service refuses the `placed` events for which `fails` returns an error. It also returns the number of such calls.
fn mailer(fails: impl Fn(i64) -> Option<HandlerError> + Send + Sync + 'static) -> (Program, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();

    let service = move |event: &QueuedEvent| {
        let Some(number) = event.aggregate_seq else { return Ok(()) };
        counted.fetch_add(1, SeqCst);
        fails(number).map_or(Ok(()), Err)
    };
    (Program { service: Some(Arc::new(service)), ..Program::new("mail", &["placed", "paid"]) }, calls)
}

fn refusal() -> HandlerError {
    std::io::Error::other("429 Too Many Requests").into()
}

fn an_outage_takes_fewer_than_two_calls_per_event(server: Server) {
    survive_an_outage(server, refusal);
}

fn requests_to_try_later_wait_together_too(server: Server) {
    survive_an_outage(server, || HandlerError::later(Duration::from_secs(2), "429 Too Many Requests"));
}

fn survive_an_outage(server: Server, error: fn() -> HandlerError) {
    let (site, _relay) = site_with_mails(server, 300);
    let is_down = Arc::new(AtomicBool::new(true));
    let seen_down = is_down.clone();
    let (program, calls) = mailer(move |_| seen_down.load(SeqCst).then(error));
    let _workers = [program.start(&site), program.start(&site)];

    let recipe = listings(page("docs/libraries/handlers.md"), "sh")[0];
    until("status names the type", || site.folder.shell(recipe).stdout.contains(WAITS));
    assert!(site.folder.shell(recipe).stdout.contains("429 Too Many Requests"));
    site.wait_for_worker_log("mail", "keep failing");

    // Another type continues, and so do the probes.
    site.sql("INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('other', '1', 'paid', '-1')");
    site.wait_for_effects("paid");
    let before = calls.load(SeqCst);
    until("five probes have run", || calls.load(SeqCst) >= before + 5);
    assert!(site.number("SELECT count(*) FROM postbox.queue WHERE retry_at IS NULL AND attempts = 0") > 150);

    is_down.store(false, SeqCst);
    site.wait_for_sql("SELECT count(DISTINCT number) FROM effect", "301");
    assert!(calls.load(SeqCst) < 600, "{calls:?}");
    assert!(!site.postbox("status").contains(WAITS));
}

fn a_few_bad_events_cause_no_wait(server: Server) {
    let (site, _relay) = site_with_mails(server, 200);
    let (program, _) = mailer(|number| match number % 10 {
        0 => Some(refusal()),
        1..=3 => Some(HandlerError::permanent("no such address")),
        _ => None,
    });

    let _worker = program.start(&site);
    site.wait_for_sql("SELECT count(*) FROM effect", "120");
    site.wait_for_sql("SELECT count(*) FROM postbox.queue WHERE attempts >= 3", "20");
    assert_eq!(site.number(WAITING_TYPES), 0);
}

fn bad_events_do_not_hide_good_ones_from_a_scheduled_worker(server: Server) {
    let (site, _relay) = site_with_mails(server, 30);
    site.publish_over(100, 30..35);
    site.wait_for_queued("mail", 35);

    let (program, _) =
        mailer(|number| (number < 30).then(|| HandlerError::later(Duration::from_secs(3_600), "not yet")));
    program.run_once(&site);

    assert_eq!(site.number("SELECT count(*) FROM effect"), 5);
}

fn a_worker_in_sql_waits_too(server: Server) {
    let (site, _relay) = site_with_mails(server, 40);

    for _ in 0..16 {
        let lease = &site.call("take('mail', 1)").unwrap()[0][0];
        site.sql(&format!("SELECT postbox.fail('{lease}', 'down')"));
    }
    assert_eq!(site.call("take('mail', 40)").unwrap().len(), 0);
    assert_eq!(site.number(WAITING_TYPES), 1);

    let mut applied = site.apply_numbers("mail", 40);
    applied.sort_unstable();
    assert_eq!(applied, Vec::from_iter(0..40));
}
