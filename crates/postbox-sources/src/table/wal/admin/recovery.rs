//! `postbox recover` for a stream that may have missed events. It repairs the publication, and tells the next relay to send
//! the chosen rows. That relay first saves what the slot still has, and replaces it only if it cannot be read.

use crate::admin::Resend;
use crate::db::sql::Dialect;
use crate::error::refused;
use crate::shared::size_limit::UNLIMITED;
use crate::table::admin::Session;
use crate::table::wal::plan::Plan;
use crate::table::wal::{scan, slot};
use postbox_engine::SourceError;

const ACTION: &str = "recover the stream";

struct Recovery {
    plan: Plan,
    loss: String,
    /// The SQL condition for the rows to send again.
    existing: String,
    /// The statements that make the publication complete.
    fix: Option<String>,
}

impl Session {
    async fn recovery(&self, stream: &str, resend: Resend) -> Result<Option<Recovery>, SourceError> {
        self.stream_names(Some(stream))?;
        let plan = Plan::read(&self.connection, &self.mapping, stream, UNLIMITED).await?;
        let unfinished = plan.slot.is_recovering().then(|| "an earlier recovery has not finished".into());
        let Some(loss) = plan.slot.loss().or(unfinished) else { return Ok(None) };
        plan.require_bounded()?;
        let existing = match (resend, plan.decoder.outboxes.first()) {
            (Resend::Nothing, _) | (_, None) => "false".into(),
            (Resend::All, Some(outbox)) => scan::existing_rows(&outbox.mapping, None, 0)?,
            (Resend::Since(time), Some(outbox)) => {
                scan::existing_rows(&outbox.mapping, Some(time), self.connection.now().await?)?
            }
        };
        let fix =
            plan.publication.coverage(&self.connection).await?.map(|coverage| coverage.fix()).transpose()?.flatten();
        Ok(Some(Recovery { plan, loss, existing, fix }))
    }

    pub(super) async fn describe_recovery(&self, stream: &str, resend: Resend) -> Result<Option<String>, SourceError> {
        let Some(Recovery { plan, loss, existing, fix }) = self.recovery(stream, resend).await? else {
            return Ok(None);
        };
        let mut lines = vec![format!("Stream {stream} has stopped: {loss}.")];
        for outbox in &plan.decoder.outboxes {
            let (table, name) = (outbox.mapping.description.label(), &outbox.mapping.name);
            let sql = format!("SELECT count(*) FILTER (WHERE {existing}), count(*) FROM {name}");
            let rows = self.connection.query_one(ACTION, sql).await?;
            lines.push(format!(
                "Can be recovered: {} of the {} rows in {table} will be sent again, with the same event ids. Consumers may \
                 have seen them, and their order is approximate.",
                rows.int(0),
                rows.int(1)
            ));
        }
        let slot = &plan.slot.name;
        lines.push(match plan.slot.is_readable() {
            true => format!(
                "Kept: events that are held or in the spool, and all that replication slot {slot} still has. The relay \
                 replaces the slot only if it cannot be read to its end.\n\
                 Cannot be recovered: events that the slot has missed, if their rows were deleted, are not selected, or \
                 are in a child that has left the table. Their number is unknown."
            ),
            false => format!(
                "Kept: events that are held or in the spool.\n\
                 Cannot be recovered: unsent rows that were deleted or are not selected, and unsent logical messages. Their \
                 number is unknown. That gap lasts until a relay has replaced replication slot {slot}."
            ),
        });
        lines.extend(fix.map(|fix| format!("This runs {fix}.")));
        Ok(Some(lines.join("\n")))
    }

    pub(super) async fn recover_slot(&self, stream: &str, resend: Resend) -> Result<(), SourceError> {
        let Some(Recovery { plan, existing, fix, .. }) = self.recovery(stream, resend).await? else {
            return Err(refused(format!("stream {stream} has not lost its position, so nothing was changed")));
        };
        if let Some(fix) = fix {
            self.connection.query(ACTION, fix).await?;
        }
        plan.publication.create(&self.connection).await?;
        plan.publication.require(&self.connection).await?;
        let assignments = format!(
            "slot = {}, existing = {}, problem = NULL, waiting = 0, waiting_since = NULL",
            Dialect::Postgres.literal(plan.slot.replacement()?),
            Dialect::Postgres.literal(&existing),
        );
        let statements = [slot::update(&self.mapping, stream, &assignments), "COMMIT".into()];
        self.connection.batch(ACTION, statements).await.map(drop)
    }
}
