//! Decides whether the outbox and its archive still have every event from a given time on.
//!
//! On PostgreSQL, retention records each removal with its archive files. MySQL has no archive, and its relays record the age
//! at which they delete. Times are in microseconds since the Unix epoch.

use crate::database::link::Link;
use postbox_db::internal::admin::history::{ArchiveContents, RECORD_SHARE, REMOVALS, Removal};
use postbox_db::internal::sql::Dialect;
use postbox_db::internal::{refused, retention};
use postbox_engine::SourceError;
use postbox_sinks::units::show_duration;
use std::time::Duration;

const ACTION: &str = "check the history for gaps";

/// Some events up to a time may be gone.
struct Gap {
    /// The history is complete from this time on.
    ends_at: i64,
    /// The same time as an age, if it moves with the clock.
    age: Option<Duration>,
    /// An archive file that has some of the events, and is not there.
    missing_file: Option<String>,
}

impl Link {
    /// Fails unless all events are there that were written from `since` on, and have an id above `after_id`.
    pub(super) async fn require_history(
        &self,
        since: i64,
        now: i64,
        after_id: i64,
        archive: Option<&ArchiveContents>,
    ) -> Result<(), SourceError> {
        let gaps = match self.queue.dialect {
            Dialect::Postgres => self.postgres_gaps(now, after_id, archive).await?,
            Dialect::MySql => Vec::from_iter(self.mysql_gap(now).await?),
        };
        let Some(gap) = gaps.into_iter().filter(|gap| gap.ends_at > since).max_by_key(|gap| gap.ends_at) else {
            return Ok(());
        };

        let time = jiff::Timestamp::from_microsecond(gap.ends_at).unwrap_or_default();
        let later = format!("to start from there, use `--since {}`", gap.age.map_or(time.to_string(), show_duration));
        let (cause, hint) = match gap.missing_file {
            Some(file) if archive.is_some() => {
                (format!("the archive lacks the file {file}"), format!("restore it, or {later}"))
            }
            Some(_) => ("earlier events are in the archive".into(), format!("set source.archive, or {later}")),
            None => ("retention has removed earlier events, or may have".into(), later),
        };
        Err(refused(format!("the history is complete only from {time} on, because {cause}; hint: {hint}")))
    }

    /// Changes with each removal on PostgreSQL. MySQL deletes the oldest events first, which a backfill has read by then.
    pub(super) async fn removals_version(&self) -> Result<String, SourceError> {
        if self.queue.dialect == Dialect::MySql {
            return Ok(String::new());
        }

        let summarize = format!(
            "SELECT concat(count(*), max(selection) FILTER (WHERE why IS NULL))
             FROM {schema}.act
             WHERE stream = '{REMOVALS}'",
            schema = self.queue.schema,
        );
        Ok(self.query(ACTION, summarize).await?[0].text(0))
    }

    async fn postgres_gaps(
        &self,
        now: i64,
        after_id: i64,
        archive: Option<&ArchiveContents>,
    ) -> Result<Vec<Gap>, SourceError> {
        let read_removals = format!(
            "SELECT selection, why
             FROM {schema}.act
             WHERE stream = '{REMOVALS}'",
            schema = self.queue.schema,
        );

        let mut gaps = Vec::new();
        let mut first_recorded_id = i64::MAX;
        for row in self.query(ACTION, read_removals).await? {
            let removal: Removal = serde_json::from_str(&row.text(0))
                .map_err(|_| refused("a record of retention in the table act is damaged; hint: restore the row"))?;
            first_recorded_id = first_recorded_id.min(removal.first_id);

            let files = row.optional_string(1);
            let is_missing = |file: &&str| archive.is_none_or(|archive| !archive.files.contains(*file));
            let missing_file = files.iter().flat_map(|files| files.lines()).find(is_missing).map(str::to_owned);

            if removal.last_id > after_id && (files.is_none() || missing_file.is_some()) {
                gaps.push(Gap { ends_at: removal.until_us + 1, age: None, missing_file });
            }
        }

        if after_id == 0 && first_recorded_id > 1 {
            gaps.extend(self.unrecorded_gap(now, archive).await?);
        }
        Ok(gaps)
    }

