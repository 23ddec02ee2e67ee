//! What a rebuild adds to a backfill: its guards, and the pause in which the operator empties the consumer's tables.
//!
//! A rebuild also queues the events that the consumer has applied. Each of those is a repeat, which only repeats the handler's
//! own writes: the handler publishes nothing, and one without a transaction is not called. So the inbox stays as it is.

use super::backfill::BackfillRequest;
use super::editor::RosterEditor;
use crate::error::RequestError;
use crate::receive::advice::shell_quote;
use crate::roster::declaration::DeclarerKind;
use postbox_db::internal::sql::Dialect;

impl RosterEditor {
    /// Fails unless a repeat would repeat nothing but the handler's writes.
    pub async fn require_rebuildable(&self, request: &BackfillRequest) -> Result<(), RequestError> {
        let name = &request.consumer;
        let consumer = self.existing(name)?;
        let queue = &self.link.queue;

        if consumer.order() == "sequence" {
            let problem = format!("consumer {name} has sequence order, which cannot go back to an earlier number");
            return Err(RequestError::refused(
                problem,
                "start it under a new name with `postbox consumers add NAME --since all`",
            ));
        } else if consumer.may_replace.is_some() {
            let problem = format!("consumer {name} is new, and waits for an answer");
            return Err(RequestError::refused(problem, "follow the hint of `postbox check` first"));
        } else if request.allows_repeats {
            return Ok(());
        }

        // On PostgreSQL, it is the outbox beside the queue that drops the events of a repeat.
        if queue.dialect == Dialect::Postgres {
            queue.refuse_older(&self.link.connection, "outbox").await?;
        }

        // Every worker that knows repeats declares its order.
        let workers =
            Vec::from_iter(consumer.declarations.iter().filter(|declaration| declaration.kind == DeclarerKind::Worker));
        let latest = workers.iter().max_by_key(|worker| worker.declared_at);
        let mut present = workers.iter().filter(|worker| worker.is_live).chain(latest);

        if present.any(|worker| !worker.options.policy.contains_key("order")) {
            return Err(RequestError::refused(
                format!(
                    "a worker of consumer {name} has an older library, which would repeat all that its handlers do"
                ),
                "upgrade the library, and start the workers first; if the handlers only write their tables, add --allow-repeats",
            ));
        } else if workers.is_empty() && queue.dialect == Dialect::MySql {
            return Err(RequestError::refused(
                format!(
                    "no library has declared consumer {name}, and on MySQL a worker in plain SQL would publish its events again"
                ),
                "start its worker first; if its handlers publish nothing, add --allow-repeats",
            ));
        }
        Ok(())
    }

    /// Without a prompt, the operator has emptied the tables before the command. What a handler wrote since would count twice.
    pub async fn require_paused(&self, name: &str) -> Result<(), RequestError> {
        if self.existing(name)?.is_removed() || self.link.has_row("queue_consumer", name, "is_paused").await? {
            return Ok(());
        }

        Err(RequestError::refused(
            format!(
                "--yes says that the tables of consumer {name} are empty, but it is not paused, so its handlers may write to them"
            ),
            format!(
                "run `postbox pause {quoted}`, empty its tables, repeat this command, and run `postbox resume {quoted}`",
                quoted = shell_quote(name)
            ),
        ))
    }

    /// Returns once the handlers of a paused consumer have finished.
    pub async fn wait_for_handlers(&self, name: &str) -> Result<(), RequestError> {
        if self.link.has_row("queue_lease", name, "concat(state) = 'open'").await? {
            self.link.wait_for_handlers(name).await?;
        }
        Ok(())
    }

    /// Returns once no handler runs. Nobody can resume the consumer until the rebuild has finished or is cancelled, because
    /// its tables may be empty. Returns whether an earlier command had already done this.
    pub async fn stop_for_rebuild(&self, name: &str) -> Result<bool, RequestError> {
        let was_stopped = self.link.has_row("queue_consumer", name, "is_backfilling").await?;

        self.pause(name).await?;
        self.mark_backfill(name, true).await?;
        self.link.wait_for_handlers(name).await?;
        Ok(was_stopped)
    }

    /// Lets an operator resume the consumer.
    pub async fn cancel_rebuild(&self, name: &str) -> Result<(), RequestError> {
        self.mark_backfill(name, false).await
    }
}
