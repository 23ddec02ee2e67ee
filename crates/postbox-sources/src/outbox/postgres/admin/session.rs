//! The connection of an admin command that selects events. It runs the command's statements with their timeouts, and
//! divides the selected ids into batches. `conditions` turns the selection into SQL.

use super::conditions::Rows;
use super::pool::Pool;
use crate::admin::Filter;
use crate::admin::acts::{PIECE, Selection, select_streams};
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::session::Session;
use std::time::Duration;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

/// The timeout for reading a very large selection.
const READ_TIMEOUT: Duration = Duration::from_secs(1800);

/// The parameters of a statement that is assembled from fragments.
#[derive(Default)]
pub(super) struct Parameters(Vec<Box<dyn ToSql + Sync + Send>>);

impl Parameters {
    /// Returns the value's placeholder, such as `$1`.
    pub(super) fn add(&mut self, value: impl ToSql + Sync + Send + 'static) -> String {
        self.0.push(Box::new(value));
        format!("${}", self.0.len())
    }

    pub(super) fn all(&self) -> Vec<&(dyn ToSql + Sync)> {
        self.0.iter().map(|value| &**value as &(dyn ToSql + Sync)).collect()
    }
}

/// The outbox ids with `above < id <= up_to`.
#[derive(Clone, Copy, Default)]
pub(super) struct IdRange {
    pub(super) above: i64,
    pub(super) up_to: i64,
}

/// The connection of one admin command.
pub(super) struct AdminSession {
    pub(super) session: Session,
    /// The schema's name, without quotes.
    pub(super) name: String,
    /// The schema's `name`, quoted.
    pub(super) schema: String,
    /// The server's time in microseconds since the Unix epoch. Relative times in the selection count back from it.
    pub(super) now: i64,
    /// Contains the ids of all selected events. Empty unless the command scans the outbox.
    pub(super) ids: IdRange,
    /// Conditions on headers and errors that narrow the selection, and the timeout of large reads.
    pub(super) filter: Filter,
}

impl AdminSession {
    /// With `scans_outbox`, also finds the selection's id range. A command that reads only held rows does not need it.
    pub(super) async fn open(
        pool: &Pool,
        selection: &Selection,
        filter: &Filter,
        scans_outbox: bool,
    ) -> Result<AdminSession, SourceError> {
        let session = pool.verified().await?;

        // Connections start with bitmap scans off, but the BRIN index on the time supports no other scan. `work_mem`
        // lets many selected keys fit in a hash table.
        let settings = ["enable_bitmapscan = on", "work_mem = '256MB'"];
        with_timeout(STATEMENT_TIMEOUT, "configure the session", session.set(&settings)).await?;

        let read_clock = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint";
        let now = with_timeout(STATEMENT_TIMEOUT, "read the clock", session.query_one(read_clock, &[])).await?.get(0);

        let mut admin = AdminSession {
            session,
            name: pool.schema.clone(),
            schema: quote(&pool.schema),
            now,
            ids: IdRange::default(),
            filter: filter.clone(),
        };
        if scans_outbox {
            admin.ids = admin.find_ids(selection).await?;
        }
        Ok(admin)
    }

    /// The ids from the first to the last event that has a selected event id and time.
    /// Without such an event, the result is the empty range from 0 to 0.
    async fn find_ids(&self, selection: &Selection) -> Result<IdRange, SourceError> {
        let schema = &self.schema;
        let mut values = Parameters::default();
        let conditions = self.range_conditions(selection, "o", Rows::Outbox, &mut values).join(" AND ");

        // Without a filter, the primary key gives `max(id)` at once. With a filter, `+ 0` makes the planner use the
        // indexes on the time and the event id instead.
        let is_unfiltered = values.0.is_empty() && selection.events.is_empty();
        let least = if is_unfiltered { "1" } else { "min(id + 0)" };
        let greatest = if is_unfiltered { "max(id)" } else { "max(id + 0)" };
        let find_bounds = format!(
            "SELECT coalesce({least}, 1)::bigint - 1, coalesce({greatest}, 0)
             FROM {schema}.outbox o
             WHERE {conditions}"
        );

        let rows = self.read("find the first and the last event", &find_bounds, &values).await?;
        Ok(IdRange { above: rows[0].get(0), up_to: rows[0].get(1) })
    }

    /// Undoes the settings of `open`, and returns the connection. A failure here only costs the connection.
    pub(super) async fn release(self, pool: &Pool) {
        let reset = self.session.set(&["enable_bitmapscan = off", "work_mem = DEFAULT"]);
        if with_timeout(STATEMENT_TIMEOUT, "reset the session", reset).await.is_ok() {
            pool.release(self.session);
        }
    }

