//! Pages through a window that is too large for one poll: first the events below its id floor, then by ranges of ids.

use super::{Reader, with};
use crate::postgres::connection::wire::Wire;
use crate::postgres::state::cursor::Mark;
use crate::postgres::state::id_bounds::{self, Bounds};
use postbox_engine::SourceError;
use std::collections::VecDeque;
use std::time::Instant;

/// Pages of each shard in one request: with one, a drain takes 8 % longer, and with 16 as long.
const PAGES_ASKED: usize = 4;
/// Page requests sent ahead of the one being read: a backend answers one at a time, so this only hides the way there.
const REQUESTS_AHEAD: usize = 3;
/// Ids in one page request at most, where few of them belong to the window.
const WIDTH_MAX: i64 = 1 << 18;

impl Reader {
    /// Pages through the open window, from wherever it was left.
    pub(super) async fn window(&mut self) -> Result<(), SourceError> {
        let mut wire = self.reading().await?;
        let until = self.at.until.clone().expect("a window is open");
        let since = self.at.since.clone();
        self.unseen = self.taken_at(&since);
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
        if !self.late(&mut wire, &since, &until, bounds.floor).await?
            || !self.young(&mut wire, &since, &until, bounds).await?
        {
            return Ok(()); // parked
        }
        self.wire = Some(wire);
        self.at = Mark { since: until, until: None, last_id: 0, sequence_value: self.at.sequence_value };
        self.offer(true).await?;
        Ok(())
    }

    /// The window's events below its floor: of transactions that were running at `since`. False: parked.
    async fn late(&mut self, wire: &mut Wire, since: &str, until: &str, floor: i64) -> Result<bool, SourceError> {
        while self.at.last_id < floor && !since.ends_with(':') {
            let (from, to, whose) = (self.at.last_id.to_string(), floor.to_string(), self.whose());
            wire.send_query("late", &with(&[since, until, &from, &to], &whose)).await?;
            let (asked, mut events) = (Instant::now(), 0);
            while let Some(row) = wire.row().await? {
                if self.page_ends_before(row) && !self.goes_on(asked).await? {
                    return Ok(false);
                }
                self.take(row);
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

    /// The window's events above its floor, by ranges of ids: the next request is known before the answer. False: parked.
    async fn young(&mut self, wire: &mut Wire, since: &str, until: &str, bounds: Bounds) -> Result<bool, SourceError> {
        let (mut next, upper) = (bounds.floor.max(self.at.last_id), bounds.upper);
        let (mut under_way, mut in_gap) = (VecDeque::new(), false);
        loop {
            // A sequence that was moved ahead leaves a gap that would take too long to page through.
            if under_way.is_empty() && std::mem::take(&mut in_gap) {
                next = wire
                    .query_one("next_id", &[&next.to_string()], |mut row| row.i64())
                    .await?
                    .map_or(upper, |id| id - 1);
            }
            while !in_gap && under_way.len() < REQUESTS_AHEAD && next < upper {
                let (from, to) = (next, upper.min(next.saturating_add(self.width)));
                let whose = self.whose();
                wire.send_query("page", &with(&[&from.to_string(), &to.to_string(), since, until], &whose)).await?;
                under_way.push_back((to - from, to));
                next = to;
            }
            let Some((width, to)) = under_way.pop_front() else { return Ok(true) };
            let (asked, mut events, mut bytes) = (Instant::now(), 0, 0);
            while let Some(row) = wire.row().await? {
                if self.page_ends_before(row) {
                    bytes += self.bytes();
                    if !self.goes_on(asked).await? {
                        self.width = (width / 2).max(1);
                        return Ok(false);
                    }
                }
                self.take(row);
                events += 1;
            }
            in_gap = events == 0 && width == WIDTH_MAX;
            self.adapt(width, events, bytes + self.bytes());
            self.at.last_id = to;
            if !self.offer(false).await? {
                return Ok(false);
            }
            let wake_action = self.pacer.busy(Instant::now());
            self.apply_wake_action(wake_action).await?;
        }
    }

    /// Fits the next page requests to what this one of `width` ids returned.
    fn adapt(&mut self, width: i64, events: usize, bytes: usize) {
        let (pages, options) = (PAGES_ASKED * self.feeds.len(), &self.context.options);
        let (events_max, bytes_max) = (pages * options.page_events_max, pages * options.page_bytes_max);
        if width != self.width {
            return; // asked for before the last change, or cut off by the window's end
        }
        if events > events_max || bytes > bytes_max {
            self.width = (self.width / 2).max(1);
        } else if events * 2 <= events_max && bytes * 2 <= bytes_max {
            self.width = (self.width * 2).min(WIDTH_MAX);
        }
    }
}
