//! Tasks that read the rows that remain in the user's table: the preview, and replays.

use crate::admin::acts::{self, Act, Counts, Done};
use crate::admin::{Preview, Progress};
use crate::error::refused;
use crate::table::admin::Session;
use crate::table::admin::filter::RowFilter;
use crate::table::wal::copies::{Copies, Reason};
use crate::table::wal::decode::{Decoder, Outbox};
use crate::table::wal::scan::{self, Scan};
use postbox_engine::SourceError;

impl Session {
    /// Any row will do, and finding the newest could sort the whole table.
    pub(super) async fn preview_row(&self) -> Result<Option<Preview>, SourceError> {
        let mut decoder = self.decoder().await?;
        for outbox in decoder.outboxes.clone() {
            let changes = Scan::open(&outbox, None, "LIMIT 1").await?.next(Default::default).await?;
            if let Some(event) = decoder.decode(&self.connection, changes).await?.finish().events.pop() {
                return Ok(Some(Preview { event, is_pending: false }));
            }
        }
        Ok(None)
    }

    /// Each table, with the condition for the rows that a replay selects.
    fn replayed(&self, decoder: &Decoder, act: &Act, now: i64) -> Result<Vec<(Outbox, String)>, SourceError> {
        if decoder.outboxes.is_empty() {
            return Err(refused(
                "logical messages are not retained, so they cannot be replayed; hint: emit them again",
            ));
        }
        let selected = |outbox: &Outbox| {
            let filter = RowFilter { mapping: &outbox.mapping, known_ids: &self.known_ids, filter: &self.filter };
            Ok((outbox.clone(), filter.condition(&act.selection, now)?))
        };
        decoder.outboxes.iter().map(selected).collect()
    }

    /// The table does not show which rows were sent, so every matching row counts.
    pub(super) async fn count_retained(&self, act: &Act, now: i64) -> Result<Counts, SourceError> {
        acts::replay_streams(&self.stream_names(None)?, act).map_err(refused)?;
        let mut count = 0;
        for (outbox, condition) in self.replayed(&self.decoder().await?, act, now)? {
            let sql = format!("SELECT count(*) FROM {} WHERE {condition}", outbox.mapping.name);
            count += self.connection.query_one("count the events", sql).await?.int(0).unsigned_abs();
        }
        Ok(act.states().into_iter().take(1).filter(|_| count > 0).map(|state| (state, count)).collect())
    }

    pub(super) async fn replay_retained(
        &self,
        act: &Act,
        now: i64,
        progress: Progress<'_>,
    ) -> Result<Done, SourceError> {
        let (_, stream) = acts::replay_streams(&self.stream_names(None)?, act).map_err(refused)?;
        let mut decoder = self.decoder().await?;
        let copies = Copies { mapping: &self.mapping, stream: &stream };
        let mut operation = self.operation(&stream, act);
        for (outbox, condition) in self.replayed(&decoder, act, now)? {
            let selection = format!("WHERE {condition} ORDER BY {}", scan::oldest_first(&outbox.mapping));
            let mut scan = Scan::open(&outbox, None, &selection).await?;
            loop {
                let changes = scan.next(|| ((0, 0), copies.key(uuid::Uuid::now_v7()))).await?;
                let events = decoder.decode(&self.connection, changes).await?.finish().events;
                let Some(insert) = copies.insert(events.iter().map(|event| (event, None)), Reason::Replayed) else {
                    break;
                };
                operation.replay(&events, now, vec![insert]).await?;
                progress(operation.done.events);
            }
        }
        Ok(operation.done)
    }
}
