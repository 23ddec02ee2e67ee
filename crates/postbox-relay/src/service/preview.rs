//! Shows the message that a table's next row would become, so that an operator can verify the table's mapping.

use postbox_engine::{Level, Route};
use postbox_sources::admin::{Finding, Preview};

/// The length to which a payload or a header value is cut.
const SHOWN_CHARS_MAX: usize = 200;

pub(super) fn describe(stream: &str, route: &Route, Preview { event, is_pending, .. }: &Preview) -> Vec<Finding> {
    // The origin is the key of the event's row. Only a table that postbox did not define gives an event one.
    let row = match event.origin().unwrap_or_default() {
        "" => "a stored event".into(),
        key if *is_pending => format!("the oldest pending row ({key})"),
        key => format!("no row is pending; the newest row ({key})"),
    };
    let finding = |level: Level, what: String| Finding::new(level, what).about(format!("stream {stream}"));

    // `false` builds the message as a first delivery, not as a replay.
    let message = match route.message(event, false) {
        Ok(Some(message)) => message,
        Ok(None) => return vec![finding(Level::Passed, format!("{row} would be ignored by the routes"))],
        // Only a pending row fails the check. Any other row is just a sample, which the relay is not going to send.
        Err(error) if *is_pending => return vec![finding(Level::Failed, format!("{row} would be dead: {error}"))],
        Err(error) => return vec![finding(Level::Warning, format!("{row} would be dead: {error}"))],
    };

    let headers: Vec<String> = message.headers.iter().map(|(name, value)| format!("{name}={}", shown(value))).collect();
    let lines = [
        format!("{row} would become this message"),
        format!("  destination: {}", message.destination),
        format!("  key: {}", message.key().map_or("none".into(), shown)),
        format!("  headers: {}", headers.join(", ")),
        format!("  body: {}", message.body().map_or("none (a tombstone)".into(), shown)),
    ];
    lines.into_iter().map(|what| finding(Level::Passed, what)).collect()
}

fn shown(bytes: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(bytes) else { return format!("{} bytes of binary data", bytes.len()) };
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}.. ({} bytes)", &text[..end], bytes.len()),
        None => text.into(),
    }
}
