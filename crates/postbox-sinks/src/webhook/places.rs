//! Receivers beside the sink's own: those that events or routes name. One that is out or says nothing keeps its own events
//! back and no others: they are told so without a request, until it is time for one of them to look again.

use postbox_engine::{SendError, SendErrorKind};
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The longest pause, though one that waits may be told so in its last moment.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// While one looks, the others ask again after this.
const LOOK: Duration = Duration::from_secs(5);

/// Those that are out, by scheme, host and port.
#[derive(Default)]
pub(super) struct Places(Mutex<HashMap<String, Out>>);

struct Out {
    /// What went there before then says nothing new.
    noted: Instant,
    failures: u32,
    /// Nobody asks before.
    until: Instant,
    looking: bool,
    why: String,
}

impl Places {
    /// Whether an event may go there now. Where one looks again, the others wait for what it finds, for `look` at most.
    pub(super) fn enter(&self, place: &str, look: Duration) -> Result<(), SendError> {
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(out) = places.get_mut(place) else { return Ok(()) };
        let now = Instant::now();
        if out.until <= now {
            (out.until, out.looking) = (now + look, true);
            return Ok(());
        }
        let left = out.until - now;
        Err(unavailable(out.why.clone(), if out.looking { left.min(LOOK) } else { left }))
    }

    /// What became of an event that went there when it `began`. An outage is the place's alone. Of a `silent` place the next
    /// event waits for the time-out too, and others could not be sent meanwhile: it pauses as well, though this event had its
    /// attempt.
    pub(super) fn leave(
        &self,
        place: &str,
        began: Instant,
        result: Result<(), SendError>,
        silent: bool,
    ) -> Result<(), SendError> {
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let out = matches!(&result, Err(error) if error.kind == SendErrorKind::Unavailable
            || error.kind == SendErrorKind::PlaceUnavailable && places.contains_key(place));
        let known = places.get(place).filter(|known| known.noted >= began);
        let pause = match (known, &result) {
            // Sent together with the one that found it out.
            (Some(known), _) => known.until.saturating_duration_since(Instant::now()),
            (None, Err(error)) if out || silent => {
                let now = Instant::now();
                places.retain(|_, out| out.until + PAUSE_MAX > now); // no event has asked for it since
                let failures = places.get(place).map_or(0, |out| out.failures) + 1;
                let pause = Duration::from_secs(1 << failures.min(6)).min(PAUSE_MAX);
                let pause = pause.max(error.retry_after.unwrap_or_default());
                let why = error.message.clone();
                places.insert(place.into(), Out { noted: now, failures, until: now + pause, looking: false, why });
                pause
            }
            (None, _) => {
                places.remove(place);
                return result;
            }
        };
        match result {
            Err(error) if out => Err(unavailable(error.message, pause)),
            other => other,
        }
    }
}

impl Places {
    /// Nobody need look again.
    pub(super) fn works(&self, place: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(place);
    }
}

/// Who has accepted an event of late: what fails there meanwhile is the event's fault, and not the receiver's.
#[derive(Default)]
pub(super) struct Accepted(Mutex<Receivers>);

#[derive(Default)]
struct Receivers {
    /// When each place accepted an event last, at whatever URL.
    places: HashMap<String, Instant>,
    /// URLs that have accepted nothing since they failed.
    failing: HashMap<String, Failing>,
}

struct Failing {
    since: Instant,
    /// Events that failed there: those that are answered for.
    blamed: Vec<[u8; 16]>,
}

/// So long an acceptance speaks for a receiver: more than any single one takes to answer.
const LATELY: Duration = Duration::from_secs(60);
/// And for one failure of so many events, or an outage would cost its first ones all of their attempts: as many as are sent at a
/// time.
const BLAMED_MAX: usize = 16;
/// With more URLs that fail, all are forgotten: events may name any.
const FAILING_MAX: usize = 1_000;

