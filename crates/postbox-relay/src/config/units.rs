//! Deserializers for durations, rates and sizes.

use postbox_input::choice;
pub(crate) use postbox_input::de::{duration, size};
pub(crate) use postbox_input::units::{show_duration, show_size};
use serde::de::IntoDeserializer;
use serde::{Deserialize, Deserializer};
use std::time::Duration;

/// Where a stream begins: "oldest", "now", or an age. Returns the age of the oldest event to send, or `None` for no limit.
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

/// Events per second, as in `200`, `200/s` or `600/min`.
pub(crate) fn parse_rate(text: &str) -> Option<f64> {
    let (count, unit) = text.split_once('/').or_else(|| text.split_once(" per ")).unwrap_or((text, "s"));
    let seconds = match &*choice::normalize(unit) {
        "s" | "sec" | "second" => 1.0,
        "m" | "min" | "minute" => 60.0,
        "h" | "hour" => 3600.0,
        _ => return None,
    };
    Some(count.trim().parse::<f64>().ok()? / seconds)
}

/// An optional rate. See [`parse_rate`].
pub(crate) fn some_rate<'de, D: Deserializer<'de>>(from: D) -> Result<Option<f64>, D::Error> {
    const EXPECTED: &str = "expected events per second, as in 200 or \"200/s\"";

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Rate {
        Number(f64),
        Text(String),
    }

    // Serde's error would only say that no variant of `Rate` matches, so `EXPECTED` replaces it.
    let rate = Rate::deserialize(from).ok().and_then(|rate| match rate {
        Rate::Number(number) => Some(number),
        Rate::Text(text) => parse_rate(&text),
    });
    rate.map(Some).ok_or_else(|| serde::de::Error::custom(EXPECTED))
}

/// An optional size.
pub(crate) fn some_size<'de, D: Deserializer<'de>>(from: D) -> Result<Option<usize>, D::Error> {
    size(from).map(Some)
}