    /// Like `read`, with a plan for these values. The session's generic plans would ignore a search index, because they
    /// assume that any aggregate type is as common as the average one.
    pub(super) async fn read_with_custom_plan(
        &self,
        doing: &str,
        sql: &str,
        values: &Parameters,
    ) -> Result<Vec<Row>, SourceError> {
        let set = async |setting: &str| with_timeout(STATEMENT_TIMEOUT, doing, self.session.set(&[setting])).await;

        set("plan_cache_mode = force_custom_plan").await?;
        let rows = self.read(doing, sql, values).await?;
        set("plan_cache_mode = force_generic_plan").await?;
        Ok(rows)
    }

    /// Runs a large read with the filter's timeout, or else `READ_TIMEOUT`. The query must lock no rows, so that only
    /// the caller waits.
    pub(super) async fn read(&self, doing: &str, sql: &str, values: &Parameters) -> Result<Vec<Row>, SourceError> {
        let set_timeout = async |limit: Duration| {
            let setting = format!("statement_timeout = {}", limit.as_millis());
            with_timeout(STATEMENT_TIMEOUT, doing, self.session.set(&[&setting])).await
        };

        set_timeout(self.filter.timeout.unwrap_or(READ_TIMEOUT)).await?;
        let rows = with_timeout(READ_TIMEOUT, doing, self.session.query(sql, &values.all())).await?;
        set_timeout(STATEMENT_TIMEOUT).await?;
        Ok(rows)
    }

    /// Runs a short statement that returns exactly one row. Here and elsewhere, `doing` names the step in an error.
    pub(super) async fn one(&self, doing: &str, sql: &str, values: &Parameters) -> Result<Row, SourceError> {
        with_timeout(STATEMENT_TIMEOUT, doing, self.session.query_one(sql, &values.all())).await
    }

    /// Runs a short query.
    pub(super) async fn rows(&self, doing: &str, sql: &str, values: &Parameters) -> Result<Vec<Row>, SourceError> {
        with_timeout(STATEMENT_TIMEOUT, doing, self.session.query(sql, &values.all())).await
    }

    /// Runs a short statement, and returns the number of rows that it changed.
    pub(super) async fn execute(&self, doing: &str, sql: &str, values: &Parameters) -> Result<u64, SourceError> {
        with_timeout(STATEMENT_TIMEOUT, doing, self.session.execute(sql, &values.all())).await
    }

    /// After an error the caller drops the connection, which rolls the transaction back.
    pub(super) async fn begin(&self) -> Result<(), SourceError> {
        with_timeout(STATEMENT_TIMEOUT, "begin a transaction", self.session.batch_execute("BEGIN")).await
    }

    pub(super) async fn roll_back(&self) -> Result<(), SourceError> {
        with_timeout(STATEMENT_TIMEOUT, "roll back", self.session.batch_execute("ROLLBACK")).await
    }

    /// The named stream, or all streams.
    ///
    /// # Errors
    /// The named stream does not exist.
    pub(super) async fn streams(&self, name: Option<&str>) -> Result<Vec<String>, SourceError> {
        let schema = &self.schema;
        let list_streams = format!("SELECT DISTINCT stream FROM {schema}.lease ORDER BY 1");
        let rows = self.rows("list the streams", &list_streams, &Parameters::default()).await?;

        let all = rows.iter().map(|row| row.get(0)).collect();
        select_streams(all, name).map_err(refused)
    }

    /// The batch of ids that starts after `above`. Events selected by id form one batch.
    /// Any other batch spans at most `PIECE` outbox rows, whether or not they are selected.
    pub(super) async fn next_batch(&self, selection: &Selection, above: i64) -> Result<IdRange, SourceError> {
        let greatest = self.ids.up_to;
        if !selection.events.is_empty() {
            return Ok(IdRange { above, up_to: greatest });
        }

        let schema = &self.schema;
        let find_end = format!(
            "SELECT coalesce(max(id), {greatest})
             FROM (
               SELECT id
               FROM {schema}.outbox
               WHERE id > {above} AND id <= {greatest}
               ORDER BY id
               LIMIT {PIECE}
             ) w"
        );
        let up_to = self.one("find the next events", &find_end, &Parameters::default()).await?.get(0);
        Ok(IdRange { above, up_to })
    }
}

/// SQL that formats a `timestamptz` column in RFC 3339 format.
pub(super) fn rfc3339(column: &str) -> String {
    // `to_char` returns null for an infinite time.
    format!("coalesce(to_char({column} AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"'), {column}::text)")
}
