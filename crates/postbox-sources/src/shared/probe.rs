//! Asks a database whether its streams have anything to send. A relay with many tenants does this
//! instead of staying connected to each. A probe only reads, and a wrong answer can delay an event but never lose it.

use super::blockers::{FailingUnit, blocks_sql};
use crate::config::SourceConfig;
use postbox_db::internal::sql::{Dialect, Row};
use postbox_engine::SourceError;

/// What a probe has found, over all streams.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Probed {
    /// A stream that is neither paused nor halted has an event that it could send now.
    pub has_work: bool,
    /// A stream that has work also has no relay.
    pub needs_relay: bool,
    /// A relay holds the lease of some stream.
    pub is_served: bool,
    /// A stream is paused, or has an event that is neither published nor discarded.
    pub is_worth_reporting: bool,
    /// The probe took too long, so the other fields are only assumed.
    pub is_assumed: bool,
}

/// The SQL in which the sources differ, for one stream.
pub(crate) struct StreamSql<'a> {
    pub(crate) config: &'a SourceConfig,
    pub(crate) dialect: Dialect,
    /// A condition: a relay holds the lease.
    pub(crate) is_served: String,
    /// A condition: the stream has not reached some event yet.
    pub(crate) has_unread: String,
    /// The table of held events, the condition for the stream's rows in it, and its column with the ordering key.
    pub(crate) held: String,
    pub(crate) is_own_held: String,
    pub(crate) key: &'static str,
    pub(crate) failing_unit: FailingUnit,
    /// The current time, in the type of the column `due_at`.
    pub(crate) now: &'static str,
    /// The log of admin operations.
    pub(crate) operations: String,
}

impl StreamSql<'_> {
    /// Selects one row for [`Probed::read`].
    pub(crate) fn select(&self) -> String {
        let StreamSql { config, dialect, is_served, has_unread, now, operations, .. } = self;
        let stream = dialect.literal(&config.stream);

        // Each list of states is the condition of an index.
        let has_due_time = "state IN ('retry', 'delayed', 'replay')";
        let has_due = self.has_held(&format!("{has_due_time} AND due_at <= {now}"));
        let has_unblocked = self.has_held(&self.is_unblocked());
        let has_scheduled = self.has_held(has_due_time);
        let has_ordered = self.has_held("state IN ('retry', 'waiting', 'dead')");

        let is_halted = if config.halts { self.has_held("state = 'dead' AND replay = 0") } else { "false".into() };
        let is_paused = format!(
            "(SELECT verb
              FROM {operations}
              WHERE stream = {stream} AND verb IN ('pause', 'resume')
              ORDER BY id DESC
              LIMIT 1) = 'pause'"
        );

        let conditions = [
            ("is_served", is_served),
            ("is_paused", &is_paused),
            ("is_halted", &is_halted),
            ("has_ready_event", &format!("{has_unread} OR {has_due} OR {has_unblocked}")),
            ("has_held_event", &format!("{has_scheduled} OR {has_ordered}")),
        ];
        let columns = conditions.map(|(name, condition)| format!("{} AS {name}", dialect.flag(condition)));
        format!("SELECT {}", columns.join(", "))
    }

    /// A condition: one of the stream's held rows, `h`, meets `condition`.
    fn has_held(&self, condition: &str) -> String {
        let StreamSql { held, is_own_held, .. } = self;
        format!("EXISTS (SELECT 1 FROM {held} h WHERE {is_own_held} AND {condition})")
    }

    /// A condition: the held row `h` waits, although no failed event of its aggregate is in its way.
    /// `NOT EXISTS` could become a quadratic join.
    fn is_unblocked(&self) -> String {
        let StreamSql { held, is_own_held, key, .. } = self;
        let dead_blocks = blocks_sql(self.config.policy, "blocker.failing", self.failing_unit);

        format!(
            "state = 'waiting' AND (
               SELECT 1
               FROM {held} blocker
               WHERE {is_own_held}
                 AND blocker.{key} = h.{key}
                 AND state IN ('retry', 'dead')
                 AND (state = 'retry' OR {dead_blocks})
               LIMIT 1
             ) IS NULL"
        )
    }
}

impl Probed {
    /// The streams get more time than a probe, so they may still find events.
    pub(crate) const TIMED_OUT: Probed =
        Probed { has_work: true, needs_relay: true, is_served: false, is_worth_reporting: false, is_assumed: true };

    /// Combines the streams' rows.
    pub(crate) fn read(rows: &[Row]) -> Result<Probed, SourceError> {
        let mut probed = Probed::default();

        for row in rows {
            let is_served = row.flag("is_served")?;
            let is_paused = row.flag("is_paused")?;
            let is_halted = row.flag("is_halted")?;
            let has_ready_event = row.flag("has_ready_event")?;
            let has_held_event = row.flag("has_held_event")?;

            let has_work = has_ready_event && !is_paused && !is_halted;
            probed.has_work |= has_work;
            probed.needs_relay |= has_work && !is_served;
            probed.is_served |= is_served;
            probed.is_worth_reporting |= is_paused || has_ready_event || has_held_event;
        }
        Ok(probed)
    }
}
