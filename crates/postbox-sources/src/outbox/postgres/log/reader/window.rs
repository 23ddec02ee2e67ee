//! Opens a window that is too large for one poll and pages through it: first the events below its id floor, then by
//! ranges of ids.
//!
//! A window is the set of events that became visible between the snapshots `since` and `until`. Its id floor is an
//! earlier value of the id sequence: transactions that began after `since` have only ids above it (see `id_bounds`).
//!
//! `offer` sends the finished pages to the engine. If the engine is too slow, a page is parked, which means kept for
//! later, and the query's result is abandoned. Paging then resumes after `at.last_id`. The statements that are named
//! here, such as "late" and "page", are in `read_sql`.

use super::{Reader, with_shards};
use crate::outbox::postgres::state::cursor::Mark;
use crate::outbox::postgres::state::id_bounds::{self, Bounds};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::wire::Wire;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;
use tokio_postgres::types::ToSql;

/// Pages per shard in one request. With 1, draining a backlog takes 8% longer; 16 is no faster than 4.
const PAGES_PER_REQUEST: usize = 4;
/// Page requests in flight. A backend executes one at a time, so pipelining only hides network latency.
const REQUESTS_AHEAD: usize = 3;
/// The widest id range of one request, reached when few of the ids belong to the window.
const WIDTH_MAX: i64 = 1 << 18;

/// A request for the `width` ids that end with `last_id`.
struct PageRequest {
    width: i64,
    last_id: i64,
}

/// Returns the current snapshot, and a value of the id sequence that covers every id visible in it.
pub(super) async fn take_snapshot(wire: &mut Wire) -> Result<(Option<Arc<str>>, i64), SourceError> {
    wire.query_one("open", &[], |mut row| {
        let snapshot = row.text().map(Arc::from);
        let sequence_value = row.i64().unwrap_or_default();
        (snapshot, sequence_value)
    })
    .await
}

impl Reader {
    /// Opens a large window. First writes the barrier: a cursor row that records the id sequence's value and commits
    /// before the snapshot `until` is taken. The following window uses that value as its id floor.
    pub(super) async fn open_window(&mut self, sequence_value: i64) -> Result<(), SourceError> {
        // Collect the other shards that this reader will read for, because none can join in the middle of a window.
        self.gather().await?;
        if self.at.until.is_some() {
            return Ok(()); // a page was parked while catching up, so a window is already open
        }

        self.write_barrier(sequence_value).await?;

        let mut wire = self.take_connection().await?;
        let asked_us = self.meter.database_us();
        let (until, sequence_value) = take_snapshot(&mut wire).await?;
        self.wire = Some(wire);
        if let Some(until) = &until {
            self.record_snapshot(until, asked_us);
        }

        self.at.until = until;
        self.at.last_id = 0;
        self.at.sequence_value = sequence_value;
        Ok(())
    }

    async fn write_barrier(&mut self, id_floor: i64) -> Result<(), SourceError> {
        let options = &self.context.options;
        let stream = &*options.stream;
        let parameters: [&(dyn ToSql + Sync); 4] = [&stream, &options.shard, &self.context.epoch, &id_floor];

        let write = self.settler.client.query_opt(&self.barrier, &parameters);
        let written = with_timeout(STATEMENT_TIMEOUT, "write a checkpoint before reading a backlog", write).await?;
        written.map(drop).ok_or_else(SourceError::lease_lost)
    }

    /// Pages through the open window, from wherever it was left.
    pub(super) async fn read_window(&mut self) -> Result<(), SourceError> {
        let mut wire = self.take_connection().await?;
        let until = self.at.until.clone().expect("a window is open");
        let since = self.at.since.clone();
        self.invisible_at = self.snapshot_time(&since);

        let window = [since.clone(), until.clone()];
        let bounds = match self.bounds.take() {
            Some((known, bounds)) if known == window => bounds,
            _ => {
                let end = Some((&*until, self.at.sequence_value));
                id_bounds::bounds(&mut wire, &self.context.options.stream, &since, end).await?
            }
        };
        self.bounds = Some((window, bounds));

        let is_complete = self.read_below_floor(&mut wire, &since, &until, bounds.floor).await?
            && self.read_above_floor(&mut wire, &since, &until, bounds).await?;
        if !is_complete {
            return Ok(()); // the connection is dropped with its unread result
        }
        self.wire = Some(wire);

        self.at = Mark { since: until, until: None, last_id: 0, sequence_value: self.at.sequence_value };
        // `true` sends even an empty page, so that the cursor records the end of the window.
        self.offer(true).await?;
        Ok(())
    }

