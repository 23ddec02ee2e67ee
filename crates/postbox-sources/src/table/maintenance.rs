//! Background work of the relay that holds a lease: discards held events whose row is gone, moves changed timers,
//! and deletes expired rows. It has a connection of its own, so it never delays delivery.
//!
//! An event is held while a row of `table_held` tracks its delivery, for example for a retry. An orphan is a held row
//! whose row in the source table was deleted, or was marked as published by someone else.

use super::aggregate_locks;
use super::mapping::Mapping;
use super::state::held::{HeldRows, with_ids};
use super::state::operation::{BATCH, Operation};
use super::state::timers::Rotation;
use super::state::{FINISHED, lease, retention};
use crate::admin::acts::{Act, Done, Moment};
use crate::config::SourceConfig;
use crate::shared::orphans;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Purpose};
use postbox_engine::internal::{is_retention_deferred, note_retention_done};
use postbox_engine::{HeldId, SourceError, SourceMeter};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// The longest time between two searches for expired rows. Each may scan the table.
const RETENTION_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The most expired rows that one search finds.
const EXPIRED_MAX: usize = 20_000;
/// Rows per DELETE, so that locks are short and replicas keep up.
const DELETE_BATCH: usize = 1_000;
/// The states that block an aggregate.
const SEARCHED_STATES: [&str; 2] = ["retry", "dead"];
/// Sorts before every held row.
const SEARCH_START: (i64, i64) = (i64::MIN, i64::MIN);

pub(super) struct Maintenance {
    mapping: Arc<Mapping>,
    config: Arc<SourceConfig>,
    connection: Option<Connection>,
    /// For each of `SEARCHED_STATES`, the order key and the id after which the next search for orphans continues.
    searched_through: [(i64, i64); 2],
    timers: Rotation,
}

impl Maintenance {
    pub(super) fn new(mapping: Arc<Mapping>, config: Arc<SourceConfig>) -> Maintenance {
        Maintenance { mapping, config, connection: None, searched_through: [SEARCH_START; 2], timers: Rotation::START }
    }

    /// Runs until it is aborted. `suspects` receives the held rows for which the relay found no event.
    pub(super) async fn run(mut self, mut suspects: mpsc::Receiver<Vec<HeldId>>, meter: Arc<SourceMeter>) {
        let retention_interval = self.retention_interval();

        // A lease term has two connections. A WAL stream keeps a third for replication, and a stream that halts on a
        // dead event keeps one to watch for those. To avoid a fourth, they connect for each round, and search less
        // often.
        let keeps_connection = self.mapping.table.wal.is_none() && !self.config.halts;
        let search_interval = if keeps_connection { orphans::INTERVAL } else { RETENTION_INTERVAL_MAX };

        let mut search_at = Instant::now() + search_interval;
        let mut retention_at = Instant::now();
        if is_retention_deferred(&meter) {
            retention_at += retention_interval;
        }

        loop {
            let reported = match timeout_at(search_at.min(retention_at), suspects.recv()).await {
                Ok(None) => return,
                Ok(reported) => reported,
                Err(_) => None,
            };

            if reported.is_some() || search_at <= Instant::now() {
                search_at = Instant::now() + search_interval;
                if let Err(error) = self.check_held_rows(reported).await {
                    tracing::warn!(stream = %self.config.stream, %error, "could not check the held events");
                }
            }

            if retention_at <= Instant::now() {
                let result = self.delete_expired().await;
                let has_more = matches!(result, Ok(true));
                let pause = if has_more { Duration::ZERO } else { retention_interval };
                retention_at = Instant::now() + pause;
                self.report_retention(&meter, result.err());

                if !has_more {
                    note_retention_done(&meter);
                }
            }

            if !keeps_connection {
                self.connection = None;
            }
        }
    }

    /// Half of the shortest retention period, so that no row stays much longer than it should.
    fn retention_interval(&self) -> Duration {
        let periods =
            [self.mapping.table.options.delete_after, self.config.dead_retention, Some(self.config.retention)];
        periods.into_iter().flatten().fold(RETENTION_INTERVAL_MAX, |least, period| least.min(period / 2))
    }

    /// Passes the outcome of retention to the meter, and logs only the first of consecutive failures.
    fn report_retention(&self, meter: &SourceMeter, error: Option<SourceError>) {
        let error = error.map(|error| error.to_string());
        // `retention_is` stores the new outcome, and returns the one that it replaces.
        let previous_error = meter.retention_is(error.clone());

        if let (None, Some(error)) = (previous_error, error) {
            tracing::warn!(stream = %self.config.stream, %error, "retention failed; delivery continues");
        }
    }

