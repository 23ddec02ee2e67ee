//! The connection of an admin command, and the SQL that turns a selection of events into conditions and batches.

use super::pool::Pool;
use crate::admin::acts::{PIECE, Selection};
use crate::admin::search::{aggregate_splits, like};
use crate::admin::{ErrorMatch, Filter};
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::session::Session;
use postbox_postgres::internal::values::literal;
use std::time::Duration;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

/// The timeout for reading a very large selection.
const READ_TIMEOUT: Duration = Duration::from_secs(1800);

/// The parameters of a statement. `add` returns the placeholder, such as `$1`.
#[derive(Default)]
pub(super) struct Parameters(Vec<Box<dyn ToSql + Sync + Send>>);

impl Parameters {
    pub(super) fn add(&mut self, value: impl ToSql + Sync + Send + 'static) -> String {
        self.0.push(Box::new(value));
        format!("${}", self.0.len())
    }
    pub(super) fn all(&self) -> Vec<&(dyn ToSql + Sync)> {
        self.0.iter().map(|value| &**value as &(dyn ToSql + Sync)).collect()
    }
}

/// The connection of one admin command. Relative times in the selection are resolved against `now`.
pub(super) struct AdminSession {
    pub(super) session: Session,
    pub(super) name: String,
    /// The schema's `name`, quoted.
    pub(super) schema: String,
    pub(super) now: i64,
    /// The id range of the selected events. The lower bound is exclusive and the upper bound inclusive.
    pub(super) ids: (i64, i64),
    filter: Filter,
}

/// The kind of row that a condition is written for.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Rows {
    Outbox,
    Held,
}

/// SQL for the value by which a search index finds `text`. A hash keeps long values from failing a writer's INSERT.
pub(super) fn indexed(text: &str) -> String {
    format!("hashtextextended({text}, 0)")
}

/// SQL for the value of a header.
pub(super) fn header_sql(headers: &str, name: &str) -> String {
    format!("({headers} ->> {})", literal(name))
}

