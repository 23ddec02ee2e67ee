//! Pauses and resumes consumers. The log of operations tells who has paused a consumer, and why.

use crate::database::log::Operation;
use crate::database::queue::{MIGRATE_HINT, Queue};
use crate::receive::advice::shell_quote;
use postbox_db::internal::admin::PauseChange;
use postbox_db::internal::refused;
use postbox_engine::SourceError;

impl Queue {
    /// Pauses or resumes a consumer. Returns the record's id, or `None` if the consumer was already in that state. An
    /// operator's resume also ends a handler's pause, whereas that of a command does not.
    pub(super) async fn change_pause(
        &self,
        change: &PauseChange,
        is_operators: bool,
    ) -> Result<Option<i64>, SourceError> {
        let schema = &self.schema;
        // Admin commands treat a consumer as a stream.
        let consumer = &change.stream;
        let pauses = change.pauses;
        let ends_both = is_operators && !pauses;
        let own_row = self.consumers_sql(Some(consumer));

        let now = self.dialect.current_timestamp();
        let is_paused = self.dialect.flag(&format!("(is_paused OR {ends_both} AND handler_paused_until > {now})"));
        let is_moved = self.dialect.flag("renamed_to = consumer");
        let read_pause = format!("SELECT {is_paused}, {is_moved} FROM {schema}.queue_consumer WHERE {own_row}");
        match self.query("read the consumer", read_pause).await?.first() {
            None => return Err(refused(format!("consumer {consumer} is not registered yet; hint: {MIGRATE_HINT}"))),
            Some(row) if row.flag(0)? == pauses => return Ok(None),
            Some(_) if pauses => {}
            Some(row) if row.flag(1)? => {
                let problem = format!("consumer {consumer} was moved to another database");
                return Err(refused(format!(
                    "{problem}; hint: run its workers there, or move it back with `postbox consumers move`"
                )));
            }
            Some(_) => self.require_no_backfill(consumer).await?,
        }

        let record = self.record_sql(Operation {
            verb: change.verb(),
            consumer,
            selection: "",
            who: &change.who,
            why: change.why.as_deref(),
            events: 0,
        });
        let change_pause = format!(
            "BEGIN;
             UPDATE {schema}.queue_consumer
             SET is_paused = {pauses}, handler_paused_until = CASE WHEN NOT {ends_both} THEN handler_paused_until END
             WHERE {own_row};
             {record};
             COMMIT"
        );
        Ok(Some(self.query("change the consumer", change_pause).await?[0].int(0)?))
    }

    /// Fails during a backfill, and after an interrupted one. Workers would apply newer events ahead of the missing ones.
    pub(super) async fn require_no_backfill(&self, consumer: &str) -> Result<(), SourceError> {
        let find_backfill = format!(
            "SELECT 1
             FROM {schema}.queue_consumer
             WHERE {own_row} AND is_backfilling",
            schema = self.schema,
            own_row = self.consumers_sql(Some(consumer)),
        );
        if self.query("read the consumer", find_backfill).await?.is_empty() {
            return Ok(());
        }

        Err(refused(format!(
            "consumer {consumer} has an unfinished backfill or rebuild, so it still lacks past events; hint: repeat that command \
             if it was interrupted, or give up those events with `postbox consumers backfill {} --since 1s`",
            shell_quote(consumer)
        )))
    }

    pub(super) fn mark_backfill_sql(&self, consumer: &str, is_backfilling: bool) -> String {
        format!(
            "UPDATE {schema}.queue_consumer
             SET is_backfilling = {is_backfilling}
             WHERE {own_row}",
            schema = self.schema,
            own_row = self.consumers_sql(Some(consumer)),
        )
    }
}
