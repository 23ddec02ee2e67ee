//! Reads the archive of a PostgreSQL outbox in the order of its ids, for a backfill.
//!
//! Each file is in that order, and its name has its lowest and its highest id. So only the files that overlap are open at once.

use super::{Lines, files, sanitize, unreadable};
use base64::prelude::{BASE64_STANDARD, Engine};
use postbox_db::internal::admin::history::{Archive, ArchiveContents, ArchiveRequest, PastEvent};
use postbox_db::internal::refused;
use postbox_engine::{Event, EventParts, SourceError};
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The columns of an archived event.
#[derive(serde::Deserialize)]
struct Line<'a> {
    id: i64,
    event_id: String,
    aggregate_type: String,
    aggregate_id: String,
    aggregate_seq: Option<i64>,
    event_type: String,
    schema_version: i32,
    payload: Option<String>,
    payload_binary: Option<String>,
    content_type: String,
    #[serde(borrow)]
    headers: &'a RawValue,
    destination: Option<String>,
    available_at: Option<String>,
    created_at: String,
    discarded: Option<Vec<String>>,
}

#[derive(Clone)]
struct ArchiveFile {
    path: PathBuf,
    month: String,
    first_id: i64,
    last_id: i64,
}

/// Merges files.
struct Merge {
    stream: String,
    /// The one with the lowest id is last.
    unopened: Vec<ArchiveFile>,
    /// Each open file with its next event, by that event's id and a number that tells equal ids apart.
    open: BTreeMap<(i64, usize), (PastEvent, Lines)>,
    /// The id up to which events are left out, and the event id that it had.
    last: (i64, Option<[u8; 16]>),
}

/// `prefix` is the outbox's file name prefix.
pub(crate) fn open(request: &ArchiveRequest, prefix: &str) -> Result<Archive, SourceError> {
    let paths = files(&request.folder, prefix, None, None)?;
    let all = paths.into_iter().map(|path| ArchiveFile::new(path, prefix)).collect::<Result<Vec<_>, _>>()?;

    let since = jiff::Timestamp::from_microsecond(request.since).unwrap_or_default();
    let first_month = since.strftime("%Y-%m").to_string();
    let is_requested =
        |file: &&ArchiveFile| file.last_id > request.after_id && (request.since <= 0 || file.month >= first_month);
    let requested = all.iter().filter(is_requested).cloned().collect();

    let contents = ArchiveContents {
        files: all.iter().map(|file| format!("{}/{}", file.month, name_of(&file.path))).collect(),
        first: Merge::new(all, &request.stream, 0).next().transpose()?,
    };
    Ok(Archive { contents, events: Box::new(Merge::new(requested, &request.stream, request.after_id)) })
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

impl ArchiveFile {
    fn new(path: PathBuf, prefix: &str) -> Result<ArchiveFile, SourceError> {
        let name = name_of(&path);
        let numbers = name.strip_prefix(&sanitize(prefix)).unwrap_or_default().split(['-', '.']);
        let mut ids = numbers.skip(1).map(|number| number.parse().ok());

        let Some((first_id, last_id)) = ids.next().flatten().zip(ids.next().flatten()) else {
            return Err(refused(format!(
                "the name of the archive file {} lacks its first and last id; hint: give it its original name",
                path.display()
            )));
        };
        Ok(ArchiveFile { month: path.parent().map(name_of).unwrap_or_default(), path, first_id, last_id })
    }
}

impl Merge {
    fn new(mut files: Vec<ArchiveFile>, stream: &str, after_id: i64) -> Merge {
        files.sort_by_key(|file| std::cmp::Reverse(file.first_id));

        Merge { stream: stream.into(), unopened: files, open: BTreeMap::new(), last: (after_id, None) }
    }

    /// A crash can leave an event in two files.
    fn next_distinct(&mut self) -> Result<Option<PastEvent>, SourceError> {
        while let Some(past) = self.pop_lowest()? {
            let id = past.event.id();
            let event_id = past.event.event_id();
            let (last_id, last_event_id) = self.last;

            if id > last_id {
                self.last = (id, Some(event_id));
                return Ok(Some(past));
            }
            if last_event_id.is_some_and(|last| id < last_id || last != event_id) {
                return Err(refused(format!(
                    "the archive has different events around the id {id}, so their order is unknown; hint: if the outbox was \
                     recreated or restored, move the files of the earlier one elsewhere"
                )));
            }
        }
        Ok(None)
    }

    fn pop_lowest(&mut self) -> Result<Option<PastEvent>, SourceError> {
        loop {
            let lowest_id = self.open.first_key_value().map_or(i64::MAX, |((id, _), _)| *id);
            let Some(file) = self.unopened.pop_if(|file| file.first_id <= lowest_id) else { break };

            self.advance(Lines::open(&file.path)?, self.unopened.len())?;
        }

        let Some(((_, number), (past, lines))) = self.open.pop_first() else { return Ok(None) };
        self.advance(lines, number)?;
        Ok(Some(past))
    }

    /// Reads the file's next event, or closes the file.
    fn advance(&mut self, mut lines: Lines, number: usize) -> Result<(), SourceError> {
        let Some(line) = lines.lines.next() else { return Ok(()) };
        let line = line.map_err(|error| unreadable(&lines.path, &error))?;

        let past = parse(&line, &self.stream).ok_or_else(|| {
            refused(format!("a line of {} is not an event in UTF-8; hint: restore the file", lines.path.display()))
        })?;
        self.open.insert((past.event.id(), number), (past, lines));
        Ok(())
    }
}

impl Iterator for Merge {
    type Item = Result<PastEvent, SourceError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_distinct().transpose()
    }
}

fn parse(bytes: &[u8], stream: &str) -> Option<PastEvent> {
    let line: Line<'_> = serde_json::from_slice(bytes).ok()?;
    let binary = line.payload_binary.map(|digits| BASE64_STANDARD.decode(digits)).transpose().ok()?;
    let payload = binary.or(line.payload.map(String::into_bytes));
    let created_at = micros(&line.created_at);

    let event = Event::new(&EventParts {
        id: line.id,
        event_id: line.event_id.parse::<uuid::Uuid>().ok()?.into_bytes(),
        aggregate_type: &line.aggregate_type,
        aggregate_id: &line.aggregate_id,
        aggregate_seq: line.aggregate_seq,
        event_type: &line.event_type,
        schema_version: line.schema_version,
        payload: payload.as_deref(),
        content_type: &line.content_type,
        headers: line.headers.get(),
        destination: line.destination.as_deref(),
        created_at,
        ..EventParts::default()
    });

    Some(PastEvent {
        event,
        due_at: line.available_at.as_deref().map(micros).filter(|due_at| *due_at > created_at),
        is_published: !line.discarded.unwrap_or_default().iter().any(|name| name == stream),
    })
}

/// A writer can set any time, such as `-infinity`. One outside the usual range counts as the Unix epoch.
fn micros(time: &str) -> i64 {
    time.parse::<jiff::Timestamp>().map_or(0, |time| time.as_microsecond())
}
