//! Receives librdkafka's log lines, connection errors and delivery reports.
//!
//! A delivery report becomes the outcome of one message in its batch. A failed one usually ends the session.
//!
//! A session is the lifetime of the main producer. The side producer is a second one, for messages that are likely to be
//! refused. The gate holds back a partition's messages until the first one is acknowledged. A report's `opaque` value
//! identifies its message, and has two flags: the sink chose the partition, and the event supplied the timestamp.

use super::first_message::FirstMessageGate;
use super::{Shared, lock};
use crate::kafka::config::Batching;
use crate::kafka::errors::refused_timestamp;
use crate::kafka::placement::Placement;
use crate::kafka::produce::{OWN_PARTITION, OWN_TIMESTAMP};
use postbox_engine::{SendError, SendErrorKind};
use rdkafka::client::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError;
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use rdkafka::producer::{DeliveryResult, ProducerContext};
use rdkafka::types::RDKafkaErrorCode as Code;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

/// The callbacks that librdkafka's threads invoke. They must not block.
pub(in crate::kafka) struct Context {
    pub(super) shared: Arc<Shared>,
    pub(super) batching: Batching,
    pub(super) gate: Arc<FirstMessageGate>,
}

impl ClientContext for Context {
    fn log(&self, _: RDKafkaLogLevel, facility: &str, message: &str) {
        // Debug level is enough, because relevant errors also surface as send outcomes.
        tracing::debug!(target: "librdkafka", facility, "{message}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        let shared = &self.shared;
        match error.rdkafka_error_code() {
            Some(Code::Fatal) => shared.end(reason),
            // The side producer may be idle for long periods, so only the main producer reports outages.
            _ if self.batching == Batching::Side => {}
            Some(Code::AllBrokersDown) => {
                lock(&shared.connection).down_since.get_or_insert_with(Instant::now);
                shared.down.store(true, SeqCst);
            }
            // librdkafka reconnects by itself. The error is kept to explain an outage or a failed metadata request.
            _ => {
                lock(&shared.connection).last_error = reason.to_owned();
                *lock(&shared.connection_error_at) = Some(Instant::now());
            }
        }
    }
}

impl ProducerContext for Context {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, opaque: usize) {
        let shared = &self.shared;
        let (Ok(message) | Err((_, message))) = result;

        // The gate must find the entry under which it admitted the message, so a message that was placed by key is
        // found by key.
        let placement = match opaque & OWN_PARTITION {
            0 => Placement::Key(message.key().unwrap_or_default()),
            _ => Placement::Partition(usize::try_from(message.partition()).unwrap_or_default()),
        };
        self.gate.record_outcome(message.topic(), placement, result.is_ok());

        let outcome = match result {
            Ok(_) => {
                shared.mark_connected();
                if self.batching == Batching::Side {
                    // A successful write shows that an ACL or clock problem is fixed, so the topic can return to the
                    // main producer.
                    shared.topics.record_side_success(message.topic());
                }
                Ok(())
            }
            Err((error, _)) => Err(self.handle_failure(error, message, opaque)),
        };
        shared.batches.report(opaque & !(OWN_PARTITION | OWN_TIMESTAMP), outcome);
    }
}

impl Context {
    /// Classifies a failed delivery, and records its consequences for the topic and the session.
    fn handle_failure(&self, failure: &KafkaError, message: &BorrowedMessage<'_>, opaque: usize) -> SendError {
        let shared = &self.shared;

        // An event's own timestamp is the fault of that event, and not of the relay's clock. As `InvalidRecord`, it
        // gets that one event rejected, while `InvalidTimestamp` would delay the whole topic.
        let reported = failure.rdkafka_error_code().unwrap_or(Code::Fail);
        let own_timestamp = reported == Code::InvalidTimestamp && opaque & OWN_TIMESTAMP != 0;
        let code = if own_timestamp { Code::InvalidRecord } else { reported };

        let why_ended = lock(&shared.ended).as_ref().map(|ended| ended.why.clone());
        let mut error = shared.classify(code, message.topic(), self.batching, why_ended.as_deref());
        if matches!(code, Code::TopicAuthorizationFailed | Code::InvalidTimestamp) {
            // Metadata does not reveal these errors, so only a write can detect recovery. A threshold of zero sends all
            // the topic's messages through the side producer.
            shared.topics.record_refused_size(message.topic(), 0);
        }

        if error.kind == SendErrorKind::Rejected && own_timestamp {
            error.message = refused_timestamp(message.topic());
        } else if error.kind == SendErrorKind::Rejected {
            // Recording the size sends later bodies of that size through the side producer. The body size predicts
            // refusals only if the body is larger than the headers.
            let is_too_large = matches!(code, Code::MessageSizeTooLarge | Code::MessageBatchTooLarge);
            if is_too_large && message.payload_len() > header_bytes(message) {
                shared.topics.record_refused_size(message.topic(), message.payload_len());
            }
            error.message.insert_str(0, &format!("message body has {} bytes: ", message.payload_len()));
        }

        // End the session whatever the cause, because later messages of this key may already be queued. The side
        // producer has at most one message per key in flight, so its refusals are exempt.
        let is_outage = matches!(error.kind, SendErrorKind::Unavailable | SendErrorKind::Unknown);
        if self.batching != Batching::Side || is_outage {
            shared.end(&error.message);
        }
        error
    }
}

/// The total size of a message's header names and values.
fn header_bytes(message: &BorrowedMessage<'_>) -> usize {
    let headers = message.headers().into_iter().flat_map(|headers| headers.iter());
    headers.map(|header| header.key.len() + header.value.map_or(0, <[u8]>::len)).sum()
}
