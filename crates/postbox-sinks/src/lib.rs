//! The sinks that the relay delivers events to.
//!
//! A sink reports what the destination answered. Retries, ordering and leases are the engine's job.
//! Each sink is one module that implements the traits in [`connector`], plus one line in [`registry`].

#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
pub mod stdout;
#[cfg(feature = "webhook")]
pub mod webhook;

mod any;
pub mod connector;
mod error;
pub mod notify;
#[allow(dead_code, reason = "a build may contain no sink that needs it")]
mod portable;
pub mod registry;
pub mod secret;
#[allow(dead_code, reason = "a build may contain no sink that has a secret")]
mod settings;
pub mod units;

pub use any::{AnySink, SinkConfig, build};
pub use error::BuildError;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guide/extending.md")]
struct ExtendingGuide;
