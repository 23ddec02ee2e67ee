//! One poll: reads the events that became visible since the reader's position, in a single statement.
//!
//! These events form a window, from the snapshot `since` to the snapshot `until`.

use super::{Reader, with_shards};
use crate::outbox::postgres::log::pacing::Observation;
use crate::outbox::postgres::state::cursor::Mark;
use crate::outbox::postgres::state::id_bounds;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::unavailable;
use postbox_postgres::internal::wire::Columns;
use std::sync::Arc;
use std::time::Instant;

/// What a poll found.
pub(super) enum Found {
    /// All new events, if any.
    Events(Observation),
    /// More events than one poll returns. Carries the value of the id sequence.
    Window(i64),
}

/// The columns that precede the event in each row of a poll. A poll without events returns one row with only these.
struct PollHead {
    /// The snapshot up to which the poll has read.
    snapshot: Arc<str>,
    /// 1 if writers currently skip `NOTIFY`, and -1 if the role may not read that state, the wake lease of `pacing`.
    wake: Option<i64>,
    sequence_value: i64,
    /// The number of events in the window, counted up to a little more than `poll_events_max`.
    events_found: i64,
    has_event: bool,
}

impl PollHead {
    const COLUMNS: usize = 5;

    /// Leaves `row` at the first column of its event.
    fn read(row: &mut Columns<'_>) -> PollHead {
        PollHead {
            snapshot: row.text().expect("a snapshot is not null").into(),
            wake: row.i64(),
            sequence_value: row.i64().unwrap_or_default(),
            events_found: row.i64().unwrap_or_default(),
            has_event: row.i64().is_some(), // the event's row number
        }
    }
}

impl Reader {
    /// Reads, in one statement, the events that became visible since the last poll. The new position is the snapshot
    /// `until`, or the statement's own snapshot if `until` is empty.
    pub(super) async fn poll(&mut self, until: &str) -> Result<Found, SourceError> {
        let mut wire = self.take_connection().await?;
        let asked = Instant::now();
        let asked_us = self.meter.database_us();
        let shard_filter = self.shard_filter();
        // None of the new events was committed yet when the snapshot `since` was taken.
        self.invisible_at = self.snapshot_time(&self.at.since);

        wire.send_query("poll", &with_shards(&[&self.at.since, until], shard_filter.as_ref())).await?;
        let mut first = wire.row().await?.ok_or_else(|| unavailable("PostgreSQL: a poll returned no row"))?;
        let took = asked.elapsed();
        self.meter.polls.observe([u64::try_from(took.as_micros()).unwrap_or(u64::MAX)]);

        let PollHead { snapshot, wake, sequence_value, events_found, has_event } = PollHead::read(&mut first);
        // This call also records in `sees_wake` whether the role may read the wake lease.
        let writers_skip = self.observe_wake_lease(wake);
        if sequence_value < self.at.sequence_value {
            return Err(unavailable("PostgreSQL: the sequence outbox_id_seq moved backwards; reloading the cursor"));
        }
        // The sequence starts at 1, and the position uses 0 for "no event yet". Rows come in id order, so checking the
        // first is enough.
        if has_event && self.id_of(first) < 1 {
            return Err(id_bounds::reused_id_error());
        }
        // `asked_us` dates the snapshot only if this statement took it.
        if until.is_empty() {
            self.record_snapshot(&snapshot, asked_us);
        }

        let events_max = i64::try_from(self.context.options.poll_events_max).expect("the poll size is bounded");
        if has_event && events_found > events_max {
            wire.finish().await?;
            self.wire = Some(wire);
            return Ok(Found::Window(sequence_value));
        }

        let seen = Observation {
            drawn: sequence_value.abs_diff(self.at.sequence_value),
            events: events_found.unsigned_abs(),
            writers_skip,
            took: Some(took),
        };

        if has_event {
            // The window is open while its rows arrive, because a page may end in the middle of it.
            self.at = Mark { until: Some(snapshot.clone()), last_id: 0, sequence_value, ..self.at.clone() };
            self.push_event(first);

            while let Some(mut row) = wire.row().await? {
                // Skip the head's columns, which every row repeats.
                row.nth(PollHead::COLUMNS - 1);
                if self.page_ends_before(row) && !self.offer_partial(asked).await? {
                    return Ok(Found::Events(seen)); // the rest is paged once the engine accepts pages again
                }
                self.push_event(row);
            }
        } else {
            wire.finish().await?;
        }
        self.wire = Some(wire);

        self.at = Mark { since: snapshot, until: None, last_id: 0, sequence_value };
        // Send each shard its last page. `false` says that this is not the end of a large window.
        self.offer(false).await?;
        Ok(Found::Events(seen))
    }
}
