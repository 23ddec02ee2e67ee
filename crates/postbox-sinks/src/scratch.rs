//! A temporary destination that `postbox verify` creates, reads back and removes.

use crate::receive::Fetched;
use async_trait::async_trait;

/// A topic, queue or stream that receives only test events. Errors are messages for the operator.
#[async_trait]
pub trait Scratch: Send + Sync {
    /// What the broker calls such a destination, such as "Kafka topic".
    fn kind(&self) -> &'static str;

    /// The route topic that leads here. If the broker chooses the name, it changes with [`Scratch::create`].
    fn topic(&self) -> &str;

    /// Creates the destination.
    async fn create(&self) -> Result<(), String>;

    /// Consumes the messages that have arrived since the last call, in the order in which a consumer gets them. Returns
    /// within a few seconds, and may leave some for the next call.
    async fn read(&mut self) -> Result<Vec<ReadBack>, String>;

    /// Deletes the destination and its messages.
    async fn remove(&self) -> Result<(), String>;
}

/// A message as a consumer sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadBack {
    /// The `event_id` header. Empty if it is missing.
    pub event_id: String,
    /// The body.
    pub body: Vec<u8>,
}

impl ReadBack {
    /// The header that holds the event's id.
    pub const ID_HEADER: &str = "event_id";

    /// Creates the message from the value of [`ReadBack::ID_HEADER`] and the body.
    pub fn new(event_id: Option<&[u8]>, body: &[u8]) -> ReadBack {
        ReadBack { event_id: String::from_utf8_lossy(event_id.unwrap_or_default()).into_owned(), body: body.into() }
    }

    /// Converts a fetched batch, for a scratch destination that reads with the sink's receiver.
    #[allow(dead_code, reason = "a build may contain no sink that needs it")]
    pub(crate) fn all(batch: Vec<Fetched>) -> Vec<ReadBack> {
        let messages = batch.into_iter().filter_map(|fetched| match fetched {
            // An unreadable message has arrived, although its body is not decoded. A gap only reports that some may be
            // missing.
            Fetched::Message(message) | Fetched::Unreadable(message, _) => Some(message),
            Fetched::Gap(_) => None,
        });

        messages
            .map(|message| ReadBack::new(message.headers.get(ReadBack::ID_HEADER), &message.body.unwrap_or_default()))
            .collect()
    }
}
