//! Reads the archive and the outbox together, page by page, in the order in which the stream has delivered their events.
//!
//! It holds no lock. If retention removes events meanwhile, it opens the archive again, and continues where it was.

use super::due_order::DueOrder;
use super::history::History;
use postbox_db::internal::admin::acts::Selection;
use postbox_db::internal::admin::history::{ArchiveRequest, ArchivedEvents, PastEvent};
use postbox_db::internal::admin::search::aggregate_splits;
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::SourceError;
use std::collections::{HashSet, VecDeque};
use std::path::PathBuf;

const ACTION: &str = "read past events";
/// A backfill stores a page in one transaction, for which the stream may have to wait.
const PAGE_EVENTS: usize = 1_000;
const PAGE_BYTES: usize = 8 << 20;

/// The events from the first selected one on, including those that are not selected or not published. Their order among each
/// other matters too.
pub(crate) struct Past<'a> {
    history: &'a History,
    /// In microseconds since the Unix epoch, like `now`. With it, a gap is an error.
    since: Option<i64>,
    now: i64,
    /// The id of the last event that was taken from either place.
    position: i64,
    order: DueOrder<PastEvent>,

    /// Leaves out the aggregates that have no selected event.
    outbox_condition: String,
    outbox_ids: (i64, i64),
    outbox_read_to: i64,
    outbox_limit: usize,
    outbox_events: VecDeque<PastEvent>,

    archive_folder: Option<PathBuf>,
    /// What retention had recorded when the archive was opened.
    removals_version: String,
    archive: Option<ArchivedEvents>,
    archived_events: VecDeque<PastEvent>,
}

impl<'a> Past<'a> {
    /// Events that are written after this call are left out.
    pub(crate) async fn open(
        history: &'a History,
        selection: &Selection,
        archive_folder: Option<PathBuf>,
        now: i64,
    ) -> Result<Past<'a>, SourceError> {
        let since = selection.since.map(|since| since.micros(now).max(0));
        let mut past = Past {
            history,
            since,
            now,
            position: 0,
            order: DueOrder::new(),
            outbox_condition: String::new(),
            outbox_ids: (0, 0),
            outbox_read_to: 0,
            outbox_limit: PAGE_EVENTS,
            outbox_events: VecDeque::new(),
            archive_folder,
            removals_version: String::new(),
            archive: None,
            archived_events: VecDeque::new(),
        };

