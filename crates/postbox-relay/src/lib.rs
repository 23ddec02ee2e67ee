//! The postbox relay and its command line.
//!
//! The `postbox` binary is [`cli::main`]. To embed the relay in an application, call [`run()`] with
//! [`config::Settings`] and a stop signal.

mod admission;
pub mod cli;
mod commands;
mod compatibility;
pub mod config;
mod console;
mod copies;
mod dashboard;
mod demo;
mod escape;
mod expiry;
pub mod failure;
mod http;
mod identity;
mod install;
mod intercept;
mod live;
mod monitor;
mod receivers;
#[cfg(test)]
mod reference_pages;
mod run;
mod service;
mod signals;
mod streams;
mod sync;
mod telemetry;
mod tenants;
mod validation;
mod verify;

pub use postbox_engine::{Counters, Stopped};
pub use run::{Runner, migrate, run};
