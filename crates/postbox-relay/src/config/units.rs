//! Deserializers for durations and sizes.

use postbox_input::choice;
pub(crate) use postbox_input::de::{duration, size};
pub(crate) use postbox_input::units::{show_duration, show_size};
use serde::de::IntoDeserializer;
use serde::{Deserialize, Deserializer};
use std::time::Duration;

/// Where a stream begins: "oldest", "now", or an age.
///
/// # Errors
/// The text is none of these.
pub(crate) fn beginning<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(from)?;
    match &*choice::normalize(&text) {
        "oldest" => Ok(None),
        "now" => Ok(Some(Duration::ZERO)),
        _ => duration(text.into_deserializer()).map(Some),
    }
}

/// An optional duration.
pub(crate) fn some_duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    duration(from).map(Some)
}

/// An optional size.
pub(crate) fn some_size<'de, D: Deserializer<'de>>(from: D) -> Result<Option<usize>, D::Error> {
    size(from).map(Some)
}
