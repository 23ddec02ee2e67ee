//! Reports on the streams' replication slots, and removes the slot of a retired stream.

use crate::admin::{SlotStatus, StreamStatus};
use crate::shared::size_limit::UNLIMITED;
use crate::table::admin::Session;
use crate::table::state::held::duration;
use crate::table::wal::copies::Copies;
use crate::table::wal::decode::Decoder;
use crate::table::wal::publication::Publication;
use crate::table::wal::slot::Slot;
use crate::table::wal::standbys;
use postbox_engine::SourceError;

impl Session {
    pub(super) async fn decoder(&self) -> Result<Decoder, SourceError> {
        Decoder::open(&self.connection, &self.mapping, UNLIMITED).await
    }

    /// `None` unless the stream has a slot, or is creating one.
    pub(super) async fn slot(&self, stream: &str) -> Result<Option<Slot>, SourceError> {
        Ok(Some(Slot::read(&self.connection, &self.mapping, stream).await?).filter(|slot| slot.stored.is_some()))
    }

    /// Adds the events that are still in the WAL, as far as a relay has reported them.
    pub(super) async fn add_slot_status(&self, status: &mut StreamStatus, now: i64) -> Result<(), SourceError> {
        let Some(slot) = self.slot(&status.stream).await? else { return Ok(()) };
        let (waiting, since) =
            slot.stored.as_ref().map(|stored| (stored.waiting, stored.waiting_since)).unwrap_or_default();
        let age = since.map(|time| duration(now - time));
        status.pending += waiting;
        status.pending_is_estimate = waiting > 0 || status.owner.is_none();
        status.oldest_pending = status.oldest_pending.max(age);
        status.oldest_unpublished = status.oldest_unpublished.max(age);
        if let Err(error) = slot.require_intact().and(standbys::require_running(&self.connection, &slot.name).await) {
            status.last_error = Some(error.message);
        }
        Ok(())
    }

    /// A stream that has no slot yet, or is still copying the existing rows, is at position 0.
    pub(super) async fn log_positions(&self, stream: &str) -> Result<(u64, u64), SourceError> {
        let slot = Slot::read(&self.connection, &self.mapping, stream).await?;
        let stored = slot.stored.as_ref().filter(|stored| stored.existing.is_none());
        Ok((stored.map_or(0, |stored| stored.position.lsn.0), slot.server.current.0))
    }

    /// A standby has other slots than its primary, so nothing is reported there.
    pub(super) async fn slots(&self) -> Result<Vec<SlotStatus>, SourceError> {
        let mut all = Vec::new();
        for stored in &self.streams {
            let Some(slot) = self.slot(&stored.stream).await?.filter(|slot| !slot.server.is_standby) else { continue };
            let live = slot.live.as_ref().filter(|live| live.restart.is_some());
            all.push(SlotStatus {
                lost: slot.loss().is_some(),
                created_by_postbox: slot.stored.as_ref().is_some_and(|stored| stored.is_own),
                retained_bytes: live
                    .and_then(|live| live.restart)
                    .map_or(0, |lsn| slot.server.current.bytes_since(lsn)),
                unconfirmed_bytes: live.map_or(0, |live| {
                    slot.server.current.bytes_since(live.confirmed.max(live.restart.unwrap_or_default()))
                }),
                safe_bytes: live.and_then(|live| live.safe_bytes),
                spool_bytes: Copies { mapping: &self.mapping, stream: &slot.stream }
                    .spool_bytes(&self.connection)
                    .await?,
                stream: slot.stream,
                name: slot.name,
            });
        }
        Ok(all)
    }

    /// The statements that remove a retired stream's copies and, if postbox created it, its slot.
    pub(super) async fn retire_slot(&self, stream: &str) -> Result<Vec<String>, SourceError> {
        let Some(slot) = self.slot(stream).await? else { return Ok(Vec::new()) };
        let (table, stream) = (&self.mapping.table, self.mapping.dialect.literal(stream));
        let mut statements = Vec::from(
            ["event", "slot"].map(|name| format!("DELETE FROM {} WHERE stream = {stream}", table.wal_table(name))),
        );
        // Last, because a rollback does not restore a slot.
        if slot.stored.as_ref().is_some_and(|stored| stored.is_own) {
            statements.extend([slot.terminate_reader(), slot.drop()]);
        }
        Ok(statements)
    }

    /// Creates the publication while the table's owner is connected. A slot that is to be taken over has one already.
    pub(super) async fn create_publication(&self) -> Result<(), SourceError> {
        // The table may not exist yet. `postbox check` and the relay report that, and the relay creates the publication.
        let Ok(decoder) = self.decoder().await else { return Ok(()) };
        let slot = Slot::read(&self.connection, &self.mapping, "").await?;
        if !self.streams.is_empty() || slot.live.is_some() {
            return Ok(());
        }
        Publication::new(&decoder, None, &slot.server).create(&self.connection).await
    }
}
