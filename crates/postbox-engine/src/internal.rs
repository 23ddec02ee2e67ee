//! Items for sibling postbox crates only. This module is outside the compatibility promise: any release may change or
//! remove its items, which is why the crates depend on each other's exact version.

pub use crate::route::encoder::{Encoder, Encoding, with_encoder};
use crate::{Event, Log, LogSource, PageBuilder};
use std::time::Duration;

/// What precedes the name of a row's header, if postbox or the sink needs that name.
pub const ROW_HEADER_PREFIX: &str = "row_";

/// Precedes the headers of a row of another table if their first member is not the row's, but carries its original id.
/// It is white space, so the headers stay valid JSON, also in a stored copy.
pub const ID_HEADER_MARK: char = ' ';

/// Splits an error's text into the problem and its hint. The released error types, and stored errors, have one text for both.
pub fn split_hint(message: &str) -> (&str, Option<&str>) {
    message.split_once("; hint: ").map_or((message, None), |(problem, hint)| (problem, Some(hint)))
}

/// Makes a source record a trickle of published events once per `pause` on average.
pub fn with_write_pause<L: Log>(mut source: LogSource<L>, pause: Duration) -> LogSource<L> {
    source.write_pause = pause;
    source
}

/// Whether [`block_last`] was applied to the event.
pub fn is_blocked(event: &Event) -> bool {
    event.blocked().is_some()
}

/// Makes the page's last event wait, for the reason in its `unreadable`. It is not sent, uses no attempt, and holds back
/// only its own key. The relay claims it again every few seconds.
pub fn block_last(page: &mut PageBuilder) {
    page.set_last_blocked();
}

/// The fields of an event, from which a source can build a changed copy.
pub fn parts_of(event: &crate::Event) -> crate::EventParts<'_> {
    event.parts()
}
