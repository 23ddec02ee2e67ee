//! Keeps the polls of postbox's own outbox on MySQL away from its delayed rows. Those stay pending, so a full list reads
//! every one of them.
//!
//! A poll always lists every pending row that is due, so such a row is never overtaken. While many rows are delayed, it
//! looks for new delayed ones only among the keys that it has not seen: those above the highest one, and the gaps below
//! it, where a transaction may still commit. Once a minute, a review closes the gaps that will stay empty, and a full
//! list follows.
//!
//! This needs the index `outbox_due`. If it was dropped, and in an existing table, all lists are full ones.

use super::checkpoint::Checkpoint;
use super::pending;
use super::reader::Shared;
use crate::table::state::start::START;
use crate::table::state::{FINISHED, held};
use postbox_db::internal::sql::join;
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

const ACTION: &str = "look for unread rows";
/// Fewer delayed rows cost a poll about as much as the statement that checks the anchor.
const DELAYED_MIN: usize = 100;
/// A review reads all held rows.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);
/// Each gap costs a poll one lookup in the index.
const GAPS_MAX: usize = 16;
/// The first review looks for gaps among this many of the newest rows. All earlier keys are one gap.
const SEEDED_MAX: usize = 20_000;
/// How long an `INSERT` may take between drawing a key and writing its row, in microseconds. It can wait for a lock.
const INSERT_MAX_SQL: &str = "2000000 * CAST(greatest(@@global.innodb_lock_wait_timeout, 50) AS SIGNED)";

pub(super) struct KeyRanges {
    /// `None` while few rows are delayed.
    seen: Option<Seen>,
    review_at: Instant,
}

struct Seen {
    keys: Checkpoint,
    anchor: Anchor,
    /// Whether the last list came after the review, and had all pending rows. A backlog is cheaper to list in full.
    is_complete: bool,
}

/// The newest row. While it exists, the server draws no lower key again, as it would after `TRUNCATE`.
struct Anchor {
    key: i64,
    event_id: String,
}

impl KeyRanges {
    pub(super) fn new() -> KeyRanges {
        KeyRanges { seen: None, review_at: Instant::now() }
    }

    /// See [`pending::list_new`]. A key may be listed only once, so start anew if its row could not be read.
    pub(super) async fn list(&mut self, shared: &Shared, limit: usize) -> Result<Vec<String>, SourceError> {
        let Shared { connection, mapping, stream, unrecorded, held_writes, .. } = shared;

        let may_have_many = self.seen.is_none() && held_writes.load(Relaxed) >= DELAYED_MIN;
        if pending::has_due_index(mapping) && (may_have_many || self.review_at <= Instant::now()) {
            held_writes.store(0, Relaxed);
            self.seen = Box::pin(review(shared, self.seen.take())).await?;
            self.review_at = Instant::now() + REVIEW_INTERVAL;
        }

        let unseen = self.seen.as_ref().filter(|seen| seen.is_complete).map(|seen| unseen_sql(&seen.keys));
        let keys = pending::list_new(connection, mapping, stream, unrecorded, unseen, limit).await?;
        let Some(seen) = &mut self.seen else { return Ok(keys) };

        // Without the anchor, the list may have left out the predecessors of its rows.
        let Some(anchor) = next_anchor(shared, Some(&seen.anchor)).await? else {
            *self = KeyRanges::new();
            return Ok(Vec::new());
        };

        for key in keys.iter().filter_map(|key| key.parse().ok()) {
            seen.keys.pass(key);
        }
        seen.keys.rewind(anchor.key);
        merge_oldest_gaps(&mut seen.keys);

        seen.anchor = anchor;
        seen.is_complete = keys.len() < limit;
        Ok(keys)
    }
}

async fn review(shared: &Shared, seen: Option<Seen>) -> Result<Option<Seen>, SourceError> {
    if !has_many_delayed(shared).await? {
        return Ok(None);
    }

    let (mut keys, anchor) = match seen {
        Some(seen) => (seen.keys, seen.anchor),
        None => {
            let Some(anchor) = next_anchor(shared, None).await? else { return Ok(None) };
            (newest_keys(shared).await?, anchor)
        }
    };

    if let Some(key) = final_through(shared).await? {
        keys.close_gaps(key);
    }
    Ok(Some(Seen { keys, anchor, is_complete: false }))
}

