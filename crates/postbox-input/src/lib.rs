//! One parser for each kind of value that people type. The configuration, the command line and every connector use these
//! parsers, so a spelling that works in one place works in all of them.
//!
//! The hidden module `internal` is for sibling postbox crates only, and is outside the compatibility promise.

pub mod choice;
pub mod de;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "json-schema")]
mod json_schema;
mod rfc3339;
#[allow(missing_docs, reason = "the variants are the products' names")]
mod scheme;
pub mod text;
pub mod time;
pub mod units;

/// Why a value cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; hint: {hint}")]
#[non_exhaustive]
pub struct InputError {
    /// The problem, including the value.
    pub problem: String,
    /// How to write the value.
    pub hint: &'static str,
}
