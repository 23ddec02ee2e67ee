//! Tests that failing events hold up no other aggregate, and that a handler can pause its whole consumer.

use super::DeploySite;
use super::worker::Program;
use crate::support::harness::Running;
use crate::support::site::{Server, on_all_servers};
use postbox::worker::{HandlerError, QueuedEvent};
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

on_all_servers! {
    good_events_go_ahead_among_many_failing_ones
    a_pause_spares_the_service_until_it_is_resumed
    a_pause_ends_by_itself_and_its_event_goes_last
    leases_that_were_taken_ahead_stay_before_the_pausing_event
    a_handler_leaves_an_operators_pause_alone
    a_worker_in_sql_can_pause_and_the_later_end_counts
}

const QUOTA: &str = "the limit resets in an hour";
const HOUR: Duration = Duration::from_secs(3_600);

/// The consumer `mail` has this many events, each of another order.
fn site_with_mails(server: Server, count: usize) -> (DeploySite, Running) {
    let site = DeploySite::new(server);
    site.create_effects();
    site.postbox("consumers add mail --type placed --yes");

    let relay = site.folder.leading_relay();
    site.publish_over(count, 0..count);
    site.wait_for_queued("mail", count);
    (site, relay)
}

/// `fails` gets the number of earlier calls, and that of the event. This also returns the number of calls.
fn mailer(fails: impl Fn(usize, i64) -> Option<HandlerError> + Send + Sync + 'static) -> (Program, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();

    let service = move |event: &QueuedEvent| fails(counted.fetch_add(1, SeqCst), event.json()?).map_or(Ok(()), Err);
    (Program { service: Some(Arc::new(service)), ..Program::new("mail", &["placed"]) }, calls)
}

fn handler_pause(site: &DeploySite) -> Value {
    site.folder.json(&["status", "--json"])[1]["handler_pause"].clone()
}

fn take(site: &DeploySite) -> String {
    site.call("take('mail', 1)").unwrap()[0][0].clone()
}

fn good_events_go_ahead_among_many_failing_ones(server: Server) {
    let (site, _relay) = site_with_mails(server, 220);
    let (program, _) = mailer(|_, number| match number {
        0..100 => Some(std::io::Error::other("550 Mailbox Full").into()),
        100..120 => None,
        _ => Some(HandlerError::later(HOUR, "not yet")),
    });

    let _worker = program.with_policy(|policy| policy.attempts_max(1)).start(&site);
    site.wait_for_sql("SELECT count(*) FROM postbox.queue WHERE state = 'dead' OR retry_at IS NOT NULL", "200");

    let mut applied = site.applied_numbers();
    applied.sort_unstable();
    assert_eq!(applied, Vec::from_iter(100..120));
}

fn a_pause_spares_the_service_until_it_is_resumed(server: Server) {
    let (site, _relay) = site_with_mails(server, 50);
    let (program, calls) = mailer(|call, _| (call == 5).then(|| HandlerError::pause_consumer(HOUR, QUOTA)));

    for _ in 0..2 {
        assert!(program.try_run_once(&site).unwrap_err().contains(QUOTA));
    }
    let _worker = program.start(&site);

    assert_eq!(calls.load(SeqCst), 6);
    assert_eq!(site.number("SELECT max(attempts) FROM postbox.queue"), 0);
    assert_eq!(handler_pause(&site)["reason"], QUOTA);
    assert!(site.postbox("status").contains(QUOTA));
    assert!(site.postbox("check").contains("`postbox resume mail`"));

    site.postbox("resume mail");
    site.wait_for_sql("SELECT count(DISTINCT number) FROM effect", "50");
    assert_eq!(calls.load(SeqCst), 51);
    assert_eq!(handler_pause(&site), Value::Null);
}

fn a_pause_ends_by_itself_and_its_event_goes_last(server: Server) {
    let (site, _relay) = site_with_mails(server, 20);
    let (program, _) =
        mailer(|_, number| (number == 0).then(|| HandlerError::pause_consumer(Duration::from_secs(1), QUOTA)));

    let _worker = program.start(&site);
    site.wait_for_sql("SELECT count(*) FROM effect", "19");
    assert_eq!(site.number("SELECT attempts FROM postbox.queue"), 0);
}

fn leases_that_were_taken_ahead_stay_before_the_pausing_event(server: Server) {
    let (site, _relay) = site_with_mails(server, 3);
    let worker = uuid::Uuid::now_v7();
    let dispatch = |max: u32| {
        site.sql(&format!("CALL postbox.dispatch_leases('mail', '{worker}', 'w', 1, '{{}}', {max}, 1, '{{}}')"))
    };

    let first = site.call("take('mail', 1)").unwrap().remove(0);
    let lease = &first[0];
    dispatch(2);
    site.sql(&format!("SELECT postbox.pause_consumer('{lease}', 3600, '{QUOTA}')"));
    assert_eq!(site.apply("mail"), "");

    // The worker returns its two leases only now.
    dispatch(0);
    site.postbox("resume mail");
    assert_eq!(site.apply_numbers("mail", 3)[2].to_string(), first[5]);
}

fn a_handler_leaves_an_operators_pause_alone(server: Server) {
    let (site, _relay) = site_with_mails(server, 2);
    let lease = take(&site);

    // The command waits for the handler.
    let mut pause = site.folder.start(&["pause", "mail"]);
    site.wait_for_sql("SELECT 1 FROM postbox.queue_consumer WHERE is_paused", "1");
    assert!(!pause.has_exited());

    site.sql(&format!("SELECT postbox.pause_consumer('{lease}', 0, 'briefly')"));
    assert_eq!(pause.wait(), 0);
    assert_eq!(site.apply("mail"), "");

    site.postbox("resume mail");
    assert_eq!(site.apply("mail"), "placed placed");
}

fn a_worker_in_sql_can_pause_and_the_later_end_counts(server: Server) {
    let (site, _relay) = site_with_mails(server, 4);
    let pauses = [(take(&site), 60, "a minute"), (take(&site), 3_600, QUOTA), (take(&site), 0, "briefly")];

    for (lease, seconds, reason) in pauses {
        site.sql(&format!("SELECT postbox.pause_consumer('{lease}', {seconds}, '{reason}')"));
    }
    assert_eq!(site.apply("mail"), "");
    assert_eq!(handler_pause(&site)["reason"], QUOTA);

    site.postbox("resume mail");
    assert_eq!(site.apply_numbers("mail", 4).len(), 4);
}
