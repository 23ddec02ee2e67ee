//! Errors that all sources share.

use postbox_engine::{SourceError, SourceErrorKind};

/// An error that needs an operator.
pub(crate) fn refused(message: impl Into<String>) -> SourceError {
    SourceError::new(SourceErrorKind::Refused, message)
}

/// The error for a relay without a sink on a stream that has run with one. See [`Told`](crate::Told).
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(crate) fn sink_not_configured(stream: &str) -> SourceError {
    refused(format!(
        "stream {stream} has run with a sink, but this configuration selects none, so that sink would miss its \
         events; hint: run `postbox relay --config FILE`; if that sink is gone for good, set another under \
         [stream.{stream}], or run `postbox consumers take-back` to deliver to this database's consumers"
    ))
}