    /// Reads the window's events below its id floor, which come from transactions that were running at `since`. Returns
    /// false if the result was abandoned.
    async fn read_below_floor(
        &mut self,
        wire: &mut Wire,
        since: &str,
        until: &str,
        floor: i64,
    ) -> Result<bool, SourceError> {
        // The text of a snapshot ends with the list of running transactions.
        let had_running_transactions = !since.ends_with(':');

        while self.at.last_id < floor && had_running_transactions {
            let from = self.at.last_id.to_string();
            let to = floor.to_string();
            let shard_filter = self.shard_filter();
            wire.send_query("late", &with_shards(&[since, until, &from, &to], shard_filter.as_ref())).await?;

            let asked = Instant::now();
            let mut events = 0;
            while let Some(row) = wire.row().await? {
                if self.page_ends_before(row) && !self.offer_partial(asked).await? {
                    return Ok(false);
                }
                self.push_event(row);
                events += 1;
            }

            if events < self.context.options.page_events_max {
                break;
            }
            if !self.offer(false).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the window's events above its id floor. Fixed id ranges allow requests to be pipelined. Returns false if
    /// the result was abandoned.
    async fn read_above_floor(
        &mut self,
        wire: &mut Wire,
        since: &str,
        until: &str,
        bounds: Bounds,
    ) -> Result<bool, SourceError> {
        let upper = bounds.upper;
        let mut requested_to = bounds.floor.max(self.at.last_id);
        let mut in_flight = VecDeque::new();
        let mut in_gap = false;

        loop {
            // A sequence that was moved ahead leaves a gap that would take too long to page through.
            if in_gap && in_flight.is_empty() {
                let next_id = wire.query_one("next_id", &[&requested_to.to_string()], |mut row| row.i64()).await?;
                requested_to = next_id.map_or(upper, |id| id - 1);
                in_gap = false;
            }

            while !in_gap && in_flight.len() < REQUESTS_AHEAD && requested_to < upper {
                let last_id = upper.min(requested_to.saturating_add(self.width));
                let from = requested_to.to_string();
                let to = last_id.to_string();
                let shard_filter = self.shard_filter();
                wire.send_query("page", &with_shards(&[&from, &to, since, until], shard_filter.as_ref())).await?;

                in_flight.push_back(PageRequest { width: last_id - requested_to, last_id });
                requested_to = last_id;
            }

            let Some(request) = in_flight.pop_front() else { return Ok(true) };
            let Some(events) = self.read_response(wire, request.width).await? else { return Ok(false) };
            in_gap = events == 0 && request.width == WIDTH_MAX;

            self.at.last_id = request.last_id;
            if !self.offer(false).await? {
                return Ok(false);
            }
        }
    }

    /// Reads the response to the oldest page request, which covers `width` ids. Returns the number of its events, or
    /// `None` if the result was abandoned.
    async fn read_response(&mut self, wire: &mut Wire, width: i64) -> Result<Option<usize>, SourceError> {
        let asked = Instant::now();
        let mut events = 0;
        let mut bytes_sent = 0;

        while let Some(row) = wire.row().await? {
            if self.page_ends_before(row) {
                bytes_sent += self.bytes();
                if !self.offer_partial(asked).await? {
                    self.width = (width / 2).max(1);
                    return Ok(None);
                }
            }
            self.push_event(row);
            events += 1;
        }

        self.adapt_width(width, events, bytes_sent + self.bytes());
        Ok(Some(events))
    }

    /// Adjusts the id range of later requests to the amount that a request of `width` ids returned.
    fn adapt_width(&mut self, width: i64, events: usize, bytes: usize) {
        if width != self.width {
            return; // requested before the last adjustment, or cut off by the window's end
        }

        let pages = PAGES_PER_REQUEST * self.feeds.len();
        let events_max = pages * self.context.options.page_events_max;
        let bytes_max = pages * self.context.options.page_bytes_max;

        if events > events_max || bytes > bytes_max {
            self.width = (self.width / 2).max(1);
        } else if events * 2 <= events_max && bytes * 2 <= bytes_max {
            self.width = (self.width * 2).min(WIDTH_MAX);
        }
    }
}
