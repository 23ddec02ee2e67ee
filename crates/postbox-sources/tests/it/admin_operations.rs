//! What operators do with events while a relay works: the same on every database.

use postbox_engine::{ClaimLimit, Claimed, DeadPolicy, Settlement, Source, Verdict};
use postbox_sources::acts::{Act, Counts, Done, PIECE, Selection, Verb};
use postbox_sources::{AnyAdmin, Location, admin};
use postbox_testkit::source_suite::{Draft, End, Outbox, Payload, Setup};
use std::time::Duration;
use tokio::time::{Instant, timeout};

const DEADLINE: Duration = Duration::from_secs(180);
const LIMIT: ClaimLimit = ClaimLimit { events_max: 100_000, bytes_max: 64 << 20 };
const SETUP: Setup = Setup { relay: "one", stream: "main", lease: crate::LONG_LEASE, policy: DeadPolicy::Block };

pub(crate) fn admin_of(url: &str) -> AnyAdmin {
    let location = Location { url: url.into(), listen_url: None, password: None, schema: "postbox".into() };
    admin(&location, Duration::from_secs(7 * 86_400)).unwrap()
}

/// All events of the aggregate "order", unless the selection says more.
pub(crate) fn an_act(verb: Verb, selection: Selection) -> Act {
    let selection = Selection { aggregate: selection.aggregate.or(Some("order".into())), ..selection };
    let (words, who, why) = ("those of the test".into(), "ann@db1".into(), Some("because".into()));
    Act { verb, selection, words, to: None, rate: None, archive: None, unchanged: None, who, why }
}

pub(crate) async fn done(admin: &AnyAdmin, act: &Act) -> Done {
    admin.act(act, &mut |_| ()).await.unwrap()
}

async fn counted(admin: &AnyAdmin, act: &Act) -> Vec<(String, u64)> {
    let counts: Counts = admin.count(act, &mut |_| ()).await.unwrap();
    counts.into_iter().collect()
}

/// "a1 a2 b1": aggregate and number.
async fn write(outbox: &impl Outbox, names: &str) {
    let draft = |name: &str| Draft {
        aggregate_id: name[..1].into(),
        payload: Payload::Json(name[1..].into()),
        ..Draft::default()
    };
    outbox.write(&names.split(' ').map(draft).collect::<Vec<_>>(), End::Commit).await;
}

fn name(claimed: &Claimed) -> String {
    let number = String::from_utf8_lossy(claimed.event.payload().unwrap_or_default()).into_owned();
    format!("{}{number}{}", claimed.event.aggregate_id(), if claimed.replay { "'" } else { "" })
}

