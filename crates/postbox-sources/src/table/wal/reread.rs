//! Reads a slot up to the present before a lease term starts, without confirming anything: to audit a doubtful change, and
//! to save the events of a stream that is being recovered.

use super::baseline::Doubt;
use super::copies::{Copies, Reason};
use super::decode::Decoder;
use super::plan::{self, Plan};
use super::position::{Lsn, Position};
use super::publication::Coverage;
use super::receiver::Receiver;
use super::scan::Scan;
use super::tracker::Tracker;
use super::{Context, slot};
use crate::shared::capture::Page;
use postbox_engine::{ClaimLimit, SourceError};
use std::collections::HashSet;
use std::sync::Arc;
use tokio::sync::watch;

/// Bounds the memory of one batch.
const LIMIT: ClaimLimit = ClaimLimit { events_max: 2_000, bytes_max: 4 << 20 };

struct Reread {
    context: Arc<Context>,
    receiver: Receiver,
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
        context.write("flush the WAL", None, Vec::new()).await?; // the server sends only what is on disk
        let mut decoder = Decoder::open(reading, copies, context.event_bytes_max).await?;
        decoder.earlier_ids = tracker.baseline.earlier_ids();
        let (session, (confirm, confirmed)) = (plan::connect(reading, &copies.table).await?, watch::channel(0));
        let replication = plan.replicate(reading, session, from.lsn, confirmed).await?;
        let tracker = Tracker { is_fixed: true, ..tracker.clone() };
        Ok(Reread {
            context: context.clone(),
            receiver: Receiver::new(context.clone(), (replication, decoder, tracker), from, LIMIT),
            until: slot::lsn(&end, 0).unwrap_or_default(),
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
                return Ok(Some(self.receiver.decoder.decode(&self.context.reading, changes).await?.finish()));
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
    (doubt, now): (&Doubt, &Coverage),
) -> Result<Option<String>, SourceError> {
    let (cause, mut missing) = (doubt.cause, HashSet::new());
    for outbox in plan.decoder.outboxes.clone() {
        let any_row = format!("SELECT 1 FROM {} LIMIT 1", outbox.mapping.name);
        if doubt.looks_undone && context.reading.query("read the table", any_row).await?.is_empty() {
            return Ok(Some(format!("{cause}, and the table keeps no rows that could show what was missed")));
        }
        let selection = format!("WHERE {}", tracker.doubted_rows(doubt, now, &outbox.mapping));
        let mut scan = Scan::open(&outbox, None, &selection).await?;
        loop {
            let changes = scan.next(Default::default).await?;
            if changes.is_empty() {
                break;
            }
            let page = plan.decoder.decode(&context.reading, changes).await?.finish();
            missing.extend(page.events.iter().map(postbox_engine::Event::event_id));
        }
    }
    if !missing.is_empty() {
        let from = Position { lsn: plan.slot.confirmed(), ..Position::default() };
        let tracker = Tracker { baseline: tracker.baseline.advance(now), ..tracker.clone() };
        let mut reread = Reread::open(context, plan, &tracker, from).await?;
        while let Some(page) = reread.next().await? {
            page.events.iter().for_each(|event| _ = missing.remove(&event.event_id()));
        }
        reread.close(plan).await?;
    }
    let rows = missing.len();
    Ok((rows > 0).then(|| format!("{cause}, and the WAL has no insert for {rows} of the rows written since")))
}

/// Moves every event after `position` into the spool. Returns whether the slot can be read any further.
pub(super) async fn save(
    context: &Arc<Context>,
    plan: &Plan,
    tracker: &Tracker,
    position: &mut Position,
) -> Result<bool, SourceError> {
    let copies = Copies { mapping: &context.copies, stream: &context.config.stream };
    let mut reread = Reread::open(context, plan, tracker, *position).await?;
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
