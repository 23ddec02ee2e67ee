//! Enqueues messages through librdkafka's C API.
//!
//! The rdkafka crate's `send` copies the topic name, looks up the topic and reads the clock for every message. This
//! module does that once per run of consecutive messages to the same topic.

#![allow(unsafe_code)] // Bypassing rdkafka's `send` saves about a tenth of the relay's CPU time.

use postbox_engine::Message;
use rdkafka::bindings as native;
use rdkafka::error::IsError;
use rdkafka::producer::{Producer, ThreadedProducer};
use rdkafka::types::RDKafkaErrorCode as Code;
use std::ffi::CString;
use std::ptr::{NonNull, null_mut};
use std::time::SystemTime;

use super::session::Context;

/// A short-lived topic handle. All its messages carry the time of its creation.
pub(super) struct Topic<'a> {
    producer: &'a ThreadedProducer<Context>,
    topic: NonNull<native::rd_kafka_topic_t>,
    /// Milliseconds since the Unix epoch.
    now: i64,
}

/// The initial capacity of a header list, which grows as needed.
const HEADERS_CAPACITY: usize = 8;

impl<'a> Topic<'a> {
    /// Opens a handle, or fails if librdkafka rejects the name.
    pub(super) fn new(producer: &'a ThreadedProducer<Context>, name: &str) -> Result<Topic<'a>, Code> {
        let name = CString::new(name).map_err(|_| Code::InvalidTopic)?;
        // SAFETY: the borrow keeps the producer alive, and `name` outlives the call, which copies it. A null
        // configuration selects the producer's default topic configuration.
        let topic = unsafe { native::rd_kafka_topic_new(producer.client().native_ptr(), name.as_ptr(), null_mut()) };
        let topic = NonNull::new(topic).ok_or(Code::InvalidTopic)?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        Ok(Topic { producer, topic, now: i64::try_from(now).unwrap_or_default() })
    }

    /// Copies the message into the producer's queue without blocking. After an error, no delivery report follows.
    pub(super) fn produce(&self, message: &Message, opaque: usize) -> Result<(), Code> {
        use native::rd_kafka_vtype_t::{
            RD_KAFKA_VTYPE_END, RD_KAFKA_VTYPE_HEADERS, RD_KAFKA_VTYPE_KEY, RD_KAFKA_VTYPE_MSGFLAGS,
            RD_KAFKA_VTYPE_OPAQUE, RD_KAFKA_VTYPE_RKT, RD_KAFKA_VTYPE_TIMESTAMP, RD_KAFKA_VTYPE_VALUE,
        };
        let key = message.event.aggregate_id().as_bytes();
        let body = message.body();
        // A null pointer marks a tombstone. An empty body has a non-null pointer.
        let (body, length) = body.map_or((std::ptr::null(), 0), |body| (body.as_ptr(), body.len()));
        // SAFETY: each tag is followed by arguments of the types that librdkafka documents, and END comes last.
        // Headers, key and body are copied before the calls return. librdkafka owns the header list only on success.
        let error = unsafe {
            let headers = native::rd_kafka_headers_new(HEADERS_CAPACITY);
            for (name, value) in message.headers.raw() {
                native::rd_kafka_header_add(
                    headers,
                    name.as_ptr().cast(),
                    name.len().cast_signed(),
                    value.as_ptr().cast(),
                    value.len().cast_signed(),
                );
            }
            let error = native::rd_kafka_producev(
                self.producer.client().native_ptr(),
                RD_KAFKA_VTYPE_RKT,
                self.topic.as_ptr(),
                RD_KAFKA_VTYPE_MSGFLAGS,
                native::RD_KAFKA_MSG_F_COPY,
                RD_KAFKA_VTYPE_VALUE,
                body,
                length,
                RD_KAFKA_VTYPE_KEY,
                key.as_ptr(),
                key.len(),
                RD_KAFKA_VTYPE_OPAQUE,
                opaque,
                RD_KAFKA_VTYPE_TIMESTAMP,
                self.now,
                RD_KAFKA_VTYPE_HEADERS,
                headers,
                RD_KAFKA_VTYPE_END,
            );
            if error.is_error() {
                native::rd_kafka_headers_destroy(headers);
            }
            error
        };
        if error.is_error() { Err(error.into()) } else { Ok(()) }
    }
}

impl Drop for Topic<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` acquired this reference, and it is released once. Queued messages hold their own references.
        unsafe { native::rd_kafka_topic_destroy(self.topic.as_ptr()) }
    }
}
