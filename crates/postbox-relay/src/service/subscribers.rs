//! The check that a relay runs before it starts a stream, with the error that a stream's runner expects.

use super::{ErrorKind, Service};
use crate::config::{MAIN_STREAM, Settings};
use postbox_engine::{SourceError, SourceErrorKind};
use std::sync::Arc;

/// Fails if the stream would leave a subscriber without events.
pub(crate) async fn require_served_subscribers(stream: &str, settings: Arc<Settings>) -> Result<(), SourceError> {
    if stream != MAIN_STREAM {
        return Ok(());
    }

    Service::new(&settings).require_served_subscribers().await.map_err(|error| {
        let is_outage = error.kind == ErrorKind::Unavailable;
        let kind = if is_outage { SourceErrorKind::Unavailable } else { SourceErrorKind::Refused };
        SourceError::new(kind, error.with_hint())
    })
}
