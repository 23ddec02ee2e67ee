//! Cloud credentials and Kafka tokens, shared by the relay's sinks and the consumer.

#[cfg(feature = "aws")]
pub mod aws;
#[cfg(feature = "kafka")]
pub mod kafka;
