//! The outbox's part of a probe; see `shared::probe`. The stream must have one shard.
//!
//! Planning the probe's query on a new connection costs the server more than twice as much as the connection itself. So
//! after a probe that has found nothing, the next ones only read the outbox's mark: its sequence, and its leases' counters.
//! A new event moves the sequence, and an admin operation or another relay moves a counter. The mark also says whether a
//! schedule is due.

use super::cursor::EMPTY_SNAPSHOT;
use super::identity::CURSOR_FACTS;
use crate::config::SourceConfig;
use crate::shared::blockers::FailingUnit;
use crate::shared::probe::{Probed, StreamSql};
use crate::shared::schedules::has_due_sql;
use postbox::schema::quote;
use postbox_db::internal::postgres::migrate;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Dialect};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::sqlstate;
use tokio_postgres::error::SqlState;

const ACTION: &str = "look for new events";
/// After this many probes that read only the mark, a full one finds what has left no mark, such as a manual change.
const SHORT_PROBES_MAX: u32 = 15;

/// The settings last only for this request, so they are safe behind a pooler. Without them, a locked outbox would hold
/// up the probes of other tenants, and the planner would scan tables that have no statistics yet.
const SETTINGS: &str = "SET LOCAL lock_timeout = '500ms';
    SET LOCAL statement_timeout = '2s';
    SET LOCAL jit = off;
    SET LOCAL enable_seqscan = off;
    SET LOCAL enable_bitmapscan = off;
    SET LOCAL row_security = off";

/// Probes one outbox.
pub(crate) struct OutboxProbe {
    /// The schema's name.
    name: String,
    /// Quoted.
    schema: String,
    /// Set if the last full probe has found nothing.
    quiet: Option<Quiet>,
}

struct Quiet {
    mark: Vec<(String, String)>,
    short_probes: u32,
}

impl OutboxProbe {
    pub(crate) fn new(schema: &str) -> OutboxProbe {
        OutboxProbe { name: schema.into(), schema: quote(schema), quiet: None }
    }

    pub(crate) async fn run(
        &mut self,
        connection: &Connection,
        streams: &[SourceConfig],
    ) -> Result<Probed, SourceError> {
        let quiet = self.quiet.take().filter(|quiet| quiet.short_probes < SHORT_PROBES_MAX);
        let mark = self.read_mark(connection).await?;

        if let Some(quiet) = quiet.filter(|quiet| quiet.mark == mark) {
            self.quiet = Some(Quiet { short_probes: quiet.short_probes + 1, ..quiet });
            return Ok(Probed::default());
        }

        // The order matters. Without a writer now, the probe sees the event of every id that the mark covers.
        let has_writer = self.has_writer(connection).await?;
        let probed = Probed::read(&connection.query(ACTION, probe_sql(streams)).await?)?;

        if probed == Probed::default() && !has_writer {
            self.quiet = Some(Quiet { mark, short_probes: 0 });
        }
        Ok(probed)
    }

    async fn read_mark(&self, connection: &Connection) -> Result<Vec<(String, String)>, SourceError> {
        let schema = &self.schema;
        let read_mark = format!(
            "{SETTINGS};
             SELECT last_value, is_called FROM {schema}.outbox_id_seq;
             SELECT 'schedule', {has_due};
             SELECT epoch, acts FROM {schema}.lease",
            has_due = has_due_sql(Dialect::Postgres, schema),
        );

        match connection.query(ACTION, read_mark).await {
            Ok(rows) => Ok(rows.iter().map(|row| (row.text(0), row.text(1))).collect()),
            Err(error) if sqlstate(&error) == Some(&SqlState::UNDEFINED_TABLE) => {
                self.require_current(connection).await?;

                // The connection's own hint is for a table of the user's.
                Err(refused(format!("{}; hint: run `postbox migrate`", error.problem())))
            }
            Err(error) => Err(error),
        }
    }

    /// Fails if the outbox is older than this release. It explains a missing table, so it leaves other faults to its caller.
    async fn require_current(&self, connection: &Connection) -> Result<(), SourceError> {
        let read_version = format!("SELECT max(version) FROM {}.migration WHERE part = 'outbox'", self.schema);
        let row = connection.query_one(ACTION, read_version).await;

        let installed = row.ok().and_then(|row| row.optional_string(0)?.parse().ok());
        installed.map_or(Ok(()), |installed| migrate::require_current(&self.name, installed))
    }

    /// Whether an open transaction has drawn an event's id. It keeps its lock on the sequence until it ends.
    async fn has_writer(&self, connection: &Connection) -> Result<bool, SourceError> {
        let sequence = Dialect::Postgres.literal(&format!("{}.outbox_id_seq", self.schema));
        let find_writer = format!(
            "SELECT 1
             FROM pg_locks
             WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
               AND relation = {sequence}::regclass
               AND mode = 'RowExclusiveLock'"
        );
        Ok(!connection.query(ACTION, find_writer).await?.is_empty())
    }
}

/// One request that selects a row for each stream.
fn probe_sql(streams: &[SourceConfig]) -> String {
    let selects = Vec::from_iter(streams.iter().map(|config| stream_sql(config).select()));
    format!("{SETTINGS};\n{}", selects.join(";\n"))
}

fn stream_sql(config: &SourceConfig) -> StreamSql<'_> {
    let schema = quote(&config.location.schema);
    let stream = Dialect::Postgres.literal(&config.stream);

    // A lease that ends more than twice its duration from now was taken before the clock moved back.
    let is_served = format!(
        "EXISTS (
           SELECT FROM {schema}.lease
           WHERE stream = {stream} AND owner IS NOT NULL AND until > now() AND until <= now() + 2 * lasts
         )"
    );

    StreamSql {
        config,
        dialect: Dialect::Postgres,
        is_served,
        has_unread: format!("{} OR {}", has_unread_sql(&schema, &stream), has_due_sql(Dialect::Postgres, &schema)),
        held: format!("{schema}.held"),
        is_own_held: format!("stream = {stream} AND shard = 0"),
        key: "key",
        failing_unit: FailingUnit::Interval,
        now: "now()",
        operations: format!("{schema}.act"),
    }
}

/// A condition: the stream's cursor has not passed some event. A stream without a cursor has passed none.
///
/// A cursor from another database, or from the future, says nothing about the events here. It counts as behind, so that
/// a relay starts the stream and reports the problem.
fn has_unread_sql(schema: &str, stream: &str) -> String {
    // Unread events are from transactions that began after the cursor's snapshot, or were running at it. One range from
    // the oldest of these would cover every event that was published beside a long transaction.
    let live_events = format!("{schema}.outbox o WHERE o.bin >= 6 * coalesce(c.generation, 0)");

    format!(
        "(SELECT c.until IS NOT NULL
            OR c.is_foreign
            OR c.is_ahead
            OR EXISTS (SELECT FROM {live_events} AND o.txid >= pg_snapshot_xmax(passed.since))
            OR EXISTS (
              SELECT FROM pg_snapshot_xip(passed.since) running (txid)
              WHERE EXISTS (SELECT FROM {live_events} AND o.txid = running.txid OFFSET 0)
            )
          FROM (SELECT) one
          LEFT JOIN (
            SELECT since, until, generation, {CURSOR_FACTS}
            FROM {schema}.cursor c
            WHERE stream = {stream} AND shard = 0
            ORDER BY seq DESC
            LIMIT 1
          ) c ON true
          CROSS JOIN LATERAL (SELECT coalesce(c.since, '{EMPTY_SNAPSHOT}') AS since) passed)"
    )
}
