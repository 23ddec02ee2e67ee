//! Pages through a window that is too large for one poll: first the events below its id floor, then by ranges of ids.

use super::{Reader, with_shards};
use crate::outbox::postgres::state::cursor::Mark;
use crate::outbox::postgres::state::id_bounds::{self, Bounds};
use postbox_engine::SourceError;
use postbox_postgres::internal::wire::Wire;
use std::collections::VecDeque;
use std::time::Instant;

/// Pages per shard in one request. With 1, draining a backlog takes 8% longer; 16 is no faster than 4.
const PAGES_PER_REQUEST: usize = 4;
/// Page requests in flight. A backend executes one at a time, so pipelining only hides network latency.
const REQUESTS_AHEAD: usize = 3;
/// The widest id range of one request, reached when few of the ids belong to the window.
const WIDTH_MAX: i64 = 1 << 18;

impl Reader {
    /// Pages through the open window, from wherever it was left.
    pub(super) async fn read_window(&mut self) -> Result<(), SourceError> {
        let mut wire = self.take_connection().await?;
        let until = self.at.until.clone().expect("a window is open");
        let since = self.at.since.clone();
        self.invisible_at = self.snapshot_time(&since);
        let bounds = match self.bounds.take() {
            Some((window, bounds)) if window == [since.clone(), until.clone()] => bounds,
            _ => {
                id_bounds::bounds(
                    &mut wire,
                    &self.context.options.stream,
                    &since,
                    Some((&until, self.at.sequence_value)),
                )
                .await?
            }
        };
        self.bounds = Some(([since.clone(), until.clone()], bounds));
        if !self.read_below_floor(&mut wire, &since, &until, bounds.floor).await?
            || !self.read_above_floor(&mut wire, &since, &until, bounds).await?
        {
            return Ok(()); // parked
        }
        self.wire = Some(wire);
        self.at = Mark { since: until, until: None, last_id: 0, sequence_value: self.at.sequence_value };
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
        while self.at.last_id < floor && !since.ends_with(':') {
            let (from, to, shard_filter) = (self.at.last_id.to_string(), floor.to_string(), self.shard_filter());
            wire.send_query("late", &with_shards(&[since, until, &from, &to], &shard_filter)).await?;
            let (asked, mut events) = (Instant::now(), 0);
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
        let (mut next, upper) = (bounds.floor.max(self.at.last_id), bounds.upper);
        let (mut in_flight, mut in_gap) = (VecDeque::new(), false);
        loop {
            // A sequence that was moved ahead leaves a gap that would take too long to page through.
            if in_flight.is_empty() && std::mem::take(&mut in_gap) {
                next = wire
                    .query_one("next_id", &[&next.to_string()], |mut row| row.i64())
                    .await?
                    .map_or(upper, |id| id - 1);
            }
            while !in_gap && in_flight.len() < REQUESTS_AHEAD && next < upper {
                let (from, to) = (next, upper.min(next.saturating_add(self.width)));
                let shard_filter = self.shard_filter();
                wire.send_query(
                    "page",
                    &with_shards(&[&from.to_string(), &to.to_string(), since, until], &shard_filter),
                )
                .await?;
                in_flight.push_back((to - from, to));
                next = to;
            }
            let Some((width, to)) = in_flight.pop_front() else { return Ok(true) };
            let (asked, mut events, mut bytes) = (Instant::now(), 0, 0);
            while let Some(row) = wire.row().await? {
                if self.page_ends_before(row) {
                    bytes += self.bytes();
                    if !self.offer_partial(asked).await? {
                        self.width = (width / 2).max(1);
                        return Ok(false);
                    }
                }
                self.push_event(row);
                events += 1;
            }
            in_gap = events == 0 && width == WIDTH_MAX;
            self.adapt_width(width, events, bytes + self.bytes());
            self.at.last_id = to;
            if !self.offer(false).await? {
                return Ok(false);
            }
        }
    }

    /// Adjusts the id range of later requests to the amount that a request of `width` ids returned.
    fn adapt_width(&mut self, width: i64, events: usize, bytes: usize) {
        let (pages, options) = (PAGES_PER_REQUEST * self.feeds.len(), &self.context.options);
        let (events_max, bytes_max) = (pages * options.page_events_max, pages * options.page_bytes_max);
        if width != self.width {
            return; // requested before the last adjustment, or cut off by the window's end
        }
        if events > events_max || bytes > bytes_max {
            self.width = (self.width / 2).max(1);
        } else if events * 2 <= events_max && bytes * 2 <= bytes_max {
            self.width = (self.width * 2).min(WIDTH_MAX);
        }
    }
}
