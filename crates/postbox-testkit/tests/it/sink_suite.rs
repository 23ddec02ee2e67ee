//! Tests the sink suite itself: a correct in-memory sink passes, and each planted bug fails a rule.
//!
//! A rule is one test of the suite. `TEST: BUG is caught by RULE as TEXT` generates a test that runs the rule with that
//! bug, and expects a panic whose message contains the text. "left" matches any failed `assert_eq!`.

use postbox_engine::{Limits, Message, SendError, SendErrorKind, Sink};
use postbox_testkit::sink_suite::{Capabilities, Destination, Harness, Received};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    LosesOne,
    ForgetsAnOutcome,
    Reverses,
    SendsTwice,
    TombstoneIsEmpty,
    BodyIsTrimmed,
    HeaderIsLost,
    OversizedFailsBatch,
    OvertakesRejected,
    SuccessWhileDown,
    OutageFailsMessage,
    MissingIsOutage,
    CheckSends,
}

struct Memory {
    bug: Option<Bug>,
    keeps_key_order: bool,
}

#[derive(Default)]
struct Store {
    received: Mutex<Vec<Received>>,
    arrived: Notify,
    down: AtomicBool,
}

struct MemoryDestination {
    bug: Option<Bug>,
    keeps_key_order: bool,
    store: Arc<Store>,
}

struct MemorySink {
    bug: Option<Bug>,
    keeps_key_order: bool,
    store: Arc<Store>,
    send_lock: tokio::sync::Mutex<()>,
}

const BODY_MAX: usize = 3000;

impl Harness for Memory {
    type Destination = MemoryDestination;

    async fn destination(&self) -> MemoryDestination {
        MemoryDestination { bug: self.bug, keeps_key_order: self.keeps_key_order, store: Arc::default() }
    }
}

impl Destination for MemoryDestination {
    type Sink = MemorySink;

    /// Declares a size limit, outages and a missing destination, so that the suite's rules for them apply.
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            body_bytes_max: Some(BODY_MAX),
            tombstone: None,
            any_header: true,
            keyed: true,
            outage: true,
            missing: Some("nowhere".into()),
        }
    }

    fn name(&self) -> String {
        "here".into()
    }

    async fn sink(&self) -> MemorySink {
        MemorySink {
            bug: self.bug,
            keeps_key_order: self.keeps_key_order,
            store: self.store.clone(),
            send_lock: tokio::sync::Mutex::default(),
        }
    }

    async fn received(&self, at_least: usize) -> Vec<Received> {
        loop {
            let arrived = self.store.arrived.notified();
            let received = self.store.received.lock().unwrap().clone();
            if received.len() >= at_least {
                return received;
            }
            arrived.await;
        }
    }

    async fn down(&self) {
        self.store.down.store(true, SeqCst);
    }

    async fn up(&self) {
        self.store.down.store(false, SeqCst);
    }

    async fn diagnostics(&self, _: &MemorySink, name: &str) -> Option<Vec<String>> {
        Some(if name == "here" { Vec::new() } else { vec![format!("{name} is missing")] })
    }
}

impl MemorySink {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn deliver(&self, message: &Message) {
        let mut body = message.body().map(<[u8]>::to_vec);
        if self.has(Bug::TombstoneIsEmpty) {
            body.get_or_insert_default();
        }
        if self.has(Bug::BodyIsTrimmed) {
            body = body.map(|b| b.iter().copied().filter(|b| *b != b' ').collect());
        }

        let skipped = usize::from(self.has(Bug::HeaderIsLost));
        let headers = message.headers.iter().skip(skipped).map(|(n, v)| (n.to_owned(), v.to_vec())).collect();
        let key = message.event.aggregate_id().to_owned();
        let received = Received { event_id: message.event.event_id(), key, body, headers };

        let mut all = self.store.received.lock().unwrap();
        match self.bug {
            // The count stays at 2, so the third message and all later ones are acknowledged without being stored.
            Some(Bug::LosesOne) if all.len() == 2 => {}
            Some(Bug::Reverses) => all.insert(0, received),
            Some(Bug::SendsTwice) => all.extend([received.clone(), received]),
            _ => all.push(received),
        }
        drop(all);
        self.store.arrived.notify_waiters();
    }

