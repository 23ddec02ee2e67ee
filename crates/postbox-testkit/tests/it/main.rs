//! Tests of the test kit itself.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod faulty;
mod memory;
mod planted;
mod proxy;
#[cfg(feature = "server-tests")]
mod services;
mod sink_suite;
mod source_suite;