async fn claim(source: &impl Source, count: usize) -> Vec<Claimed> {
    let mut all = Vec::new();
    while all.len() < count {
        all.extend(timeout(DEADLINE, source.claim(LIMIT)).await.expect("more comes").unwrap().events);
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

fn soon(attempts: u32) -> Verdict {
    Verdict::Retry { after: Duration::ZERO, attempts, error: "failed".into() }
}

/// O3. Under a relay at work: with one dead event all of its aggregate go again, in order, before what waits behind them.
pub(crate) async fn dead_events_go_again_in_order_with_no_attempt_spent(outbox: &impl Outbox, admin: &AnyAdmin) {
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
    let act = an_act(Verb::Retry, only);
    assert_eq!(counted(admin, &act).await, [("dead".into(), 2)], "its neighbour goes with it");
    assert_eq!(done(admin, &act).await.events, 2);
    source.renew().await.unwrap();
    let taken = claim(&source, 3).await;
    assert_eq!(names(&taken), ["a1", "a2", "a3"]);
    assert!(taken.iter().all(|c| c.attempts == 0));
    settle(&source, &taken, |_| Verdict::Published).await;
    assert_eq!(counted(admin, &an_act(Verb::Discard, Selection::default())).await, []);
    source.release().await.unwrap();
}

/// What is given up while a relay has it in hand stays so, whatever the relay says of it, but for "published".
pub(crate) async fn what_is_given_up_in_hand_stays_so(outbox: &impl Outbox, admin: &AnyAdmin) {
    write(outbox, "a1 a2 b1 b2").await;
    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    let first = claim(&source, 4).await;
    settle(&source, &first, |name| if name.ends_with('1') { soon(1) } else { Verdict::Release }).await;
    let heads = claim(&source, 2).await;
    assert_eq!(names(&heads), ["a1", "b1"]);
    let act = an_act(Verb::Discard, Selection { states: vec!["retry".into()], ..Selection::default() });
    assert_eq!(counted(admin, &act).await, [("retry".into(), 2), ("waiting".into(), 2)]);
    assert_eq!(done(admin, &act).await, Done { record: 1, events: 2 });
    settle(&source, &heads, |name| if name == "a1" { soon(2) } else { Verdict::Published }).await;
    source.renew().await.unwrap();
    let rest = claim(&source, 2).await;
    assert_eq!(names(&rest), ["a2", "b2"], "their keys go on");
    settle(&source, &rest, |_| Verdict::Published).await;
    let told = |c: &Claimed| uuid::Uuid::from_bytes(c.event.event_id()).to_string();
    for (claimed, state) in heads.iter().zip(["discarded", "published"]) {
        let trace = admin.trace(&told(claimed)).await.unwrap().remove(0);
        assert_eq!((trace.state.as_str(), trace.operator.as_deref()), (state, Some("discard by ann@db1: because")));
    }
    let status = admin.status().await.unwrap().remove(0);
    assert_eq!((status.dead, status.retry, status.waiting, status.last_error), (0, 0, 0, None));
    source.release().await.unwrap();
}

/// O8. Each request sends each event once more, in order, also where one of them fails; new events do not wait.
pub(crate) async fn each_request_sends_each_event_once_more_in_order(outbox: &impl Outbox, admin: &AnyAdmin) {
    write(outbox, "a1 a2 a3").await;
    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    let first = claim(&source, 3).await;
    settle(&source, &first, |_| Verdict::Published).await;
    let act = an_act(Verb::Replay, Selection::default());
    assert_eq!(counted(admin, &act).await, [("published".into(), 3)]);
    let (one, two) = tokio::join!(done(admin, &act), done(admin, &act));
    assert_eq!((one.events, two.events), (3, 3));
    source.renew().await.unwrap();
    write(outbox, "a4").await;
    let (mut came, mut failed) = (Vec::new(), false);
    while came.len() < 7 {
        let taken = timeout(DEADLINE, source.claim(LIMIT)).await.expect("more comes").unwrap().events;
        // The first request's first event fails once, and what is behind it in its run waits.
        let run = taken[0].event.replay();
        let fails = !failed && run != 0 && name(&taken[0]) == "a1'";
        failed |= fails;
        let all = taken.iter().map(|c| {
            let verdict = match fails && c.event.replay() == run {
                true if c.ticket == taken[0].ticket => soon(1),
                true => Verdict::Release,
                false => {
                    came.push((c.event.replay(), name(c)));
                    Verdict::Published
                }
            };
            Settlement { ticket: c.ticket, verdict }
        });
        let all: Vec<_> = all.collect();
        source.settle(&all, Instant::now()).await.unwrap();
    }
    assert!(failed);
    for request in [one.record, two.record] {
        let run: Vec<&str> = came.iter().filter(|c| c.0 == request).map(|c| c.1.as_str()).collect();
        assert_eq!(run, ["a1'", "a2'", "a3'"], "{came:?}");
    }
    assert!(came.contains(&(0, "a4".into())));
    let records = admin.records(10).await.unwrap();
    assert_eq!(records.iter().map(|r| (r.verb.as_str(), r.events)).collect::<Vec<_>>(), [("replay", 3), ("replay", 3)]);
    source.release().await.unwrap();
}

/// Q17. What is given up before its time, and brought back, still waits for it.
pub(crate) async fn what_is_brought_back_keeps_its_time(outbox: &impl Outbox, admin: &AnyAdmin) {
    let later = Draft { delay: Some(Duration::from_secs(3_600)), ..Draft::default() };
    outbox.write(&[later], End::Commit).await;
    write(outbox, "b1").await;
    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    settle(&source, &claim(&source, 1).await, |_| Verdict::Published).await;
    for (verb, state) in [(Verb::Discard, "delayed"), (Verb::Retry, "discarded")] {
        let selection = Selection { states: vec![state.into()], ..Selection::default() };
        assert_eq!(done(admin, &an_act(verb, selection)).await.events, 1);
    }
    let status = admin.status().await.unwrap().remove(0);
    assert_eq!((status.delayed, status.waiting), (1, 0));
    source.release().await.unwrap();
}

/// A large replay is done in pieces, each a transaction of its own, and the record tells of one command.
pub(crate) async fn a_large_act_is_done_in_pieces(outbox: &impl Outbox, admin: &AnyAdmin) {
    const MANY: usize = 2 * PIECE + 500;
    let draft = |n: usize| Draft { aggregate_id: (n % 50).to_string(), ..Draft::default() };
    outbox.write(&(0..MANY).map(draft).collect::<Vec<_>>(), End::Commit).await;
    let source = outbox.source(SETUP).await;
    source.acquire().await.unwrap();
    let mut left = MANY;
    while left > 0 {
        let taken = timeout(DEADLINE, source.claim(LIMIT)).await.expect("more comes").unwrap().events;
        left -= taken.len();
        settle(&source, &taken, |_| Verdict::Published).await;
    }
    source.release().await.unwrap();
    let mut told = Vec::new();
    let act = Act { rate: Some(1.0), ..an_act(Verb::Replay, Selection::default()) };
    let replayed = admin.act(&act, &mut |n| told.push(n)).await.unwrap();
    assert_eq!((replayed.events, told), (MANY as u64, vec![PIECE as u64, 2 * PIECE as u64, MANY as u64]));
    assert_eq!(admin.status().await.unwrap()[0].replay, MANY as u64);
    let states = vec!["replay".into()];
    let given_up = done(admin, &an_act(Verb::Discard, Selection { states, ..Selection::default() })).await;
    assert_eq!((given_up.events, admin.status().await.unwrap()[0].replay), (MANY as u64, 0));
    let records = admin.records(10).await.unwrap();
    assert_eq!(records.iter().map(|r| r.events).collect::<Vec<_>>(), [MANY as i64; 2]);
}

/// Publishes `count` events and releases the lease.
pub(crate) async fn publish_all(source: &impl Source, count: usize) {
    settle(source, &claim(source, count).await, |_| Verdict::Published).await;
    source.release().await.unwrap();
}