        // A stream that has never run has published nothing.
        if history.has_run().await? {
            past.narrow(selection).await?;
            past.reopen().await?;
        }
        Ok(past)
    }

    /// The next events. There are none only at the end.
    pub(crate) async fn next_page(&mut self) -> Result<Vec<PastEvent>, SourceError> {
        while self.order.ready.is_empty() {
            let page = self.next_by_id().await?;
            let written_from = page.iter().map(|past| self.written_at(past)).min();
            self.order.release_until(written_from.unwrap_or(i64::MAX));

            if page.is_empty() {
                break;
            }

            // The stream sends a timer that is not due yet.
            let now = self.now;
            for past in page.into_iter().filter(|past| past.is_published || past.due_at <= Some(now)) {
                let key = past.event.key();
                let written_at = self.written_at(&past);
                let due_at = past.due_at;
                self.order.push(past, key, written_at, due_at);
            }
        }

        let length = self.order.ready.len().min(PAGE_EVENTS);
        Ok(self.order.ready.drain(..length).collect())
    }

    /// A writer can set any `created_at`.
    fn written_at(&self, past: &PastEvent) -> i64 {
        past.event.created_at().clamp(0, self.now)
    }

    /// Finds the outbox's rows that can matter.
    async fn narrow(&mut self, selection: &Selection) -> Result<(), SourceError> {
        let link = &self.history.link;
        let dialect = link.queue.dialect;
        let schema = &link.queue.schema;

        let mut is_selected = vec!["TRUE".to_owned()];
        let mut is_related = vec!["TRUE".to_owned()];
        is_selected
            .extend(self.since.filter(|since| *since > 0).map(|it| format!("created_at >= {}", dialect.timestamp(it))));

        // The outbox does not know the aggregate of an archived event.
        if !selection.events.is_empty() && self.archive_folder.is_none() {
            let has_id = format!("event_id IN ('{}')", join(&selection.events, "','"));
            is_related.push(format!(
                "(aggregate_type, aggregate_id) IN (SELECT aggregate_type, aggregate_id FROM {schema}.outbox WHERE {has_id})"
            ));
            is_selected.push(has_id);
        }
        if let Some(aggregate) = &selection.aggregate {
            let types = aggregate_splits(aggregate).map(|(aggregate_type, _)| aggregate_type).chain([&**aggregate]);
            is_related.push(format!("aggregate_type IN {}", dialect.literals(types)));
        }

        // With `+ 0`, the planner uses the indexes on the time and the event id instead of the primary key.
        let first_id = if is_selected.len() > 1 { "min(id + 0)" } else { "min(id)" };
        let find_ids = format!(
            "SELECT (SELECT {first_id} FROM {schema}.outbox WHERE {is_selected}), (SELECT max(id) FROM {schema}.outbox)",
            is_selected = is_selected.join(" AND "),
        );
        let row = &link.query(ACTION, find_ids).await?[0];

        let last_id = row.int(1)?;
        self.outbox_ids = (row.optional_int(0)?.map_or(last_id, |first_id| first_id - 1), last_id);
        self.outbox_condition = is_related.join(" AND ");
        Ok(())
    }

    /// Forgets all that was read beyond the position, and checks that the rest of the history is there.
    async fn reopen(&mut self) -> Result<(), SourceError> {
        let History { link, admin, stream, .. } = self.history;

        loop {
            self.removals_version = link.removals_version().await?;

            let mut archive = None;
            if let Some(folder) = self.archive_folder.clone().filter(|_| link.queue.dialect == Dialect::Postgres) {
                let since = self.since.unwrap_or_default();
                let request = ArchiveRequest { folder, stream: stream.name.clone(), after_id: self.position, since };
                archive = Some(admin.archive(request).await?);
            }

            let (contents, events) = archive.map(|archive| (archive.contents, archive.events)).unzip();
            let is_complete = match self.since {
                Some(since) => link.require_history(since, self.now, self.position, contents.as_ref()).await,
                None => Ok(()),
            };

            // A newer record may name a file that was not listed yet.
            if link.removals_version().await? == self.removals_version {
                self.archive = events;
                self.archived_events.clear();
                self.outbox_events.clear();
                self.outbox_read_to = self.position.max(self.outbox_ids.0);
                return is_complete;
            }
        }
    }

    async fn next_by_id(&mut self) -> Result<Vec<PastEvent>, SourceError> {
        let mut page = Vec::new();
        let mut bytes = 0;

        while page.len() < PAGE_EVENTS && bytes < PAGE_BYTES {
            while self.outbox_events.is_empty() && self.outbox_read_to < self.outbox_ids.1 {
                Box::pin(self.read_outbox()).await?;
            }
            if self.archived_events.is_empty() {
                self.read_archive().await?;
            }

            // An event is in both places between its archiving and its removal, and after a replay from the archive.
            let next_id = |events: &VecDeque<PastEvent>| events.front().map_or(i64::MAX, |past| past.event.id());
            let id = next_id(&self.outbox_events).min(next_id(&self.archived_events));
            let take = |events: &mut VecDeque<PastEvent>| if next_id(events) == id { events.pop_front() } else { None };
            let retained = take(&mut self.outbox_events);
            let archived = take(&mut self.archived_events);

            let is_same =
                |past: &PastEvent| archived.as_ref().is_some_and(|it| it.event.event_id() == past.event.event_id());
            let retained = retained.filter(|past| !is_same(past));
            if archived.is_none() && retained.is_none() {
                break;
            }

            self.position = id;
            for past in archived.into_iter().chain(retained) {
                bytes += past.event.bytes();
                page.push(past);
            }
        }
        Ok(page)
    }

    async fn read_outbox(&mut self) -> Result<(), SourceError> {
        let History { link, admin, stream, .. } = self.history;

        let condition =
            format!("id > {} AND id <= {} AND {}", self.outbox_read_to, self.outbox_ids.1, self.outbox_condition);
        let read_page = link.read_outbox_sql(&condition) + " ORDER BY id";
        let (rows, is_last) = link.page(ACTION, &read_page, &mut self.outbox_limit, PAGE_EVENTS, PAGE_BYTES).await?;
        let mut events = rows.iter().map(|row| link.past_event(row)).collect::<Result<VecDeque<_>, _>>()?;

        let ids = Vec::from_iter(events.iter().map(|past| past.event.id()));
        if !ids.is_empty() {
            let unpublished = HashSet::<i64>::from_iter(admin.unpublished(&stream.name, &ids).await?);
            events.iter_mut().for_each(|past| past.is_published = !unpublished.contains(&past.event.id()));
        }

        if link.removals_version().await? != self.removals_version {
            return self.reopen().await;
        }

        self.outbox_read_to = ids.last().copied().filter(|_| !is_last).unwrap_or(self.outbox_ids.1);
        self.outbox_events = events;
        Ok(())
    }

    async fn read_archive(&mut self) -> Result<(), SourceError> {
        let Some(mut archive) = self.archive.take() else { return Ok(()) };

        let read = move || {
            let mut events = VecDeque::new();
            let mut bytes = 0;
            while events.len() < PAGE_EVENTS && bytes < PAGE_BYTES {
                let Some(past) = archive.next().transpose()? else { return Ok((events, None)) };
                bytes += past.event.bytes();
                events.push_back(past);
            }
            Ok::<_, SourceError>((events, Some(archive)))
        };

        (self.archived_events, self.archive) =
            tokio::task::spawn_blocking(read).await.expect("reading does not panic")?;
        Ok(())
    }
}
