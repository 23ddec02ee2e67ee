//! The admin conformance suite: tests of retry, discard, replay, search and pause that every source must pass.
//!
//! An [`Act`] is one admin operation. Tests name events like `a1`, which is aggregate `a` with payload 1.

use postbox_engine::{ClaimLimit, Claimed, DeadPolicy, Settlement, Source, SourceErrorKind, Verdict};
use postbox_sources::Location;
use postbox_sources::acts::{self, Act, Counts, Done, Moment, PIECE, Selection, Verb};
use postbox_sources::admin::{Admin, ErrorMatch, Filter, PauseChange};
use postbox_sources::internal::{OwnOutbox, SourceOptions};
use postbox_testkit::source_suite::{Draft, End, Outbox, Payload, Setup};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

const DEADLINE: Duration = Duration::from_secs(180);
const LIMIT: ClaimLimit = ClaimLimit { events_max: 100_000, bytes_max: 64 << 20 };
const SETUP: Setup =
    Setup { relay: "one", stream: "main", lease: crate::LONG_LEASE, policy: DeadPolicy::Block, has_webhooks: false };

/// An outbox of the source suite that also supports admin operations.
pub(crate) trait Administered: Outbox {
    fn admin(&self) -> Arc<dyn Admin>;

    fn history(&self) -> History {
        History::Complete
    }
}

/// Which events a source can send again, as its page in the manual says.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum History {
    Complete,
    /// Only held events. A replay is refused.
    Held,
    /// Only held events. A replay looks for rows, which the writers have deleted.
    HeldAndRemainingRows,
    /// Only a replay also finds the documents that still exist.
    HeldAndDocuments,
    /// Not even discarded events, because their rows are deleted.
    None,
}

pub(crate) fn own_outbox(location: &Location, retention: Duration) -> OwnOutbox {
    OwnOutbox { location: location.clone(), retention: Some(retention), poll_interval: None, fills_queues: false }
}

pub(crate) fn admin_of(url: &str) -> Arc<dyn Admin> {
    let location = Location { url: url.into(), listen_url: None, password: None, schema: "postbox".into() };
    own_outbox(&location, Duration::from_secs(7 * 86_400)).admin().unwrap()
}

/// Builds an admin operation. It selects the aggregate type "order", unless `selection` names another aggregate.
pub(crate) fn operation(verb: Verb, selection: Selection) -> Act {
    let selection = Selection { aggregate: selection.aggregate.or(Some("order".into())), ..selection };
    Act {
        verb,
        selection,
        words: "those of the test".into(),
        to: None,
        rate: None,
        archive: None,
        unchanged: None,
        spares_dead: false,
        who: "ann@db1".into(),
        why: Some("because".into()),
    }
}

pub(crate) async fn execute(admin: &Arc<dyn Admin>, act: &Act) -> Done {
    admin.apply(act, &mut |_| ()).await.unwrap()
}

async fn apply(admin: &dyn Admin, act: &Act) -> Done {
    admin.apply(act, &mut |_| ()).await.unwrap()
}

async fn counted(admin: &dyn Admin, act: &Act) -> Vec<(String, u64)> {
    let counts: Counts = admin.count(act, &mut |_| ()).await.unwrap();
    counts.into_iter().collect()
}

/// Commits one event for each name in a list such as "a1 a2 b1".
async fn write(outbox: &impl Outbox, names: &str) {
    let draft = |name: &str| Draft {
        aggregate_id: name[..1].into(),
        payload: Payload::Json(name[1..].into()),
        ..Draft::default()
    };
    outbox.write(&names.split(' ').map(draft).collect::<Vec<_>>(), End::Commit).await;
}

/// The event's name, with a trailing `'` if it is a replay.
fn name(claimed: &Claimed) -> String {
    let number = String::from_utf8_lossy(claimed.event.payload().unwrap_or_default()).into_owned();
    format!("{}{number}{}", claimed.event.aggregate_id(), if claimed.replay { "'" } else { "" })
}

async fn claim(source: &impl Source, count: usize) -> Vec<Claimed> {
    let mut all = Vec::new();
    while all.len() < count {
        all.extend(timeout(DEADLINE, source.claim(LIMIT)).await.expect("no event arrived").unwrap().events);
    }
    assert_eq!(all.len(), count, "{:?}", names(&all));
    all
}

fn names(claimed: &[Claimed]) -> Vec<String> {
    claimed.iter().map(name).collect()
}