    /// A correct sink reports an outage as `Unavailable`, which pauses the stream and uses no attempt. `Failed` blames one
    /// message and allows a retry, while `Rejected` is permanent.
    fn send_one(&self, message: &Message) -> Result<(), SendError> {
        let size = message.body().map_or(0, <[u8]>::len);
        if self.store.down.load(SeqCst) && !self.has(Bug::SuccessWhileDown) {
            let kind =
                if self.has(Bug::OutageFailsMessage) { SendErrorKind::Failed } else { SendErrorKind::Unavailable };
            return Err(SendError::new(kind, "memory is down"));
        }
        if size > BODY_MAX {
            return Err(SendError::new(SendErrorKind::Rejected, format!("{size} bytes, at most {BODY_MAX}")));
        }
        if &*message.destination != "here" {
            let outage = self.has(Bug::MissingIsOutage);
            let kind = if outage { SendErrorKind::Unavailable } else { SendErrorKind::Failed };
            return Err(SendError::new(kind, format!("there is no {}", message.destination)));
        }

        self.deliver(message);
        Ok(())
    }
}

impl Sink for MemorySink {
    fn limits(&self) -> Limits {
        Limits { batch_max: 7, bytes_max: 9000, in_flight_max: 3, keeps_key_order: self.keeps_key_order }
    }

    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        let _guard = self.send_lock.lock().await; // fair, so that calls keep their order

        let mut outcomes = Vec::new();
        let mut refused = std::collections::HashSet::new();
        for message in batch {
            let key = message.event.key();
            // Only a sink that keeps key order gets several messages of a key at once. It must not store those behind a
            // refused one, because they would overtake it.
            let is_behind = self.keeps_key_order && refused.contains(&key);
            let outcome = if is_behind && !self.has(Bug::OvertakesRejected) {
                Err(SendError::new(SendErrorKind::Behind, "behind a refused message"))
            } else {
                self.send_one(message)
            };

            if matches!(&outcome, Err(e) if matches!(e.kind, SendErrorKind::Rejected | SendErrorKind::Failed)) {
                refused.insert(key);
            }
            outcomes.push(outcome);
            tokio::task::yield_now().await; // a cancellation point
        }

        if self.has(Bug::ForgetsAnOutcome) {
            outcomes.pop();
        }
        if self.has(Bug::OversizedFailsBatch) && outcomes.iter().any(Result::is_err) {
            // The rule first requires a number in the error. The "4" lets this bug reach the intended assertion.
            outcomes.fill(Err(SendError::new(SendErrorKind::Rejected, "one of 4 is too large")));
        }
        outcomes
    }

    async fn check(&self) -> Result<(), SendError> {
        if self.store.down.load(SeqCst) {
            return Err(SendError::new(SendErrorKind::Unavailable, "memory is down"));
        }
        if self.has(Bug::CheckSends) {
            self.deliver(&Message {
                event: postbox_engine::Event::new(&Default::default()),
                destination: "here".into(),
                headers: Default::default(),
                body: None,
            });
        }
        Ok(())
    }
}

mod in_key_order {
    postbox_testkit::sink_suite!(super::Memory { bug: None, keeps_key_order: true });
}

mod one_message_per_key {
    postbox_testkit::sink_suite!(super::Memory { bug: None, keeps_key_order: false });
}

crate::planted::planted! {
    sink_suite, |bug| Memory { bug: Some(bug), keeps_key_order: true };
    a_lost_message: LosesOne
        is caught by messages_arrive_once_and_in_order as "acknowledged message did not arrive"
    a_missing_outcome: ForgetsAnOutcome
        is caught by messages_arrive_once_and_in_order as "one outcome per message"
    a_wrong_order: Reverses
        is caught by calls_keep_the_order_of_a_key as "order of first deliveries"
    a_duplicate: SendsTwice
        is caught by messages_arrive_once_and_in_order as "arrived 2 times"
    an_emptied_tombstone: TombstoneIsEmpty
        is caught by a_tombstone_is_not_an_empty_body as "left"
    a_trimmed_body: BodyIsTrimmed
        is caught by bodies_arrive_byte_for_byte as "left"
    a_lost_header: HeaderIsLost
        is caught by headers_arrive_or_are_rejected as "tenant_id"
    a_whole_batch_rejected: OversizedFailsBatch
        is caught by only_the_oversized_message_is_rejected as "despite the oversized message"
    a_rejected_message_overtaken: OvertakesRejected
        is caught by only_the_oversized_message_is_rejected as "must not overtake"
    success_while_down: SuccessWhileDown
        is caught by an_outage_is_never_success_and_loses_nothing as "succeeded during an outage"
    an_outage_reported_as_failure: OutageFailsMessage
        is caught by an_outage_is_never_success_and_loses_nothing as "must be reported as Unavailable or Unknown"
    a_missing_topic_taken_for_an_outage: MissingIsOutage
        is caught by a_missing_destination_fails_only_its_own_messages as "Unavailable"
    a_check_that_sends: CheckSends
        is caught by a_check_sends_no_message as "a check sent a message"
}
