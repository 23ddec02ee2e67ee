//! Enqueues messages through librdkafka's C API.
//!
//! The rdkafka crate's `send` copies the topic name, looks up the topic and reads the clock for every message. This
//! module does that once per run of consecutive messages to the same topic.

#![allow(unsafe_code)] // Bypassing rdkafka's `send` saves about a tenth of the relay's CPU time.

use crate::integer_header;
use postbox_engine::Message;
use rdkafka::bindings as native;
use rdkafka::error::IsError;
use rdkafka::producer::{Producer, ThreadedProducer};
use rdkafka::types::RDKafkaErrorCode as Code;
use std::ffi::CString;
use std::ptr::{NonNull, null_mut};
use std::time::SystemTime;

use super::placement::Placement;
use super::session::Context;

/// Set in a message's opaque value if the sink named the partition. The delivery report does not reveal that.
pub(super) const OWN_PARTITION: usize = 1 << 63;
/// Set in a message's opaque value if the timestamp comes from the event instead of the relay's clock.
/// If the broker refuses such a timestamp, the error then counts as the event's fault.
pub(super) const OWN_TIMESTAMP: usize = 1 << 62;
/// librdkafka's `RD_KAFKA_PARTITION_UA`: the partitioner decides.
const UNASSIGNED: i32 = -1;

/// A short-lived topic handle. Its messages carry the time of its creation, unless they have a timestamp.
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
    /// The report returns `opaque`, which identifies the message and its batch, and whose top two bits are free for flags.
    pub(super) fn produce(&self, message: &Message, placement: Placement<'_>, mut opaque: usize) -> Result<(), Code> {
        use native::rd_kafka_vtype_t::{
            RD_KAFKA_VTYPE_END, RD_KAFKA_VTYPE_HEADERS, RD_KAFKA_VTYPE_KEY, RD_KAFKA_VTYPE_MSGFLAGS,
            RD_KAFKA_VTYPE_OPAQUE, RD_KAFKA_VTYPE_PARTITION, RD_KAFKA_VTYPE_RKT, RD_KAFKA_VTYPE_TIMESTAMP,
            RD_KAFKA_VTYPE_VALUE,
        };

        let (key, partition) = match placement {
            Placement::Key(key) => (Some(key), UNASSIGNED),
            Placement::Partition(partition) => {
                opaque |= OWN_PARTITION;
                (message.key(), i32::try_from(partition).unwrap_or(i32::MAX))
            }
        };
        let timestamp: i64 = match message.timestamp_ms() {
            Some(own) => {
                opaque |= OWN_TIMESTAMP;
                own.max(1) // librdkafka replaces a timestamp of 0 with the current time.
            }
            None => self.now,
        };
        let (key, key_length) = nullable(key);
        let (body, body_length) = nullable(message.body());
        // SAFETY: each tag is followed by arguments of the types that librdkafka documents, and END comes last.
        // Headers, key and body are copied before the calls return. librdkafka owns the header list only on success.
        let error = unsafe {
            let headers = native::rd_kafka_headers_new(HEADERS_CAPACITY);
            for (name, value) in message.headers.raw_nullable() {
                // An existing table can mark a header as an integer, as in `{"$int64": 7}`. It is sent as eight bytes.
                let integer = value.and_then(|value| integer_header::parse(message, value)).map(i64::to_be_bytes);
                let (value, value_length) = nullable(integer.as_ref().map(|bytes| &bytes[..]).or(value));
                native::rd_kafka_header_add(
                    headers,
                    name.as_ptr().cast(),
                    name.len().cast_signed(),
                    value.cast(),
                    value_length.cast_signed(),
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
                body_length,
                RD_KAFKA_VTYPE_KEY,
                key,
                key_length,
                RD_KAFKA_VTYPE_PARTITION,
                partition,
                RD_KAFKA_VTYPE_OPAQUE,
                opaque,
                RD_KAFKA_VTYPE_TIMESTAMP,
                timestamp,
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

/// The pointer and length for librdkafka. A null pointer marks a null; an empty slice has a non-null pointer.
fn nullable(bytes: Option<&[u8]>) -> (*const u8, usize) {
    bytes.map_or((std::ptr::null(), 0), |bytes| (bytes.as_ptr(), bytes.len()))
}

impl Drop for Topic<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` acquired this reference, and it is released once. Queued messages hold their own references.
        unsafe { native::rd_kafka_topic_destroy(self.topic.as_ptr()) }
    }
}