async fn settle(source: &impl Source, claimed: &[Claimed], verdict: impl Fn(&str) -> Verdict) {
    let all = claimed.iter().map(|c| Settlement { ticket: c.ticket, verdict: verdict(&name(c)) });
    source.settle(&all.collect::<Vec<_>>(), Instant::now()).await.unwrap();
}

fn dead(attempts: u32) -> Verdict {
    Verdict::Dead { attempts, error: "refused".into() }
}

fn retry_now(attempts: u32) -> Verdict {
    Verdict::Retry { after: Duration::ZERO, attempts, error: "failed".into() }
}

/// Retrying one dead event retries all dead events of its aggregate. A running relay sends them before the waiting ones.
pub(crate) async fn a_retry_keeps_the_order_and_resets_attempts(outbox: &impl Administered) {
    let admin = &*outbox.admin();
    write(outbox, "a1 a2 a3 b1").await;
    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    let taken = claim(&source, 4).await;
    settle(&source, &taken, |name| match name {
        "a1" | "a2" => dead(7),
        "a3" => Verdict::Release,
        _ => Verdict::Published,
    })
    .await;

    let second = taken.iter().find(|c| name(c) == "a2").unwrap().event.event_id();
    let only = Selection { events: vec![uuid::Uuid::from_bytes(second)], ..Selection::default() };
    let act = operation(Verb::Retry, only);
    assert_eq!(counted(admin, &act).await, [("dead".into(), 2)], "the retry includes the aggregate's other dead event");
    assert_eq!(apply(admin, &act).await.events, 2);

    source.renew().await.unwrap();
    let taken = claim(&source, 3).await;
    assert_eq!(names(&taken), ["a1", "a2", "a3"]);
    assert!(taken.iter().all(|c| c.attempts == 0));
    settle(&source, &taken, |_| Verdict::Published).await;

    assert_eq!(counted(admin, &operation(Verb::Discard, Selection::default())).await, []);
    source.release().await.unwrap();
}

/// An event that is discarded while it is in flight stays discarded, unless the relay publishes it.
pub(crate) async fn a_discard_in_flight_outlasts_a_failed_send(outbox: &impl Administered) {
    let admin = &*outbox.admin();
    write(outbox, "a1 a2 b1 b2").await;
    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    let first = claim(&source, 4).await;
    settle(&source, &first, |name| if name.ends_with('1') { retry_now(1) } else { Verdict::Release }).await;
    let heads = claim(&source, 2).await;
    assert_eq!(names(&heads), ["a1", "b1"]);

    let act = operation(Verb::Discard, Selection { states: vec!["retry".into()], ..Selection::default() });
    assert_eq!(counted(admin, &act).await, [("retry".into(), 2), ("waiting".into(), 2)]);
    assert_eq!(apply(admin, &act).await.events, 2);

    settle(&source, &heads, |name| if name == "a1" { retry_now(2) } else { Verdict::Published }).await;
    source.renew().await.unwrap();
    let rest = claim(&source, 2).await;
    assert_eq!(names(&rest), ["a2", "b2"], "the discard unblocks both aggregates");
    settle(&source, &rest, |_| Verdict::Published).await;

    // Only a source with a complete history can still trace the published event.
    let traceable = if outbox.history() == History::Complete { 2 } else { 1 };
    for (claimed, state) in heads.iter().zip(["discarded", "published"]).take(traceable) {
        let event_id = Uuid::from_bytes(claimed.event.event_id()).to_string();
        let trace = admin.trace(&event_id).await.unwrap().remove(0);
        assert_eq!((trace.state.as_str(), trace.operator.as_deref()), (state, Some("discard by ann@db1: because")));
    }

    let status = admin.status().await.unwrap().remove(0);
    assert_eq!((status.dead, status.retry, status.waiting, status.last_error), (0, 0, 0, None));
    source.release().await.unwrap();
}

