//! Decides whether an ambiguous failure, such as a 500 or a timeout, was caused by the event or by the receiver.
//!
//! An event uses an attempt only while the receiver accepts other events. An outage or a wrong secret therefore does
//! not turn the backlog into dead events.

use super::breaker::{BACKOFF_MAX, PROBE_WAIT, deferred};
use postbox_engine::{SendError, SendErrorKind};
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Recent successes and failures, which show whether a receiver works for other events.
#[derive(Default)]
pub(super) struct DeliveryHistory(Mutex<Receivers>);

#[derive(Default)]
struct Receivers {
    /// When each origin last accepted an event, at any URL.
    last_success: HashMap<String, Instant>,
    /// URLs that have failed since their last success.
    failing: HashMap<String, FailingUrl>,
}

struct FailingUrl {
    since: Instant,
    /// The ids of the events that have used an attempt since the URL's last success.
    charged: Vec<[u8; 16]>,
}

/// How long a success counts as evidence that a receiver works. Longer than any typical request.
const SUCCESS_WINDOW: Duration = Duration::from_secs(60);
/// How many events can use one attempt each between two successes of a URL. This bounds the attempts lost at the start
/// of an outage, and equals the number of concurrent requests.
const CHARGED_EVENTS_MAX: usize = 16;
/// Bounds memory, because events can name arbitrary URLs. The map of failing URLs is cleared at this size.
const FAILING_URLS_MAX: usize = 1_000;

impl DeliveryHistory {
    /// Records that `url`, which belongs to `origin`, accepted an event.
    pub(super) fn record_success(&self, origin: &str, url: &str) {
        let (mut receivers, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        if receivers.last_success.insert(origin.into(), now).is_none() {
            receivers.last_success.retain(|_, last| *last + SUCCESS_WINDOW > now);
        }
        if !receivers.failing.is_empty() {
            receivers.failing.remove(url);
        }
    }

    /// Records an ambiguous failure and returns its likely cause. The event can be at fault only if the receiver had a
    /// success shortly before `began`, or since.
    pub(super) fn attribute(&self, origin: &str, url: &str, event: [u8; 16], began: Instant) -> Fault {
        let mut receivers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(last) = receivers.last_success.get(origin).copied().filter(|last| *last + SUCCESS_WINDOW > began)
        else {
            return Fault::Receiver;
        };
        let failing = receivers.failing_at(url);
        if failing.charged.contains(&event) {
            return Fault::Repeated(failing.since.elapsed());
        }
        if failing.charged.len() < CHARGED_EVENTS_MAX {
            failing.charged.push(event);
            return Fault::Event;
        }
        // If other URLs of the receiver have succeeded meanwhile, only the service behind this URL is down.
        if last > failing.since { Fault::Url(failing.since.elapsed()) } else { Fault::Receiver }
    }

    /// Like [`DeliveryHistory::attribute`], for a status such as 400. A wrong secret and a run of invalid events look
    /// the same, so an event that is not clearly at fault is deferred without pausing the stream.
    pub(super) fn attribute_client_error(&self, origin: &str, url: &str, event: [u8; 16], began: Instant) -> Fault {
        if self.attribute(origin, url, event, began) == Fault::Event {
            return Fault::Event;
        }
        Fault::RefusesAll(self.0.lock().unwrap_or_else(PoisonError::into_inner).failing_at(url).since.elapsed())
    }
}

impl Receivers {
    fn failing_at(&mut self, url: &str) -> &mut FailingUrl {
        if self.failing.len() >= FAILING_URLS_MAX {
            self.failing.clear();
        }
        self.failing.entry(url.into()).or_insert(FailingUrl { since: Instant::now(), charged: vec![] })
    }
}

/// The likely cause of a failure. Each duration is how long the URL has been failing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// The receiver accepts other events, so this event uses an attempt.
    Event,
    /// This event has already used an attempt since the URL's last success. Only this event is deferred.
    Repeated(Duration),
    /// Many events fail at this URL while other URLs of the receiver work. The URL's circuit breaker opens.
    Url(Duration),
    /// The receiver is reachable, but this URL refuses every event.
    RefusesAll(Duration),
    /// The whole receiver appears to be unavailable.
    Receiver,
}

impl Fault {
    /// Sets the error's kind and backoff for this cause. `outage_kind` is the kind for [`Fault::Receiver`].
    pub(super) fn apply(self, error: SendError, outage_kind: SendErrorKind) -> SendError {
        match self {
            Fault::Event => error,
            Fault::Repeated(since) | Fault::Url(since) | Fault::RefusesAll(since) => {
                let backoff = since.clamp(PROBE_WAIT, BACKOFF_MAX);
                deferred(error.message, error.retry_after.unwrap_or_default().max(backoff))
            }
            Fault::Receiver => SendError { kind: outage_kind, ..error },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn an_acceptance_speaks_for_a_minute() {
        let (history, began) = (DeliveryHistory::default(), Instant::now());
        let fault = |origin, event, began| history.attribute(origin, origin, [event; 16], began);
        assert_eq!(fault("a", 1, began), Fault::Receiver);
        tokio::time::sleep(SECOND).await;
        history.record_success("a", "a");
        let both = ["a", "b"].map(|origin| fault(origin, 1, began));
        assert_eq!(both, [Fault::Event, Fault::Receiver]);
        tokio::time::sleep(SUCCESS_WINDOW).await;
        assert_eq!(fault("a", 2, began), Fault::Event, "the window is measured from the request's start");
        assert_eq!(fault("a", 3, Instant::now()), Fault::Receiver);
        history.record_success("b", "b");
        assert_eq!(history.0.lock().unwrap().last_success.len(), 1, "the expired entry is evicted");
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_costs_an_event_one_attempt_however_few_there_are() {
        let (history, began) = (DeliveryHistory::default(), Instant::now());
        for _ in 0..2 {
            history.record_success("a", "a");
            let faults = |events: u8| Vec::from_iter((0..events).map(|n| history.attribute("a", "a", [n; 16], began)));
            assert_eq!(faults(1), [Fault::Event]);
            assert_eq!(faults(1), [Fault::Repeated(Duration::ZERO)], "only this event is deferred");
            assert_eq!(faults(16)[1..], [Fault::Event; 15]);
            assert_eq!(faults(100)[16..], [Fault::Receiver; 84]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_out_behind_one_url_costs_an_attempt_at_most_and_holds_up_no_other() {
        let history = DeliveryHistory::default();
        let fault = |event| history.attribute("gw", "gw/billing", [event; 16], Instant::now());
        history.record_success("gw", "gw/orders");
        assert_eq!(Vec::from_iter((0..16).map(fault)), [Fault::Event; 16]);
        for minutes in 1..=3 {
            tokio::time::sleep(60 * SECOND).await;
            history.record_success("gw", "gw/orders");
            let since = minutes * 60 * SECOND;
            assert_eq!([fault(0), fault(99)], [Fault::Repeated(since), Fault::Url(since)]);
        }
        history.record_success("gw", "gw/billing");
        assert_eq!(fault(0), Fault::Event);
    }
}
