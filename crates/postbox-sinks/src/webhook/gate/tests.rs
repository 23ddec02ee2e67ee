//! Drives the gates in virtual time, with a model of the relay's queue and simulated receivers.
//!
//! A gate limits the requests in flight (slots) to one URL, by default to 16 of the sink's 32. A receiver is the server
//! behind a URL. A held event leaves the queue for a backoff, and a round is the ten seconds of a slow request.

use super::super::flow::Load;
use super::*;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
/// Stands for a response of 429 or 503, which throttles the destination without suspending it.
const OVERLOADED: Signal = Signal::Failed { load: Load::Refusing, extends_streak: false, suspension: None };

#[derive(Debug, Default)]
struct Run {
    /// The destinations of the accepted events, in order.
    delivered: Vec<&'static str>,
    requests: usize,
    held: usize,
    concurrent_max: usize,
}

/// Offers the events as the relay does, until the last destination in `events` has accepted all of its events. `calls`
/// exceeds the slots if there are several shards.
/// `events` has destinations with their numbers of events. `receiver` also gets the number of other requests in flight.
/// `concurrency` sets the slots explicitly, which also lets a stream's only destination use all of them.
async fn run(
    concurrency: Option<usize>,
    calls: usize,
    events: &[(&'static str, usize)],
    receiver: impl AsyncFn(&str, usize) -> Signal,
) -> Run {
    // No URL is the primary one, so the gates learn of several destinations only from the events.
    let gates = Gates::for_urls(None);
    let run = RefCell::new(Run::default());
    let concurrent = Cell::new(0);

    // Returns the destination of an accepted event, or else the event and its backoff.
    let send = async |(n, destination): (usize, &'static str)| {
        let event = (n as u128).to_be_bytes();
        let slots = concurrency.unwrap_or(32);
        let call = Call { event, is_dead_letter: false, slots, may_take_all: concurrency.is_some(), timeout: SECOND };
        let permit = gates.enter(destination, &call).await.map_err(|error| ((n, destination), error.retry_after))?;

        let began = Instant::now();
        let others = concurrent.get();
        concurrent.set(others + 1);
        let signal = receiver(destination, others).await;
        concurrent.set(concurrent.get() - 1);
        permit.report(began, &signal);

        let mut run = run.borrow_mut();
        run.requests += 1;
        run.concurrent_max = run.concurrent_max.max(others + 1);
        if matches!(signal, Signal::Accepted) {
            run.delivered.push(destination);
            Ok(destination)
        } else {
            Err(((n, destination), Some(SECOND)))
        }
    };

    let mut queue: VecDeque<_> = events.iter().flat_map(|(to, count)| vec![*to; *count]).enumerate().collect();
    let mut sends = FuturesUnordered::new();
    let mut held = FuturesUnordered::new();
    let last = events[events.len() - 1].0;
    let mut remaining = queue.iter().filter(|(_, to)| *to == last).count();

    while remaining > 0 {
        while sends.len() < calls
            && let Some(event) = queue.pop_front()
        {
            sends.push(send(event));
        }

        tokio::select! {
            biased; // the order only has to be repeatable
            Some(result) = sends.next() => match result {
                Ok(destination) => remaining -= usize::from(destination == last),
                Err((event, None)) => queue.push_back(event),
                Err((event, Some(backoff))) => {
                    run.borrow_mut().held += 1;
                    // The relay's jitter can double a backoff. This spreads the events over that range in a repeatable way.
                    let jitter = 1.0 + (event.0 * 37 % 100) as f64 / 100.0;
                    held.push(async move {
                        sleep(backoff.mul_f64(jitter)).await;
                        event
                    });
                }
            },
            Some(event) = held.next() => queue.push_back(event),
        }
    }
    run.take()
}

async fn slow_or_fast(destination: &str, _others: usize) -> Signal {
    sleep(if destination.starts_with("slow") { 10 * SECOND } else { SECOND / 100 }).await;
    Signal::Accepted
}

#[tokio::test(start_paused = true)]
async fn a_slow_backlog_does_not_delay_another_destination() {
    // With an explicit concurrency, the slow URL takes all 8 slots before the fast one is seen, so those requests end first.
    for (concurrency, slow_before_max) in [(None, 0), (Some(8), 8)] {
        let run = run(concurrency, concurrency.unwrap_or(32), &[("slow", 2_000), ("fast", 50)], slow_or_fast).await;

        let last_fast = run.delivered.iter().rposition(|to| *to == "fast").unwrap();
        assert!(last_fast < 50 + slow_before_max, "{concurrency:?}: {last_fast}");
    }
}

#[tokio::test(start_paused = true)]
async fn several_slow_destinations_leave_slots_free() {
    let events = [("slow 1", 100), ("slow 2", 100), ("slow 3", 100), ("fast", 1)];
    assert_eq!(run(None, 32, &events, slow_or_fast).await.delivered[0], "fast");
}

#[tokio::test(start_paused = true)]
async fn a_single_slow_destination_keeps_its_throughput_and_no_event_is_held() {
    // `expected` is the peak of concurrent requests, and the rounds are the 192 events divided by it.
    // With two shards, the last 32 events look like the events of one shard, and so take two rounds.
    for (concurrency, calls, expected, rounds) in
        [(None, 32, 16, 12), (None, 64, 32, 7), (Some(2), 2, 2, 96), (Some(64), 64, 64, 3)]
    {
        let began = Instant::now();
        let run = run(concurrency, calls, &[("slow", 192)], slow_or_fast).await;

        assert_eq!((run.concurrent_max, run.held), (expected, 0));
        assert_eq!(began.elapsed().as_secs() / 10, rounds, "in virtual time");
    }
}

#[tokio::test(start_paused = true)]
async fn a_held_backlog_returns_at_about_the_rate_of_its_destination() {
    let began = Instant::now();
    // The one fast event gives the stream a second destination. Only then is a slow backlog held.
    let run = run(None, 32, &[("fast", 1), ("slow", 320)], slow_or_fast).await;

    let rounds = began.elapsed().as_secs() / 10;
    // With 16 slots, 320 events need at least 20 rounds. Holding may double that, with fewer than four holds per event.
    assert!((200..4 * 320).contains(&run.held) && rounds <= 2 * 20, "{} held, {rounds} rounds", run.held);
}

#[tokio::test(start_paused = true)]
async fn fast_destinations_are_not_held() {
    assert_eq!(run(None, 32, &[("a", 1), ("b", 10_000), ("a", 1)], slow_or_fast).await.held, 0);
}

#[tokio::test(start_paused = true)]
async fn requests_adapt_to_a_rate_limit() {
    let began = Instant::now();
    let current_second = Cell::new(0);
    let requests_this_second = Cell::new(0);
    let ten_a_second = async |_: &str, _| {
        sleep(SECOND / 500).await;

        let second = began.elapsed().as_secs();
        if current_second.get() != second {
            current_second.set(second);
            requests_this_second.set(0);
        }
        requests_this_second.set(requests_this_second.get() + 1);
        if requests_this_second.get() <= 10 { Signal::Accepted } else { OVERLOADED }
    };

    let run = run(None, 32, &[("a", 600)], ten_a_second).await;

    // The ideal is 600 requests in 60 seconds. The margins allow for the refused requests that reveal the limit.
    assert!(run.requests < 1_100 && began.elapsed() < 90 * SECOND, "{} in {:?}", run.requests, began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn concurrency_adapts_to_a_worker_pool_and_recovers() {
    let began = Instant::now();
    let concurrent_later = Cell::new(0);
    let four_workers_at_first = async |_: &str, others| {
        if began.elapsed() > 20 * SECOND {
            concurrent_later.set(concurrent_later.get().max(others + 1));
        } else if others >= 4 {
            return OVERLOADED;
        }
        sleep(SECOND / 10).await;
        Signal::Accepted
    };

    let run = run(None, 32, &[("a", 2_000)], four_workers_at_first).await;

    // Fewer than 200 requests were refused, and the URL has regained its default share.
    assert!(run.requests < 2_200, "{}", run.requests);
    assert_eq!(concurrent_later.get(), 16);
}

#[tokio::test(start_paused = true)]
async fn cancelled_calls_free_their_slots_and_idle_gates_are_forgotten() {
    let gates = Gates::for_urls(None);
    let call = Call { event: [0; 16], is_dead_letter: false, slots: 2, may_take_all: false, timeout: SECOND };

    let first = gates.enter("a", &call).await.unwrap();
    // A URL may use only one of the two slots, so this call waits until the timeout cancels it.
    assert!(tokio::time::timeout(SECOND, gates.enter("a", &call)).await.is_err());

    drop(first);
    assert!(futures_util::poll!(Box::pin(gates.enter("a", &call))).is_ready());

    for n in 0..GATES_MAX * 2 {
        gates.enter(&n.to_string(), &call).await.unwrap();
    }
    assert!(lock(&gates.table).gates.len() <= GATES_MAX);
    assert_eq!((gates.calls.load(Relaxed), gates.permits.load(Relaxed)), (0, 0));
}