/// Each of two concurrent replays keeps its order, even if one of its events fails. A new event is delivered too.
pub(crate) async fn each_replay_sends_each_event_once_in_order(outbox: &impl Administered) {
    let admin = &*outbox.admin();
    write(outbox, "a1 a2 a3").await;
    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    let first = claim(&source, 3).await;
    settle(&source, &first, |_| Verdict::Published).await;

    let act = operation(Verb::Replay, Selection::default());
    match outbox.history() {
        History::Complete | History::HeldAndDocuments => {}
        History::HeldAndRemainingRows => return assert_eq!(apply(admin, &act).await.events, 0),
        History::Held | History::None => {
            let error = admin.apply(&act, &mut |_| ()).await.unwrap_err();
            return assert!(error.kind == SourceErrorKind::Refused && error.hint().is_some(), "{error}");
        }
    }

    assert_eq!(counted(admin, &act).await, [("published".into(), 3)]);
    let (one, two) = tokio::join!(apply(admin, &act), apply(admin, &act));
    assert_eq!((one.events, two.events), (3, 3));

    source.renew().await.unwrap();
    write(outbox, "a4").await;
    let mut delivered = Vec::new();
    let mut failed = false;
    while delivered.len() < 7 {
        let taken = timeout(DEADLINE, source.claim(LIMIT)).await.expect("no event arrived").unwrap().events;

        // The first event of one replay fails once, and the rest of that replay waits behind it.
        let replay = taken[0].event.replay();
        let starts_replay = replay != 0 && name(&taken[0]) == "a1'";
        let fails = !failed && starts_replay;
        failed |= fails;

        let mut settlements = Vec::new();
        for claimed in &taken {
            let is_in_failing_replay = fails && claimed.event.replay() == replay;
            let verdict = if !is_in_failing_replay {
                delivered.push((claimed.event.replay(), name(claimed)));
                Verdict::Published
            } else if claimed.ticket == taken[0].ticket {
                retry_now(1)
            } else {
                Verdict::Release
            };
            settlements.push(Settlement { ticket: claimed.ticket, verdict });
        }
        source.settle(&settlements, Instant::now()).await.unwrap();
    }

    assert!(failed);
    for request in [one.record, two.record] {
        let of_request = delivered.iter().filter(|(replay, _)| *replay == request);
        let replayed: Vec<&str> = of_request.map(|(_, name)| name.as_str()).collect();
        assert_eq!(replayed, ["a1'", "a2'", "a3'"], "{delivered:?}");
    }
    assert!(delivered.contains(&(0, "a4".into())));

    let records = admin.records(10).await.unwrap();
    assert_eq!(records.iter().map(|r| (r.verb.as_str(), r.events)).collect::<Vec<_>>(), [("replay", 3), ("replay", 3)]);
    source.release().await.unwrap();
}

/// A delayed event that is discarded and then retried still waits until it is due.
pub(crate) async fn a_retried_event_keeps_its_delay(outbox: &impl Administered) {
    let admin = &*outbox.admin();
    let later = Draft { delay: Some(Duration::from_secs(3_600)), ..Draft::default() };
    outbox.write(&[later], End::Commit).await;
    write(outbox, "b1").await;
    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    settle(&source, &claim(&source, 1).await, |_| Verdict::Published).await;

    for (verb, state) in [(Verb::Discard, "delayed"), (Verb::Retry, "discarded")] {
        let selection = Selection { states: vec![state.into()], ..Selection::default() };
        if verb == Verb::Retry && outbox.history() == History::None {
            return assert!(admin.apply(&operation(verb, selection), &mut |_| ()).await.unwrap_err().hint().is_some());
        }
        assert_eq!(apply(admin, &operation(verb, selection)).await.events, 1);
    }

    let status = admin.status().await.unwrap().remove(0);
    assert_eq!((status.delayed, status.waiting), (1, 0));
    source.release().await.unwrap();
}

/// A large replay runs in batches of [`PIECE`] events, one transaction each, and is logged as a single operation.
pub(crate) async fn a_large_operation_runs_in_batches_full_tier(outbox: &impl Outbox, admin: &Arc<dyn Admin>) {
    const MANY: usize = 2 * PIECE + 500;
    let draft = |n: usize| Draft { aggregate_id: (n % 50).to_string(), ..Draft::default() };
    outbox.write(&(0..MANY).map(draft).collect::<Vec<_>>(), End::Commit).await;

    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    let mut left = MANY;
    while left > 0 {
        let taken = timeout(DEADLINE, source.claim(LIMIT)).await.expect("no event arrived").unwrap().events;
        left -= taken.len();
        settle(&source, &taken, |_| Verdict::Published).await;
    }
    source.release().await.unwrap();

    let mut progress = Vec::new();
    let act = Act { rate: Some(1.0), ..operation(Verb::Replay, Selection::default()) };
    let replayed = admin.apply(&act, &mut |n| progress.push(n)).await.unwrap();
    assert_eq!((replayed.events, progress), (MANY as u64, vec![PIECE as u64, 2 * PIECE as u64, MANY as u64]));
    assert_eq!(admin.status().await.unwrap()[0].replay, MANY as u64);

    let states = vec!["replay".into()];
    let discarded = execute(admin, &operation(Verb::Discard, Selection { states, ..Selection::default() })).await;
    assert_eq!((discarded.events, admin.status().await.unwrap()[0].replay), (MANY as u64, 0));
    let records = admin.records(10).await.unwrap();
    assert_eq!(records.iter().map(|r| r.events).collect::<Vec<_>>(), [MANY as i64; 2]);
}