    async fn mysql_gap(&self, now: i64) -> Result<Option<Gap>, SourceError> {
        let read_latest = format!(
            "SELECT least(recorded_at + period_us DIV {RECORD_SHARE}, {now}) - period_us AS ends_at, period_us
             FROM (
               SELECT recorded_at, CAST(selection AS signed) * 1000000 AS period_us
               FROM {schema}.table_operation
               WHERE stream = '{REMOVALS}'
             ) removals
             ORDER BY ends_at DESC
             LIMIT 1",
            schema = self.queue.schema,
        );
        let Some(row) = self.query(ACTION, read_latest).await?.pop() else {
            return self.unrecorded_gap(now, None).await;
        };

        let ends_at = row.int(0)?;
        let period_us = row.int(1)?;
        let age = (ends_at == now - period_us).then(|| Duration::from_micros(period_us.unsigned_abs()));
        Ok(Some(Gap { ends_at, age, missing_file: None }))
    }

    /// Earlier releases have recorded no removal. Unless the outbox is too young for one, or still has its first event, only
    /// the oldest event that can be had is known.
    async fn unrecorded_gap(&self, now: i64, archive: Option<&ArchiveContents>) -> Result<Option<Gap>, SourceError> {
        let row = &self.query(ACTION, self.oldest_event_sql()).await?[0];

        // The period may have been shorter before.
        let period = row
            .optional_int("period_s")?
            .map_or(retention::DEFAULT, |seconds| Duration::from_secs(seconds.unsigned_abs()));
        let period = period.min(retention::DEFAULT);
        let retained_from = now - period.as_micros() as i64;
        let is_young = row.micros("installed_at")?.is_some_and(|installed_at| installed_at >= retained_from);

        let first_archived = archive.and_then(|archive| archive.first.as_ref());
        let first_archived = first_archived.map(|past| (past.event.id(), past.event.created_at()));
        let first =
            first_archived.into_iter().chain(row.optional_int("oldest_id")?.zip(row.micros("oldest_at")?)).min();

        Ok(match first {
            _ if is_young => None,
            None if !row.flag("had_events")? => None,
            Some((1, _)) => None,
            Some((_, time)) if time < retained_from => Some(Gap { ends_at: time, age: None, missing_file: None }),
            _ => Some(Gap { ends_at: retained_from, age: Some(period), missing_file: None }),
        })
    }

    /// Selects the retention period if it is known, the time of the installation, the oldest event's id and time, and whether
    /// there may have been any event. A held event can outlive those around it, and so does not count.
    fn oldest_event_sql(&self) -> String {
        let dialect = self.queue.dialect;
        let schema = &self.queue.schema;

        let (period, oldest, had_events) = match dialect {
            Dialect::Postgres => (
                format!("{schema}.retention_seconds()"),
                "bin >= 0 ORDER BY id",
                format!("(SELECT max(max_id) > 0 FROM {schema}.cursor)"),
            ),
            Dialect::MySql => ("NULL".into(), "published_at IS NOT NULL ORDER BY published_at, id", "TRUE".into()),
        };

        format!(
            "SELECT {period} AS period_s, {installed_at} AS installed_at, o.id AS oldest_id, {created_at} AS oldest_at,
               {had_events} AS had_events
             FROM (SELECT min(applied_at) AS at FROM {schema}.migration WHERE part = 'outbox') installed
             LEFT JOIN (SELECT id, created_at FROM {schema}.outbox WHERE {oldest} LIMIT 1) o ON TRUE",
            installed_at = dialect.micros("installed.at"),
            created_at = dialect.micros("o.created_at"),
            had_events = dialect.flag(&had_events),
        )
    }
}
