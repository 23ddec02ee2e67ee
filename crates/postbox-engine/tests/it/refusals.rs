//! A `Refused` error from the log stops the relay at startup, but counts as an outage once the log has worked.
//!
//! The *log* is the database's side of the outbox. `Refused` means that an operator must fix something, such as a privilege.

use postbox_engine::SourceErrorKind::{self, Refused, Unavailable};
use postbox_engine::{
    Changes, ClaimLimit, DeadPolicy, Event, EventParts, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, LogSource,
    Settlement, Source, SourceError, Verdict,
};
use std::fmt::Debug;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const LIMIT: ClaimLimit = ClaimLimit { events_max: 10, bytes_max: 1_000 };
const LEASE: Duration = Duration::from_secs(10);

/// A log that returns the same event forever, and refuses calls of the named method.
#[derive(Default)]
struct Refusing(Mutex<&'static str>);

impl Refusing {
    fn answer<T>(&self, call: &str, value: T) -> Result<T, SourceError> {
        if *self.0.lock().unwrap() == call {
            return Err(SourceError::new(Refused, "no right"));
        }
        Ok(value)
    }
}

impl Log for Refusing {
    type Mark = ();

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        // The inner `Ok` means that no other relay holds the lease.
        self.answer("acquire", Ok(LEASE))
    }

    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        // The 0 is the number of the newest admin operation. It equals `acts` below, so there is never a new one.
        self.answer("renew", (LEASE, 0))
    }

    async fn release(&self) -> Result<(), SourceError> {
        Ok(())
    }

    async fn load(&self, _: &[HeldId]) -> Result<Loaded, SourceError> {
        // A held event that is already due makes the next claim call `held`.
        self.answer("load", Loaded { keys: Vec::new(), next_due: Some(Duration::ZERO), acts: 0 })
    }

    async fn read(&self, _: ClaimLimit) -> Result<LogPage<()>, SourceError> {
        let event = EventParts { id: 1, aggregate_type: "a", aggregate_id: "1", headers: "{}", ..Default::default() };
        self.answer("read", LogPage { events: vec![Event::new(&event)], delays: Vec::new(), mark: () })
    }

    async fn held(&self, _: &HeldQuery) -> Result<HeldPage, SourceError> {
        self.answer("held", HeldPage::default())
    }

    async fn record(&self, _: &Changes<()>) -> Result<(), SourceError> {
        self.answer("record", ())
    }
}

fn source() -> LogSource<Refusing> {
    LogSource::new(Refusing::default(), DeadPolicy::Skip)
}

/// Makes the log refuse only the method `call`. An empty name ends the refusals.
fn refuse(source: &LogSource<Refusing>, call: &'static str) {
    *source.log().0.lock().unwrap() = call;
}

fn kind<T: Debug>(result: Result<T, SourceError>) -> SourceErrorKind {
    result.unwrap_err().kind
}

#[tokio::test]
async fn a_log_that_never_worked_refuses() {
    let source = source();
    refuse(&source, "acquire");

    assert_eq!(kind(source.acquire().await), Refused);
    assert_eq!(kind(source.acquire().await), Refused, "a refusal does not count as having worked");
}

#[tokio::test]
async fn a_later_refusal_is_an_outage() {
    let source = source();
    source.acquire().await.unwrap();

    // The source's `acquire` calls both of these methods of the log, and its `claim` calls the next two.
    for call in ["acquire", "load"] {
        refuse(&source, call);
        assert_eq!(kind(source.acquire().await), Unavailable, "{call}");
    }

    for call in ["held", "read"] {
        refuse(&source, "");
        source.acquire().await.unwrap(); // schedules a held query
        refuse(&source, call);
        assert_eq!(kind(source.claim(LIMIT).await), Unavailable, "{call}");
    }

    refuse(&source, "renew");
    assert_eq!(kind(source.renew().await), Unavailable);

    refuse(&source, "");
    source.acquire().await.unwrap();
    let claim = source.claim(LIMIT).await.unwrap();
    let settlements = [Settlement { ticket: claim.events[0].ticket, verdict: Verdict::Published }];

    refuse(&source, "record");
    assert_eq!(kind(source.settle(&settlements, Instant::now()).await), Unavailable);
    assert_eq!(kind(source.settle(&[], Instant::now()).await), Unavailable, "a failed write ends the lease term");
}