async fn has_many_delayed(shared: &Shared) -> Result<bool, SourceError> {
    let find_delayed = format!(
        "SELECT 1
         FROM {held} FORCE INDEX (table_held_state)
         WHERE state = 'delayed'
         LIMIT 1 OFFSET {others}",
        held = shared.mapping.table.side_table("held"),
        others = DELAYED_MIN - 1,
    );
    Ok(!shared.connection.query(ACTION, find_delayed).await?.is_empty())
}

/// `None` if the table is empty, or has lost the `previous` anchor.
async fn next_anchor(shared: &Shared, previous: Option<&Anchor>) -> Result<Option<Anchor>, SourceError> {
    let outbox = &shared.mapping.name;
    let find_newest = format!(
        "SELECT id, event_id, (SELECT event_id FROM {outbox} WHERE id = {previous_key})
         FROM {outbox} FORCE INDEX (PRIMARY)
         ORDER BY id DESC
         LIMIT 1",
        previous_key = previous.map_or(START, |anchor| anchor.key),
    );

    let newest = shared.connection.query(ACTION, find_newest).await?.pop();
    let newest = newest.filter(|row| previous.is_none_or(|anchor| anchor.event_id == row.text(2)));
    newest.map(|row| Ok(Anchor { key: row.int(0)?, event_id: row.text(1) })).transpose()
}

async fn newest_keys(shared: &Shared) -> Result<Checkpoint, SourceError> {
    let list_newest = format!(
        "SELECT id
         FROM {outbox} FORCE INDEX (PRIMARY)
         ORDER BY id DESC
         LIMIT {SEEDED_MAX}",
        outbox = shared.mapping.name,
    );

    let mut keys = Checkpoint { highest: START, gaps: BTreeMap::new() };
    for row in shared.connection.query(ACTION, list_newest).await?.iter().rev() {
        keys.pass(row.int(0)?);
    }
    Ok(keys)
}

/// A key below which no further row will commit. Its own row has been held for so long that each lower key has been
/// written or given up, and an uncommitted read shows no unread row before it.
///
/// That read cannot see the transactions of another primary. A cluster with several has a greater increment.
async fn final_through(shared: &Shared) -> Result<Option<i64>, SourceError> {
    let Shared { connection, mapping, stream, .. } = shared;
    let find_key = format!(
        "SELECT max(id)
         FROM {outbox}
         WHERE published_at IS NULL
           AND @@global.auto_increment_increment = 1
           AND id < coalesce((SELECT id FROM {unread_rows} ORDER BY id LIMIT 1), {no_limit})
           AND (
             SELECT h.changed_at
             FROM {first_deliveries}
               AND h.state NOT IN {FINISHED}
             LIMIT 1
           ) < {now} - {INSERT_MAX_SQL}",
        outbox = mapping.name,
        unread_rows = pending::unread_rows(mapping, stream, None)?,
        no_limit = i64::MAX,
        first_deliveries = held::first_deliveries(mapping, stream),
        now = mapping.dialect.now(),
    );

    let read_uncommitted = format!("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED; BEGIN; {find_key}; COMMIT");
    connection.query_one(ACTION, read_uncommitted).await?.optional_int(0)
}

fn unseen_sql(keys: &Checkpoint) -> String {
    let gaps = keys.gaps.iter().map(|(first, last)| format!("id BETWEEN {first} AND {last}"));
    join(gaps.chain([format!("id > {}", keys.highest)]), " OR ")
}

/// The keys between two merged gaps are listed again, which is always safe.
fn merge_oldest_gaps(keys: &mut Checkpoint) {
    while keys.gaps.len() > GAPS_MAX
        && let Some((first, _)) = keys.gaps.pop_first()
        && let Some((_, last)) = keys.gaps.pop_first()
    {
        keys.add_gap(first, last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_keeps_every_gap() {
        let mut keys = Checkpoint { highest: 0, gaps: BTreeMap::new() };
        (1..=100).for_each(|n| keys.pass(2 * n));

        merge_oldest_gaps(&mut keys);

        assert_eq!(keys.gaps.len(), GAPS_MAX);
        assert!((1..=100).all(|n| keys.is_unread(2 * n - 1)));
        assert!(!keys.is_unread(198));
    }
}
