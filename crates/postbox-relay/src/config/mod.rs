//! The relay's configuration.
//!
//! [`Settings`] covers every key and sink, and [`DEFAULT_TOML`] documents each key.

mod claims;
mod connections;
mod dashboard;
mod database;
mod declarations;
mod document;
mod dynamodb;
mod error;
mod load;
mod login;
mod observability;
mod overlay;
mod queue_options;
mod queue_streams;
mod receive;
pub(crate) mod reference;
mod scratch;
mod secret;
mod sections;
mod settings;
mod show;
mod sink_tables;
mod stream;
mod table;
mod tenants;
#[cfg(test)]
mod tests;
mod units;
mod unknown_variables;
mod validate;

pub(crate) use connections::TenantConnections;
pub(crate) use dashboard::DashboardSection;
pub(crate) use database::Database;
pub use error::ConfigError;
pub(crate) use load::log_format;
#[cfg(feature = "otlp")]
pub(crate) use observability::OtlpSection;
pub(crate) use observability::{LogFormat, NotifySection};
pub(crate) use postbox_queue::internal::MAIN_STREAM;
pub(crate) use receive::ReceiveSettings;
pub use reference::DEFAULT_TOML;
pub(crate) use scratch::SCRATCH_STREAM;
pub(crate) use secret::Secret;
pub(crate) use sections::{Listen, RelaySection};
pub use settings::{DEFAULT_URL, Settings};
pub(crate) use show::effective_toml;
pub(crate) use stream::{Routing, StreamSettings};
pub(crate) use table::SourceType;
pub(crate) use tenants::{TenantSettings, TenantsSection};
pub(crate) use units::{parse_rate, show_duration};