    /// Takes the kept connection, or opens one. The caller puts it back only after success, because a failure can leave
    /// a transaction open.
    async fn take_connection(&mut self) -> Result<Connection, SourceError> {
        match self.connection.take().filter(|connection| !connection.is_closed()) {
            Some(connection) => Ok(connection),
            None => self.mapping.table.connect(Purpose::Relay).await,
        }
    }

    fn operation<'a>(&'a self, connection: &'a Connection, act: &'a Act) -> Operation<'a> {
        Operation { connection, mapping: &self.mapping, stream: &self.config.stream, act, done: Done::default() }
    }

    async fn check_held_rows(&mut self, reported: Option<Vec<HeldId>>) -> Result<(), SourceError> {
        let connection = self.take_connection().await?;
        let held = HeldRows { connection: &connection, mapping: &self.mapping, stream: &self.config.stream };
        self.timers.follow(&held, reported.as_deref()).await?;
        self.connection = Some(connection);

        self.discard_orphans(reported).await
    }

    /// Discards the orphans among the `reported` rows. With `None`, searches the next retry and dead rows instead,
    /// because those block their aggregates. Other rows are checked when they are ready to be sent.
    pub(super) async fn discard_orphans(&mut self, reported: Option<Vec<HeldId>>) -> Result<(), SourceError> {
        let connection = self.take_connection().await?;
        let ids = match reported {
            Some(ids) => ids,
            None => self.next_blocking_rows(&connection).await?,
        };

        // An `Act` describes an admin operation. This one is a discard in the relay's name, with its own text for the
        // log.
        let act = Act {
            words: "held events without a pending row".into(),
            why: Some("another process deleted the row, or marked it as published".into()),
            ..Act::discard_expired_dead(&self.config.stream, &self.config.relay, Duration::ZERO)
        };
        let mut operation = self.operation(&connection, &act);

        let candidates = if ids.is_empty() { Vec::new() } else { operation.select(&with_ids(ids)).await? };
        let keys = operation.discard_orphans(candidates).await?;
        if let Some(first_key) = keys.first() {
            tracing::warn!(
                stream = %self.config.stream, events = keys.len(), first_key,
                "another process deleted or marked the rows of held events; their aggregates continue"
            );
        }

        self.connection = Some(connection);
        Ok(())
    }

    /// Follows the index on the state, so that delayed and finished rows cost nothing. Starts over after the last rows.
    async fn next_blocking_rows(&mut self, connection: &Connection) -> Result<Vec<HeldId>, SourceError> {
        let queries = SEARCHED_STATES.iter().zip(self.searched_through).map(|(state, (key, id))| {
            format!(
                "(SELECT id, replay, order_key, state
                  FROM {held}{force_index}
                  WHERE state = '{state}' AND stream = {stream}
                    AND order_key >= {key} AND (order_key > {key} OR id > {id})
                  ORDER BY order_key, id
                  LIMIT {limit})",
                held = self.mapping.table.side_table("held"),
                force_index = self.mapping.dialect.force_index("table_held_state"),
                stream = self.mapping.dialect.literal(&self.config.stream),
                limit = orphans::ROWS_MAX,
            )
        });
        let list_rows = Vec::from_iter(queries).join(" UNION ALL ");
        let rows = connection.query("list the failed events", list_rows).await?;

        for (state, searched_through) in SEARCHED_STATES.into_iter().zip(&mut self.searched_through) {
            let in_state = rows.iter().filter(|row| row.text("state") == state);
            let places = in_state.map(|row| Ok((row.int("order_key")?, row.int("id")?)));
            let places = places.collect::<Result<Vec<_>, SourceError>>()?;

            let is_full = places.len() as i64 == orphans::ROWS_MAX;
            *searched_through = places.into_iter().max().filter(|_| is_full).unwrap_or(SEARCH_START);
        }
        rows.iter().map(|row| Ok((row.int("id")?, row.int("replay")?))).collect()
    }

    /// Runs one round of each kind of retention. Returns whether any reached its limit, so that more rows may have
    /// expired.
    async fn delete_expired(&mut self) -> Result<bool, SourceError> {
        let connection = self.take_connection().await?;
        let now = connection.now().await?;
        // The time `age` ago by the database's clock, in microseconds since the Unix epoch.
        let before = |age| Moment::Ago(age).micros(now);

        let table = &self.mapping.table;
        let retention = retention::period(&connection, table, self.config.retention).await?;
        // In postbox's own tables, `delete_after` is the configured retention, which the stored one may exceed.
        let extension = if table.is_foreign() { Duration::ZERO } else { retention - self.config.retention };

        let mut has_more = false;
        if let Some(age) = self.config.dead_retention {
            has_more |= self.discard_dead_events(&connection, age, before(age)).await?;
        }
        has_more |= self.delete_finished_held_rows(&connection, before(retention)).await?;
        if let Some(condition) = self.mapping.expired_condition(before(extension))? {
            has_more |= self.delete_published_rows(&connection, &condition, retention).await?;
        }

        self.connection = Some(connection);
        Ok(has_more)
    }

    /// Discards a batch of the events that have been dead for `age`, which is since the time `before`.
    async fn discard_dead_events(
        &self,
        connection: &Connection,
        age: Duration,
        before: i64,
    ) -> Result<bool, SourceError> {
        let act = Act::discard_expired_dead(&self.config.stream, &self.config.relay, age);
        let mut operation = self.operation(connection, &act);

        let condition = format!("h.state = 'dead' AND h.changed_at <= {before}");
        let expired = operation.select(&format!("{condition} LIMIT {BATCH}")).await?;
        if !expired.is_empty() {
            operation.apply(&expired, &condition).await?;
            act.log_discarded(operation.done);
        }
        Ok(expired.len() == BATCH)
    }

    async fn delete_finished_held_rows(&self, connection: &Connection, before: i64) -> Result<bool, SourceError> {
        const ACTION: &str = "delete finished held events";

        let held = self.mapping.table.side_table("held");
        let stream = self.mapping.dialect.literal(&self.config.stream);
        let expired = format!(
            "{held}
             WHERE stream = {stream}
               AND state IN {FINISHED}
               AND changed_at < {before}"
        );
        let list_expired = format!("SELECT id, replay FROM {expired} LIMIT {EXPIRED_MAX}");
        let rows = connection.query(ACTION, list_expired).await?;

        for batch in rows.chunks(DELETE_BATCH) {
            let ids =
                batch.iter().map(|row| Ok((row.int(0)?, row.int(1)?))).collect::<Result<Vec<_>, SourceError>>()?;
            let ids = with_ids(ids);
            connection.query(ACTION, format!("DELETE FROM {expired} AND {ids}")).await?;
        }
        Ok(rows.len() == EXPIRED_MAX)
    }

    async fn delete_published_rows(
        &self,
        connection: &Connection,
        expired: &str,
        period: Duration,
    ) -> Result<bool, SourceError> {
        const ACTION: &str = "delete published rows";

        let mapping = &self.mapping;
        let is_deletable = self.deletable_condition(connection, expired).await?;
        let list_deletable = format!(
            "SELECT {key}
             FROM {table}
             WHERE {is_deletable}
             LIMIT {EXPIRED_MAX}",
            key = mapping.key_text(),
            table = mapping.name,
        );
        let keys: Vec<String> = connection.query(ACTION, list_deletable).await?.iter().map(|row| row.text(0)).collect();

        let mut locks_in_use = HashSet::new();
        if mapping.table.is_own && !keys.is_empty() {
            locks_in_use = aggregate_locks::in_use(connection, mapping, &keys).await?;
            retention::record_removal(connection, &mapping.table, period).await?;
        }

        // A missing privilege on the locks must not keep expired events.
        let mut locks_deleted = Ok(());
        for batch in keys.chunks(DELETE_BATCH) {
            if mapping.table.is_own && locks_deleted.is_ok() {
                locks_deleted = aggregate_locks::delete(connection, mapping, batch, &locks_in_use).await;
            }
            connection.transaction(ACTION, mapping.delete(batch, &is_deletable)).await?;
        }

        // An error would postpone the next round, so only the last round of a backlog reports it.
        let has_more = keys.len() == EXPIRED_MAX;
        if has_more { Ok(true) } else { locks_deleted.map(|()| false) }
    }

    /// Narrows the condition `expired`. A row stays while it is pending for another stream, or while any stream holds it,
    /// for example for a replay.
    async fn deletable_condition(&self, connection: &Connection, expired: &str) -> Result<String, SourceError> {
        let mapping = &self.mapping;

        let mut expired = expired.to_owned();
        for other in lease::other_streams(connection, mapping, &self.config.stream).await? {
            // Only an event store's stream has no pending condition. No column shows which rows it still needs.
            let Some(pending) = other.pending else {
                let stream = other.stream;
                let table = mapping.description.label();
                return Err(refused(format!(
                    "stream {stream} reads {table} as an event store, so no row is deleted; hint: remove delete_after"
                )));
            };
            expired += &format!(" AND ({pending}) IS NOT TRUE");
        }

        Ok(format!(
            "{expired}
             AND (SELECT 1
                  FROM {held} h{force_index}
                  WHERE h.row_key = {key} AND h.state NOT IN {FINISHED}
                  LIMIT 1) IS NULL",
            held = mapping.table.side_table("held"),
            force_index = mapping.dialect.force_index("table_held_row"),
            key = mapping.key_text(),
        ))
    }
}
