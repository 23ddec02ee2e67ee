//! What postbox's own outbox remembers of the events that retention has removed: a record of each removal, and the archive.

use postbox_engine::{Event, SourceError};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The `stream` of the rows in PostgreSQL's table `act` that record removals. Their `selection` is a [`Removal`]. Their `why`
/// has one archive file per line, or is null if the events were not archived. One row serves for all removals of that kind.
///
/// In MySQL's `table_operation`, `selection` is the retention period in seconds. A relay can only add rows there, so one row
/// serves for the removals during the next [`RECORD_SHARE`]th of that period.
pub const REMOVALS: &str = "(removals)";
pub const RECORD_SHARE: i64 = 10;

#[derive(Clone, Copy, Debug, serde::Deserialize)]
pub struct Removal {
    pub first_id: i64,
    pub last_id: i64,
    /// None of the events was written after this time, in microseconds since the Unix epoch.
    pub until_us: i64,
}

/// An event from the outbox or its archive.
pub struct PastEvent {
    pub event: Event,
    /// When it was due, if it had a delay.
    pub due_at: Option<i64>,
    pub is_published: bool,
}

/// Which archived events to read.
#[derive(Clone, Debug)]
pub struct ArchiveRequest {
    pub folder: PathBuf,
    /// An event counts as published unless this stream has discarded it.
    pub stream: String,
    pub after_id: i64,
    /// The months before this time are left out.
    pub since: i64,
}

pub struct Archive {
    pub contents: ArchiveContents,
    pub events: ArchivedEvents,
}

pub struct ArchiveContents {
    /// The paths of all its files, within its folder.
    pub files: BTreeSet<String>,
    /// The event with the lowest id, whatever was requested.
    pub first: Option<PastEvent>,
}

/// Yields each event once, in the order of the ids. It reads files, and so blocks.
pub type ArchivedEvents = Box<dyn Iterator<Item = Result<PastEvent, SourceError>> + Send + Sync>;