/// Holds one event in each state: `a1` is dead with `a2` behind it, `b1` has failed, and `c1` is delayed. `d1` is published.
/// Returns their ids in that order.
async fn hold_one_of_each(outbox: &impl Administered) -> Vec<Uuid> {
    let ids = Vec::from_iter((0..5).map(|_| Uuid::now_v7()));
    let draft = |(name, id): (&str, &Uuid)| Draft {
        event_id: Some(id.into_bytes()),
        aggregate_id: name[..1].into(),
        event_type: format!("order.{name}"),
        payload: Payload::Json(name[1..].into()),
        headers: format!(r#"{{"tenant": "{}"}}"#, &name[..1]),
        delay: (name == "c1").then_some(Duration::from_secs(3_600)),
        ..Draft::default()
    };
    outbox.write(&Vec::from_iter(["a1", "a2", "b1", "c1", "d1"].into_iter().zip(&ids).map(draft)), End::Commit).await;

    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    settle(&source, &claim(&source, 4).await, |name| match name {
        "a1" => dead(7),
        "a2" => Verdict::Release,
        "b1" => Verdict::Retry { after: Duration::from_secs(3_600), attempts: 1, error: "failed".into() },
        _ => Verdict::Published,
    })
    .await;
    source.release().await.unwrap();
    ids
}

fn held() -> Selection {
    Selection { states: ["dead", "retry", "waiting", "delayed"].map(Into::into).into(), ..Selection::default() }
}

pub(crate) async fn status_counts_each_state(outbox: &impl Administered) {
    hold_one_of_each(outbox).await;

    let [status] = &outbox.admin().status().await.unwrap()[..] else { panic!("one stream has run") };
    assert_eq!([status.dead, status.waiting, status.retry, status.delayed, status.replay], [1, 1, 1, 1, 0]);
    assert!(status.stream == "main" && status.owner.is_none() && status.last_error.is_some(), "{status:?}");
    assert!(status.oldest_dead.is_some() && status.oldest_held.is_some(), "{status:?}");
}

/// A search lists an event if and only if an operation with the same selection counts it.
pub(crate) async fn a_selection_lists_and_counts_the_same_events(outbox: &impl Administered) {
    let ids = hold_one_of_each(outbox).await;
    let admin = outbox.admin();
    let filter = |header: Option<&str>, error: Option<ErrorMatch>| {
        let mut filter = Filter::default();
        filter.headers = Vec::from_iter(header.map(|value| ("tenant".into(), value.into())));
        filter.error = error;
        filter
    };
    let hour_ago = Some(Moment::Ago(Duration::from_secs(3_600)));
    let cases = [
        (held(), filter(None, None), "a1 a2 b1 c1"),
        (Selection { events: vec![ids[1], ids[4]], ..held() }, filter(None, None), "a2"),
        (Selection { event_type: Some("*1".into()), ..held() }, filter(None, None), "a1 b1 c1"),
        (Selection { event_type: Some("order_a1".into()), ..held() }, filter(None, None), ""),
        (Selection { aggregate: Some("order/a".into()), ..held() }, filter(None, None), "a1 a2"),
        (Selection { aggregate: Some("invoice".into()), ..held() }, filter(None, None), ""),
        (Selection { since: hour_ago, ..held() }, filter(None, None), "a1 a2 b1 c1"),
        (Selection { until: hour_ago, ..held() }, filter(None, None), ""),
        (Selection { states: vec!["retry".into()], ..held() }, filter(None, None), "b1"),
        (held(), filter(Some("a"), None), "a1 a2"),
        (held(), filter(Some("A"), None), ""),
        (held(), filter(None, Some(ErrorMatch::Contains("fuse".into()))), "a1"),
        (held(), filter(Some("b"), Some(ErrorMatch::Pattern("f*d".into()))), "b1"),
    ];

    for (selection, filter, expected) in cases {
        let listed = admin.list_where(&selection, &filter, 10).await.unwrap();
        let mut names = Vec::from_iter(listed.iter().map(|event| &event.event_type["order.".len()..]));
        names.sort_unstable();
        assert_eq!(names.join(" "), expected, "{selection:?} {filter:?}");

        let act = operation(Verb::Discard, selection);
        let counts = admin.count_where(&act, &filter, &mut |_| ()).await.unwrap();
        let selected: u64 = act.states().iter().filter_map(|state| counts.get(state)).sum();
        assert_eq!(selected, names.len() as u64, "{:?} {filter:?} {counts:?}", act.selection);
    }

    assert_eq!(admin.list(&held(), 3).await.unwrap().len(), 3);
    let unknown = Selection { stream: Some("other".into()), ..held() };
    assert!(admin.list(&unknown, 1).await.unwrap_err().message.contains("does not exist"));
}

pub(crate) async fn a_held_event_can_be_shown_and_traced(outbox: &impl Administered) {
    let id = hold_one_of_each(outbox).await[0].to_string();
    let admin = outbox.admin();

    let shown = admin.show(&id).await.unwrap().unwrap();
    assert_eq!((&*shown.event_type, &*shown.aggregate_id), ("order.a1", "a"));
    assert_eq!(shown.payload, Some(acts::Payload::Json("1".into())));

    let trace = admin.trace(&id).await.unwrap().remove(0);
    assert_eq!((&*trace.state, trace.attempts, trace.error.as_deref()), ("dead", 7, Some("refused")));
    assert_eq!(admin.attempts(&id).await.unwrap().len(), 1);
}

pub(crate) async fn an_operation_changes_what_it_counted_and_is_logged(outbox: &impl Administered) {
    hold_one_of_each(outbox).await;
    let admin = outbox.admin();
    let mut filter = Filter::default();
    filter.headers.push(("tenant".into(), "a".into()));
    let act = operation(Verb::Discard, held());

    assert_eq!(admin.apply_where(&act, &filter, &mut |_| ()).await.unwrap().events, 2);
    assert_eq!(admin.apply_where(&act, &filter, &mut |_| ()).await.unwrap().events, 0);

    let status = admin.status().await.unwrap().remove(0);
    assert_eq!([status.dead, status.waiting, status.retry, status.delayed], [0, 0, 1, 1]);

    let records = admin.records(10).await.unwrap();
    let record = records.iter().find(|record| record.events > 0).unwrap();
    assert_eq!(
        (&*record.verb, record.events, &*record.who, record.why.as_deref()),
        ("discard", 2, "ann@db1", Some("because"))
    );
}

pub(crate) async fn a_pause_is_stored_once_and_reported(outbox: &impl Administered) {
    hold_one_of_each(outbox).await;
    let admin = outbox.admin();

    for pauses in [true, false] {
        let change = PauseChange::new("main", pauses, "ann@db1", Some("upgrade".into()));
        assert!(admin.set_paused(&change).await.unwrap().is_some());
        assert_eq!(admin.set_paused(&change).await.unwrap(), None);

        let reasons = Vec::from_iter(admin.pauses().await.unwrap().into_iter().filter_map(|pause| pause.why));
        assert_eq!(reasons, Vec::from_iter(pauses.then_some("upgrade")));
    }

    assert!(admin.set_paused(&PauseChange::new("other", true, "ann@db1", None)).await.is_err());
}

/// Generates one test per rule. The argument is the source suite's harness, whose outbox is [`Administered`].
macro_rules! admin_suite {
    ($harness:expr) => {
        crate::admin_operations::admin_suite!(@rules $harness;
            a_retry_keeps_the_order_and_resets_attempts
            a_discard_in_flight_outlasts_a_failed_send
            each_replay_sends_each_event_once_in_order
            a_retried_event_keeps_its_delay
            status_counts_each_state
            a_selection_lists_and_counts_the_same_events
            a_held_event_can_be_shown_and_traced
            an_operation_changes_what_it_counted_and_is_logged
            a_pause_is_stored_once_and_reported
        );
    };
    (@rules $harness:expr; $($rule:ident)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $rule() {
            let outbox = Box::pin(postbox_testkit::source_suite::Harness::outbox(&$harness)).await;
            Box::pin(crate::admin_operations::$rule(&outbox)).await;
        }
    )*};
}
pub(crate) use admin_suite;

/// Publishes `count` events and releases the lease.
pub(crate) async fn publish_all(source: &impl Source, count: usize) {
    settle(source, &claim(source, count).await, |_| Verdict::Published).await;
    source.release().await.unwrap();
}
