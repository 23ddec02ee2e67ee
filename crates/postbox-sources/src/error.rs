//! Errors that all sources share.

use postbox_engine::{SourceError, SourceErrorKind};

/// An error that needs an operator.
pub(crate) fn refused(message: impl Into<String>) -> SourceError {
    SourceError::new(SourceErrorKind::Refused, message)
}

/// See [`Told`](crate::Told).
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(crate) fn sink_not_configured(stream: &str) -> SourceError {
    refused(format!(
        "stream {stream} goes to a place that a configuration names, and this one names none: its events would be printed here, and count as published. \
         Start the relay with its configuration (postbox relay --config FILE), or say sink = \"stdout\" under [stream.{stream}] \
         and remove its other sink tables"
    ))
}