impl AdminSession {
    /// With `scans_outbox`, also finds the selection's id range. A command that reads only held rows does not need it.
    pub(super) async fn open(
        pool: &Pool,
        selection: &Selection,
        filter: &Filter,
        scans_outbox: bool,
    ) -> Result<AdminSession, SourceError> {
        let (session, schema) = (pool.verified().await?, pool.schema.as_str());
        // The index on the time supports only bitmap scans. `work_mem` lets many selected keys fit in a hash table.
        let settings = ["enable_bitmapscan = on", "work_mem = '256MB'"];
        with_timeout(STATEMENT_TIMEOUT, "configure the session", session.set(&settings)).await?;
        let sql = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint";
        let now = with_timeout(STATEMENT_TIMEOUT, "read the clock", session.query_one(sql, &[])).await?.get(0);
        let (name, filter) = (schema.into(), filter.clone());
        let mut admin = AdminSession { session, name, schema: quote(schema), now, ids: (0, 0), filter };
        if !scans_outbox {
            return Ok(admin);
        }
        let mut values = Parameters::default();
        let conditions = admin.range_conditions(selection, "o", Rows::Outbox, &mut values).join(" AND ");
        // Without a filter, the primary key gives `max(id)` at once. With a filter, `+ 0` makes the planner use the
        // indexes on the time and the event id instead.
        let (least, greatest) = if values.0.is_empty() && selection.events.is_empty() {
            ("1", "max(id)")
        } else {
            ("min(id + 0)", "max(id + 0)")
        };
        let sql = format!(
            "SELECT coalesce({least}, 1)::bigint - 1, coalesce({greatest}, 0) FROM {}.outbox o WHERE {conditions}",
            admin.schema
        );
        let rows = admin.read("find the first and the last event", &sql, &values).await?;
        admin.ids = (rows[0].get(0), rows[0].get(1));
        Ok(admin)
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

    /// Runs a large read with the filter's timeout, or else `READ_TIMEOUT`. The query must lock no rows, so that only the caller waits.
    pub(super) async fn read(&self, doing: &str, sql: &str, values: &Parameters) -> Result<Vec<Row>, SourceError> {
        let limit = async |limit: Duration| {
            let setting = format!("statement_timeout = {}", limit.as_millis());
            with_timeout(STATEMENT_TIMEOUT, doing, self.session.set(&[&setting])).await
        };
        limit(self.filter.timeout.unwrap_or(READ_TIMEOUT)).await?;
        let rows = with_timeout(READ_TIMEOUT, doing, self.session.query(sql, &values.all())).await?;
        limit(STATEMENT_TIMEOUT).await?;
        Ok(rows)
    }

    pub(super) async fn one(&self, doing: &str, sql: &str, values: &Parameters) -> Result<Row, SourceError> {
        with_timeout(STATEMENT_TIMEOUT, doing, self.session.query_one(sql, &values.all())).await
    }

    pub(super) async fn rows(&self, doing: &str, sql: &str, values: &Parameters) -> Result<Vec<Row>, SourceError> {
        with_timeout(STATEMENT_TIMEOUT, doing, self.session.query(sql, &values.all())).await
    }

    /// The selection and the filter as a SQL condition on the table alias `t`, without the states and the stream.
    pub(super) fn conditions(&self, selection: &Selection, t: &str, rows: Rows, values: &mut Parameters) -> String {
        let mut all = self.range_conditions(selection, t, rows, values);
        if let Some(pattern) = &selection.event_type {
            all.push(format!("{t}.event_type LIKE {} ESCAPE '!'", values.add(like(pattern))));
        }
        all.extend(selection.aggregate.as_deref().map(|aggregate| aggregate_condition(t, aggregate, values)));
        for (name, value) in &self.filter.headers {
            let value = format!("{}::text", values.add(value.clone()));
            let has_header = |t: &str| equals(&header_sql(&format!("{t}.headers"), name), &value);
            all.push(match rows {
                Rows::Outbox => has_header(t),
                Rows::Held => {
                    format!("EXISTS (SELECT FROM {}.outbox m WHERE m.id = {t}.id AND {})", self.schema, has_header("m"))
                }
            });
        }
        let line = format!("split_part({t}.error, chr(10), 1)");
        all.extend(self.filter.error.as_ref().map(|error| match error {
            _ if rows == Rows::Outbox => "false".into(),
            ErrorMatch::Contains(text) => format!("strpos({line}, {}) > 0", values.add(text.clone())),
            ErrorMatch::Pattern(pattern) => format!("{line} LIKE {} ESCAPE '!'", values.add(like(pattern))),
        }));
        all.join(" AND ")
    }

    /// The conditions on the event id and the time, for which the outbox always has indexes. The list is never empty.
    fn range_conditions(&self, selection: &Selection, t: &str, rows: Rows, values: &mut Parameters) -> Vec<String> {
        let mut all = vec!["true".to_owned()];
        if !selection.events.is_empty() {
            let ids: Vec<String> = selection.events.iter().map(ToString::to_string).collect();
            // The server hashes a constant list. It would convert and search a parameter again for each row.
            all.push(format!("{t}.event_id = ANY ('{{{}}}'::uuid[])", ids.join(",")));
        }
        let created = if rows == Rows::Held { "event_created_at" } else { "created_at" };
        for (moment, comparison) in [(selection.since, ">="), (selection.until, "<")] {
            if let Some(moment) = moment {
                let micros = values.add(moment.micros(self.now));
                let time =
                    format!("timestamptz '1970-01-01 00:00:00+00' + {micros}::bigint * interval '1 microsecond'");
                all.push(format!("{t}.{created} {comparison} {time}"));
            }
        }
        all
    }

    /// The named stream, or all streams.
    ///
    /// # Errors
    /// The named stream does not exist.
    pub(super) async fn streams(&self, name: Option<&str>) -> Result<Vec<String>, SourceError> {
        let sql = format!("SELECT DISTINCT stream FROM {}.lease ORDER BY 1", self.schema);
        let rows = self.rows("list the streams", &sql, &Parameters::default()).await?;
        crate::admin::acts::select_streams(rows.iter().map(|row| row.get(0)).collect(), name).map_err(refused)
    }

    /// A query for the state in each stream of the outbox rows `o` that meet `condition`.
    ///
    /// The lateral join looks up one `held` row by its full key. With a plain join the planner, which assumes that the
    /// table is empty, would scan all of the stream's rows for each event.
    pub(super) fn event_states_sql(&self, condition: &str, streams: &[String], values: &mut Parameters) -> String {
        let (s, streams) = (&self.schema, values.add(streams.to_vec()));
        format!(
            "WITH at AS MATERIALIZED (SELECT l.stream, l.shard, l.shards, c.since, c.until, c.last_id, c.generation FROM {s}.lease l \
             LEFT JOIN LATERAL (SELECT * FROM {s}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c ON true \
             WHERE l.stream = ANY ({streams})), \
             begun AS MATERIALIZED (SELECT l.stream, c.shard, c.shards, c.since, c.generation FROM {s}.lease l \
             CROSS JOIN LATERAL (SELECT max(n) AS most FROM unnest(l.former || l.shards) n) d CROSS JOIN generate_series(0, d.most - 1) shard \
             CROSS JOIN LATERAL (SELECT * FROM {s}.cursor c WHERE c.stream = l.stream AND c.shard = shard.shard ORDER BY c.seq LIMIT 1) c \
             WHERE l.stream = ANY ({streams}) AND l.shard = 0 AND c.epoch < 0) \
             SELECT o.id, coalesce(a.stream, '') AS stream, coalesce(a.shard, 0::smallint) AS shard, CASE WHEN h.state = 'done' THEN 'published' \
             WHEN h.state IS NOT NULL THEN h.state \
             WHEN o.bin >= 0 AND EXISTS (SELECT FROM begun b WHERE b.stream = a.stream AND {s}.slot(o.aggregate_type, o.aggregate_id) % b.shards = b.shard \
             AND (o.bin < 6 * b.generation OR o.bin < 6 * b.generation + 6 AND pg_visible_in_snapshot(o.txid, b.since))) \
             AND NOT EXISTS (SELECT FROM {s}.held r WHERE r.stream = a.stream AND r.id = o.id AND r.replay > 0 AND r.state <> 'discarded') THEN 'skipped' \
             WHEN o.bin < 6 * a.generation OR pg_visible_in_snapshot(o.txid, a.since) \
             OR pg_visible_in_snapshot(o.txid, a.until) AND o.id <= a.last_id THEN 'published' ELSE 'pending' END AS state, \
             o.event_id, o.event_type, o.aggregate_type, o.aggregate_id, o.destination, o.created_at, coalesce(h.attempts, 0) AS attempts, \
             CASE WHEN h.state <> 'done' THEN h.error END AS error \
             FROM (SELECT * FROM {s}.outbox o WHERE {condition}) o \
             LEFT JOIN at a ON {s}.slot(o.aggregate_type, o.aggregate_id) % a.shards = a.shard \
             LEFT JOIN LATERAL (SELECT * FROM {s}.held h WHERE h.stream = a.stream AND h.id = o.id AND h.replay = 0 LIMIT 1) h ON true \
             WHERE o.bin >= 0 OR h.state IS NOT NULL" // the state of an event kept for another stream is unknown
        )
    }

    /// The id at which the batch that starts after `at` ends. Events selected by id form one batch.
    pub(super) async fn batch_end(&self, selection: &Selection, at: i64) -> Result<i64, SourceError> {
        let greatest = self.ids.1;
        if !selection.events.is_empty() {
            return Ok(greatest);
        }
        let sql = format!(
            "SELECT coalesce(max(id), {greatest}) FROM (SELECT id FROM {}.outbox WHERE id > {at} AND id <= {greatest} ORDER BY id LIMIT {PIECE}) w",
            self.schema
        );
        Ok(self.one("find the next events", &sql, &Parameters::default()).await?.get(0))
    }
}

/// Compares two texts in a way that can use a search index.
pub(super) fn equals(text: &str, value: &str) -> String {
    format!("{} = {} AND {text} = {value}", indexed(text), indexed(value))
}

/// The condition for `TYPE` or `TYPE/ID`. Only the second form uses the index, because a type has too many events.
fn aggregate_condition(t: &str, aggregate: &str, values: &mut Parameters) -> String {
    let (kind, id) = (format!("{t}.aggregate_type"), format!("{t}.aggregate_id"));
    let mut value = |text: &str| format!("{}::text", values.add(text.to_owned()));
    let mut readings: Vec<String> = aggregate_splits(aggregate)
        .map(|(before, after)| format!("{} AND {}", equals(&kind, &value(before)), equals(&id, &value(after))))
        .collect();
    let whole = value(aggregate);
    readings.push(if readings.is_empty() { format!("{kind} = {whole}") } else { equals(&kind, &whole) });
    format!("({})", readings.join(" OR "))
}

/// A condition prefix that matches the partial index on `held`, if that index covers all `states`. Without it, the
/// query would read every row that was replayed within the retention period.
pub(super) fn state_index_condition(states: &[String]) -> &'static str {
    match !states.is_empty() && states.iter().all(|state| matches!(&**state, "retry" | "waiting" | "dead")) {
        true => "h.state IN ('retry', 'waiting', 'dead') AND ",
        false => "",
    }
}

pub(super) fn rfc3339(column: &str) -> String {
    format!("to_char({column} AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"')")
}
