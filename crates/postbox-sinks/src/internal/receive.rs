//! What a broker's module implements for `postbox receive`. A reader only fetches and acknowledges. Decoding, storing,
//! retries and the lease are the relay's job.

use crate::connector::Diagnosis;
use async_trait::async_trait;
use postbox_engine::Headers;
use std::time::Duration;

/// A batch aims at this size. A larger message comes alone.
pub const BATCH_BYTES: usize = 4 << 20;

/// A broker's address and credentials. Every error is a cause with a hint.
#[async_trait]
pub trait Receiver: Send + Sync {
    /// Checks the syntax of a topic.
    fn validate_topic(&self, topic: &str) -> Result<(), String>;

    /// Whether the broker keeps a position for each consumer. Otherwise the topic is a queue, which a consumer empties.
    fn has_groups(&self) -> bool;

    /// Connects, and creates the consumer's group if necessary. Reading starts at the first unacknowledged message.
    async fn open(&self, subscription: &Subscription) -> Result<Box<dyn Reader>, String>;

    /// Produces a topic's lines in `postbox check`, and changes nothing.
    async fn diagnose(&self, subscription: &Subscription) -> Result<Vec<Diagnosis>, String>;
}

/// Reads one topic for one consumer. After an error or a cancelled call, the reader is dropped.
#[async_trait]
pub trait Reader: Send {
    /// Returns the next messages, or none after a short wait. No message may come before an earlier one that is still
    /// unacknowledged, whichever process has fetched that one.
    async fn fetch(&mut self) -> Result<Vec<Fetched>, String>;

    /// Acknowledges everything that the last call of `fetch` returned.
    async fn acknowledge(&mut self) -> Result<(), String>;

    /// Runs every few seconds, when everything fetched is acknowledged. Returns the number of waiting messages, if known.
    async fn inspect(&mut self) -> Result<Option<u64>, String>;

    /// After an error: whether a new reader would meet it again, and use up the redeliveries of other messages.
    fn must_not_reopen(&self) -> bool {
        false
    }
}

/// One topic of one consumer.
#[derive(Clone, Debug)]
pub struct Subscription {
    pub topic: String,
    /// The consumer's name in the broker.
    pub group: String,
    pub start: Start,
    pub batch_max: usize,
    /// How long a crashed receiver's messages stay reserved for it, if the broker uses a timer.
    pub reservation: Duration,
}

/// Where reading starts if the broker has no position for the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    Oldest,
    Now,
    /// The topic has been read before, so the position was lost. Reading starts at the oldest message.
    Resume,
}

#[derive(Debug)]
pub enum Fetched {
    Message(Incoming),
    /// The broker has deleted messages that may not have been received. The text says which, and is the same each time.
    Gap(String),
}

/// A message as the broker holds it.
#[derive(Clone, Debug, Default)]
pub struct Incoming {
    /// Set if the subscription's topic has wildcards.
    pub topic: Option<String>,
    pub key: Option<Vec<u8>>,
    pub headers: Headers,
    pub body: Option<Vec<u8>>,
    /// Identifies the message within its topic, also when it is delivered again.
    pub position: Option<String>,
}
