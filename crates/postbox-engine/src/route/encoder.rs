//! The last step of routing, which may replace a message's body, as a schema registry does.
//!
//! It runs before the sink sees the batch, so that no later event of an aggregate can overtake one that it refuses.

use super::Route;
use crate::{Message, SendError};
use bytes::Bytes;
use std::sync::Arc;

/// The content type of an encoded body. The body starts with a schema's id, so no more specific type describes it.
const ENCODED: &str = "application/octet-stream";

/// Converts the bodies of a stream's messages. It must not block. Dead letters are not encoded.
#[doc(hidden)]
pub trait Encoder: Send + Sync + 'static {
    /// Must return the same body each time for the same message.
    fn encode(&self, message: &Message) -> Encoding;
}

/// What an [`Encoder`] has made of a message.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub enum Encoding {
    /// The message is sent as it is.
    Unchanged,
    /// The message is sent with this body.
    Body(Bytes),
    /// The encoder is fetching what it needs, and the relay asks again shortly.
    Loading,
    /// `Rejected` makes the event dead, `PlaceUnavailable` retries it later, and any other kind pauses the stream.
    Failed(SendError),
}

/// A route's encoder. The wrapper lets [`Route`] derive `Debug`.
#[derive(Clone)]
pub(super) struct Installed(Arc<dyn Encoder>);

impl std::fmt::Debug for Installed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Encoder")
    }
}

/// Makes relays pass each message of the route through the encoder. [`Route::message`] does not encode.
#[doc(hidden)]
pub fn with_encoder(route: Route, encoder: Arc<dyn Encoder>) -> Route {
    Route { encoder: Some(Installed(encoder)), ..route }
}

impl Route {
    /// Applies the encoder, if there is one. The error is `None` while the encoder is loading.
    pub(crate) fn encode(&self, mut message: Message) -> Result<Message, Option<SendError>> {
        let Some(Installed(encoder)) = &self.encoder else { return Ok(message) };

        match encoder.encode(&message) {
            Encoding::Unchanged => {}
            Encoding::Body(body) => {
                message.body = Some(body);
                // An event has verbatim bytes if its source dictates the exact headers, to reproduce Debezium's record.
                if message.event.verbatim_bytes().is_none() {
                    message.headers.replace("content-type", ENCODED.as_bytes());
                }
            }
            Encoding::Loading => return Err(None),
            Encoding::Failed(error) => return Err(Some(error)),
        }
        Ok(message)
    }
}
