//! Reads a slot up to the present before a lease term starts, without confirming anything: to audit a doubtful change, and
//! to save the events of a stream that is being recovered.
//!
//! The baseline is the last state of the catalog that is known to be safe. A `Doubt` is a change since then, such as an
//! altered publication, that may have kept inserts out of the slot. Saved events go to the spool in `wal_event`.

use super::baseline::Doubt;
use super::copies::Reason;
use super::decode::{Decoder, Outbox};
use super::plan::{self, Plan};
use super::position::{Lsn, Position};
use super::publication::Coverage;
use super::receiver::Receiver;
use super::scan::Scan;
use super::tracker::Tracker;
use super::{Context, slot};
use crate::shared::capture::Page;
use postbox_engine::{Event, SourceError};
use std::collections::HashSet;
use std::sync::Arc;
use tokio::sync::watch;

/// One pass over a slot, on a replication connection of its own.
struct Reread {
    context: Arc<Context>,
    receiver: Receiver,
    /// The end of the WAL when the pass began.
    until: Lsn,
    is_done: bool,
    /// Keeps the connection's status reports running.
    _confirmed: watch::Sender<u64>,
}

impl Reread {
    async fn open(
        context: &Arc<Context>,
        plan: &Plan,
        tracker: &Tracker,
        from: Position,
    ) -> Result<Reread, SourceError> {
        let Context { copies, reading, .. } = &**context;
        let end = reading.query_one("read the WAL position", "SELECT pg_current_wal_insert_lsn()".into()).await?;
        let until = slot::lsn(&end, 0).unwrap_or_default();
        context.write("flush the WAL", None, Vec::new()).await?; // the server sends only what is on disk

        let mut decoder = Decoder::open(reading, copies, context.event_bytes_max).await?;
        decoder.earlier_ids = tracker.baseline.earlier_ids();

        let session = plan::connect(reading, &copies.table).await?;
        // The value stays zero, which confirms nothing.
        let (confirm, confirmed) = watch::channel(0);
        let replication = plan.replicate(reading, session, from.lsn, confirmed).await?;

        // A fixed tracker keeps its baseline, and does not compare it with the catalog again.
        let tracker = Tracker { is_fixed: true, ..tracker.clone() };
        Ok(Reread {
            context: context.clone(),
            receiver: Receiver::new(context.clone(), replication, decoder, tracker, from),
            until,
            is_done: false,
            _confirmed: confirm,
        })
    }

    /// The next events, which end at the receiver's position. `None` at the end, or where the slot cannot be read.
    async fn next(&mut self) -> Result<Option<Page>, SourceError> {
        while !self.is_done {
            self.receiver.process().await?;
            self.is_done = self.receiver.is_stuck || self.receiver.position.lsn >= self.until;
            if self.is_done || self.receiver.is_full() {
                let changes = self.receiver.take();
                let decoded = self.receiver.decoder.decode(&self.context.reading, changes).await?;
                return Ok(Some(decoded.finish()));
            }
            self.receiver.wait().await?;
        }
        Ok(None)
    }

    /// Frees the slot for the next reader.
    async fn close(self, plan: &Plan) -> Result<(), SourceError> {
        let Reread { context, receiver, .. } = self;
        drop(receiver);
        context.write("release the replication slot", None, vec![plan.slot.terminate_reader()]).await
    }
}

/// Checks that the slot has every row that was written while a change was in doubt. Returns the problem if it does not.
/// `tracker` has the baseline from before the change.
pub(super) async fn audit(
    context: &Arc<Context>,
    plan: &mut Plan,
    tracker: &Tracker,
    doubt: &Doubt,
    now: &Coverage,
) -> Result<Option<String>, SourceError> {
    let cause = doubt.cause;

    // Every doubted row counts as missing until the slot shows its insert.
    let mut missing = HashSet::new();
    for outbox in plan.decoder.outboxes.clone() {
        // Only rows can clear a change that was made and then undone, so an empty table leaves the doubt standing.
        let any_row = format!("SELECT 1 FROM {table} LIMIT 1", table = outbox.mapping.name);
        if doubt.looks_undone && context.reading.query("read the table", any_row).await?.is_empty() {
            return Ok(Some(format!("{cause}, and the table keeps no rows that could show what was missed")));
        }

        let doubted = tracker.doubted_rows(doubt, now, &outbox.mapping);
        collect_event_ids(context, &mut plan.decoder, &outbox, &doubted, &mut missing).await?;
    }
    if missing.is_empty() {
        return Ok(None);
    }

    let from = Position { lsn: plan.slot.confirmed(), ..Position::default() };
    let tracker = Tracker { baseline: tracker.baseline.advance(now), ..tracker.clone() };
    let mut reread = Reread::open(context, plan, &tracker, from).await?;
    while let Some(page) = reread.next().await? {
        for event in page.events.iter() {
            missing.remove(&event.event_id());
        }
    }
    reread.close(plan).await?;

    match missing.len() {
        0 => Ok(None),
        rows => Ok(Some(format!("{cause}, and the WAL has no insert for {rows} of the rows written since"))),
    }
}

/// Adds the event id of each row of a table that meets `condition`.
async fn collect_event_ids(
    context: &Context,
    decoder: &mut Decoder,
    outbox: &Outbox,
    condition: &str,
    ids: &mut HashSet<[u8; 16]>,
) -> Result<(), SourceError> {
    let mut scan = Scan::open(outbox, None, &format!("WHERE {condition}")).await?.within(context.page_limit);
    loop {
        // Only the event ids matter, so the rows get no numbers and no keys for copies.
        let changes = scan.next(Default::default).await?;
        if changes.is_empty() {
            return Ok(());
        }
        let page = decoder.decode(&context.reading, changes).await?.finish();
        ids.extend(page.events.iter().map(Event::event_id));
    }
}

/// Moves every event after `position` into the spool. Returns whether the slot can be read any further.
pub(super) async fn save(
    context: &Arc<Context>,
    plan: &Plan,
    tracker: &Tracker,
    position: &mut Position,
) -> Result<bool, SourceError> {
    let copies = context.stream_copies();
    let mut reread = Reread::open(context, plan, tracker, *position).await?;
    // A column list in the publication may have left out a mapped column. Such a row becomes a dead event.
    reread.receiver.decoder.require_all_columns();

    while let Some(page) = reread.next().await? {
        *position = reread.receiver.position;
        let insert = copies.insert(page.with_due_times(), Reason::Spooled);
        context.write_progress("write to the spool", Some(*position), false, insert.into_iter().collect()).await?;
    }

    let is_readable = !reread.receiver.is_stuck;
    reread.close(plan).await?;
    Ok(is_readable)
}