impl Accepted {
    /// At this URL of this place.
    pub(super) fn by(&self, place: &str, url: &str) {
        let (mut receivers, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        if receivers.places.insert(place.into(), now).is_none() {
            receivers.places.retain(|_, last| *last + LATELY > now);
        }
        if !receivers.failing.is_empty() {
            receivers.failing.remove(url);
        }
    }

    /// Whose fault it is that an event failed there: its own where another was accepted shortly before the request `began`, or since.
    pub(super) fn fault(&self, place: &str, url: &str, event: [u8; 16], began: Instant) -> Fault {
        let mut receivers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(last) = receivers.places.get(place).copied().filter(|last| *last + LATELY > began) else {
            return Fault::Place;
        };
        let failing = receivers.failing_at(url);
        if failing.blamed.contains(&event) {
            return Fault::Unclear(failing.since.elapsed());
        }
        if failing.blamed.len() < BLAMED_MAX {
            failing.blamed.push(event);
            return Fault::Event;
        }
        // Other URLs of the place work: what is behind this one is out, and holds up none of theirs.
        if last > failing.since { Fault::Url(failing.since.elapsed()) } else { Fault::Place }
    }

    /// As [`Accepted::fault`], for an answer such as 400. A wrong secret and a run of invalid events look the same, so
    /// an event that cannot be blamed waits without pausing the events behind it.
    pub(super) fn client_error(&self, place: &str, url: &str, event: [u8; 16], began: Instant) -> Fault {
        if self.fault(place, url, event, began) == Fault::Event {
            return Fault::Event;
        }
        Fault::RefusesAll(self.0.lock().unwrap_or_else(PoisonError::into_inner).failing_at(url).since.elapsed())
    }
}

impl Receivers {
    fn failing_at(&mut self, url: &str) -> &mut Failing {
        if self.failing.len() >= FAILING_MAX {
            self.failing.clear();
        }
        self.failing.entry(url.into()).or_insert(Failing { since: Instant::now(), blamed: vec![] })
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    Event,
    /// For so long nothing was accepted at its URL: it waits, and nobody else for it.
    Unclear(Duration),
    /// The same, and so many others have failed there: none is sent to that URL until one has looked again.
    Url(Duration),
    /// The receiver is reachable, but this URL has refused every event for so long.
    RefusesAll(Duration),
    Place,
}

impl Fault {
    /// What the failure is called then; `doubt`: where it is the place's.
    pub(super) fn judge(self, error: SendError, doubt: SendErrorKind) -> SendError {
        match self {
            Fault::Event => error,
            Fault::Unclear(since) | Fault::Url(since) | Fault::RefusesAll(since) => {
                let pause = since.clamp(LOOK, PAUSE_MAX);
                unavailable(error.message, error.retry_after.unwrap_or_default().max(pause))
            }
            Fault::Place => SendError { kind: doubt, ..error },
        }
    }
}

fn unavailable(message: String, pause: Duration) -> SendError {
    SendError { kind: SendErrorKind::PlaceUnavailable, message, retry_after: Some(pause) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn out(retry_after: Option<Duration>) -> Result<(), SendError> {
        Err(SendError { retry_after, ..SendError::new(SendErrorKind::Unavailable, "out") })
    }

    /// How long the events of this place are to wait.
    fn pause(result: Result<(), SendError>) -> u64 {
        let error = result.unwrap_err();
        assert_eq!((error.kind, &*error.message), (SendErrorKind::PlaceUnavailable, "out"));
        error.retry_after.unwrap().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn one_event_looks_again_and_the_pauses_grow_to_a_minute() {
        let places = Places::default();
        places.enter("a", SECOND).unwrap();
        for wanted in [2, 4, 8, 16, 32, 60, 60] {
            let began = Instant::now();
            tokio::time::sleep(SECOND).await;
            assert_eq!(pause(places.leave("a", began, out(None), false)), wanted);
            assert_eq!(pause(places.leave("a", began, out(None), false)), wanted, "they went together");
            places.leave("a", began, Ok(()), false).unwrap();
            assert_eq!(pause(places.enter("a", SECOND)), wanted);
            places.enter("b", SECOND).unwrap();
            tokio::time::sleep(Duration::from_secs(wanted)).await;
            places.enter("a", 20 * SECOND).unwrap();
            assert_eq!(pause(places.enter("a", SECOND)), 5, "one looks, the others wait for it");
        }
        let began = Instant::now();
        assert_eq!(pause(places.leave("a", began, out(Some(600 * SECOND)), false)), 600);
        tokio::time::sleep(SECOND).await;
        places.leave("a", Instant::now(), Ok(()), false).unwrap();
        places.enter("a", SECOND).unwrap();
        assert_eq!(pause(places.leave("a", Instant::now(), out(None), false)), 2, "it was back in between");
        tokio::time::sleep(2 * SECOND).await;
        let unclear = Err(unavailable("out".into(), SECOND));
        assert_eq!(pause(places.leave("a", Instant::now(), unclear, false)), 4, "no answer that it is back");
    }

    #[tokio::test(start_paused = true)]
    async fn a_place_that_says_nothing_pauses_too_and_its_event_has_had_its_attempt() {
        let places = Places::default();
        let failed = || Err(SendError::new(SendErrorKind::Failed, "out"));
        assert_eq!(places.leave("a", Instant::now(), failed(), true), failed());
        assert_eq!(pause(places.enter("a", SECOND)), 2);
        tokio::time::sleep(SECOND).await;
        assert_eq!(places.leave("a", Instant::now(), failed(), false), failed());
        places.enter("a", SECOND).expect("it has answered");
    }

    #[tokio::test(start_paused = true)]
    async fn an_acceptance_speaks_for_a_minute() {
        let (accepted, began) = (Accepted::default(), Instant::now());
        let fault = |place, event, began| accepted.fault(place, place, [event; 16], began);
        assert_eq!(fault("a", 1, began), Fault::Place);
        tokio::time::sleep(SECOND).await;
        accepted.by("a", "a");
        let both = ["a", "b"].map(|place| fault(place, 1, began));
        assert_eq!(both, [Fault::Event, Fault::Place]);
        tokio::time::sleep(LATELY).await;
        assert_eq!(fault("a", 2, began), Fault::Event, "what began before is judged by it for ever");
        assert_eq!(fault("a", 3, Instant::now()), Fault::Place);
        accepted.by("b", "b");
        assert_eq!(accepted.0.lock().unwrap().places.len(), 1, "the old one is forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_costs_an_event_one_attempt_however_few_there_are() {
        let (accepted, began) = (Accepted::default(), Instant::now());
        for _ in 0..2 {
            accepted.by("a", "a");
            let faults = |events: u8| Vec::from_iter((0..events).map(|n| accepted.fault("a", "a", [n; 16], began)));
            assert_eq!(faults(1), [Fault::Event]);
            assert_eq!(faults(1), [Fault::Unclear(Duration::ZERO)], "nobody waits for it");
            assert_eq!(faults(16)[1..], [Fault::Event; 15]);
            assert_eq!(faults(100)[16..], [Fault::Place; 84]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_out_behind_one_url_costs_an_attempt_at_most_and_holds_up_no_other() {
        let accepted = Accepted::default();
        let fault = |event| accepted.fault("gw", "gw/billing", [event; 16], Instant::now());
        accepted.by("gw", "gw/orders");
        assert_eq!(Vec::from_iter((0..16).map(fault)), [Fault::Event; 16]);
        for minutes in 1..=3 {
            tokio::time::sleep(60 * SECOND).await;
            accepted.by("gw", "gw/orders");
            let since = minutes * 60 * SECOND;
            assert_eq!([fault(0), fault(99)], [Fault::Unclear(since), Fault::Url(since)]);
        }
        accepted.by("gw", "gw/billing");
        assert_eq!(fault(0), Fault::Event);
    }

    #[tokio::test(start_paused = true)]
    async fn a_place_that_nobody_asks_for_is_forgotten() {
        let places = Places::default();
        for n in 0..1_000 {
            places.leave(&n.to_string(), Instant::now(), out(None), false).unwrap_err();
            tokio::time::sleep(SECOND).await;
        }
        let known = places.0.lock().unwrap().len();
        assert!((60..=70).contains(&known), "{known}");
    }
}
