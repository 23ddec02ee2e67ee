//! Registers streams and acquires the lease on a shard, which is one row of the `lease` table.
//!
//! Each acquisition increments the epoch, which fences all of the holder's writes. Only the database's clock decides
//! when a lease expires. To be safe, the relay measures the lease from before it sent the request.
//!
//! For early takeover, a standby shortens the lease of a disconnected holder to the end of that holder's send window.

use super::cursor::EMPTY_SNAPSHOT;
use super::identity::Identity;
use crate::config::Told;
use crate::outbox::postgres::options::PostgresOptions;
use crate::shared::crashes::{self, count_crash_sql, set_in_flight_sql};
use crate::shared::presence::{LeaseRow, extend_window_sql, may_shorten_sql};
use postbox::schema::quote;
use postbox_engine::{Crashes, SourceError};
use postbox_postgres::internal::clock::NOW_US;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, unavailable, with_timeout};
use postbox_postgres::internal::pooler::require_own_backend;
use postbox_postgres::internal::session::Session;
use std::time::Duration;
use tokio_postgres::types::ToSql;

pub(crate) const LEASE_ROW: LeaseRow<'_> =
    LeaseRow { holder: "owner", expiry: "until", in_flight: "hand", now: "clock_timestamp()" };

/// Creates lease rows for `shards` shards if the stream is new. Returns the stream's shard count in the database.
pub(crate) async fn register_stream(
    session: &Session,
    sql: &LeaseSql,
    options: &PostgresOptions,
    shards: i16,
    identity: Identity,
) -> Result<i16, SourceError> {
    let (stream, relay, begin) = (&*options.stream, &*options.relay, options.begin.map(|ago| ago.as_secs_f64()));
    let Identity { system_id, database, generation } = identity;
    let values: [&(dyn ToSql + Sync); 7] = [&stream, &shards, &begin, &relay, &system_id, &database, &generation];
    with_timeout(options.ttl, "register the stream", session.execute(&sql.register_stream, &values)).await?;
    let row = with_timeout(options.ttl, "read the stream's shards", session.query_one(&sql.shards, &[&stream])).await?;
    match (options.told, row.get(1)) {
        (Told::Nothing, true) => return Err(crate::error::sink_not_configured(stream)),
        (Told::Place, false) => {
            let name = async { session.execute(&sql.named, &[&stream]).await };
            with_timeout(options.ttl, "record that the stream has a sink", name).await?;
        }
        _ => {}
    }
    row.get::<_, Option<i16>>(0).ok_or_else(|| unavailable("the stream's lease rows were deleted"))
}

/// The message for a configured shard count that differs from the count in the database.
pub(crate) fn shard_count_mismatch(stream: &str, found: i16, configured: u16) -> String {
    format!(
        "stream {stream} has {found} shards, but the configuration specifies {configured}, which would send \
         events twice; hint: set stream.{stream}.shards = {found}, remove that key, or run `postbox reshard \
         {stream} {configured}`"
    )
}

/// Tries to acquire the lease. Returns the new epoch and the crash history, or the time that the current holder has
/// left. `previous_epoch` identifies the caller's last lease term, whose lease it may reacquire before expiry.
pub(crate) async fn acquire(
    session: &Session,
    sql: &LeaseSql,
    options: &PostgresOptions,
    owner: &str,
    previous_epoch: Option<i64>,
) -> Result<Result<(i64, Crashes), Duration>, SourceError> {
    let (stream, ttl, lacks_sink) = (&*options.stream, options.ttl.as_secs_f64(), options.told == Told::Nothing);
    let archives = options.archive.is_some();
    let values: [&(dyn ToSql + Sync); 8] =
        [&stream, &options.shard, &owner, &ttl, &options.shards, &previous_epoch, &lacks_sink, &archives];
    if let Some(row) = with_timeout(options.ttl, "acquire the lease", session.query_opt(&sql.acquire, &values)).await? {
        return Ok(Ok((row.get(0), crashes::from_columns(row.get(1), row.get(2), row.get(3)))));
    }
    let row =
        with_timeout(options.ttl, "read the lease", session.query_opt(&sql.remaining, &[&stream, &options.shard]))
            .await?;
    let remaining = row.and_then(|r| r.get::<_, Option<f64>>(0)).unwrap_or_default();
    Ok(Err(Duration::from_secs_f64(remaining)))
}

/// Makes the lease expire with its send window, if the holder has disconnected.
pub(crate) async fn shorten(
    session: &Session,
    sql: &LeaseSql,
    options: &PostgresOptions,
    owner: &str,
) -> Result<(), SourceError> {
    let values: [&(dyn ToSql + Sync); 3] = [&&*options.stream, &options.shard, &owner];
    if with_timeout(options.ttl, "check the lease's holder", session.execute(&sql.shorten, &values)).await? > 0 {
        tracing::info!(stream = %options.stream, shard = options.shard, "the lease holder has disconnected, taking over early");
    }
    Ok(())
}

/// Verifies that `session` sees this lease and has its own backend. A proxy may have routed the connection to another
/// server, such as the old primary, or to a shared backend. `settler_pid` is the backend that acquired the lease.
pub(crate) async fn require_same_server(
    session: &Session,
    settler_pid: i32,
    options: &PostgresOptions,
    owner: &str,
    epoch: i64,
) -> Result<(), SourceError> {
    let sql = format!(
        "SELECT pg_backend_pid() FROM {}.lease WHERE stream = $1 AND shard = $2 AND epoch = $3 AND owner = $4",
        quote(&options.schema)
    );
    let found = with_timeout(
        options.ttl,
        "verify the lease on another connection",
        session.query_opt(&sql, &[&&*options.stream, &options.shard, &epoch, &owner]),
    )
    .await?;
    let row = found.ok_or_else(|| {
        unavailable(
            "PostgreSQL: connections to the same URL do not see the same lease: either the URL reaches two servers, \
         or another relay has acquired the lease",
        )
    })?;
    require_own_backend(session, row.get(0), settler_pid).await
}

/// Whether an operator has paused the stream. This is never the case on a schema that cannot record a pause.
pub(crate) async fn is_paused(session: &Session, schema: &str, stream: &str) -> Result<bool, SourceError> {
    let sql = format!(
        "SELECT verb = 'pause' FROM {}.act WHERE stream = $1 AND verb IN ('pause', 'resume') ORDER BY id DESC LIMIT 1",
        quote(schema)
    );
    let row = with_timeout(STATEMENT_TIMEOUT, "read whether the stream is paused", session.query_opt(&sql, &[&stream]))
        .await?;
    Ok(row.is_some_and(|row| row.get(0)))
}

/// The statements on the `lease` table.
pub(crate) struct LeaseSql {
    pub(crate) register_stream: String,
    pub(crate) shards: String,
    pub(crate) named: String,
    pub(crate) acquire: String,
    pub(crate) remaining: String,
    shorten: String,
    pub(crate) renew: String,
    pub(crate) renew_with_window: String,
    pub(crate) suspect: String,
    pub(crate) release: String,
    /// Releases the lease after a term has failed to start. `until` tells when that was.
    pub(crate) give_up: String,
}

impl LeaseSql {
    pub(crate) fn new(schema: &str) -> LeaseSql {
        let schema = quote(schema);
        let renew = |window: &str| {
            format!(
                "UPDATE {schema}.lease SET until = clock_timestamp() + make_interval(secs => $4), error = $5{window} \
                 WHERE stream = $1 AND shard = $2 AND epoch = $3 AND until > clock_timestamp() RETURNING {NOW_US}, acts"
            )
        };
        LeaseSql {
            // A new stream that skips older events gets an initial cursor row per shard, with epoch -1. The position is
            // copied from the furthest cursor row that is at least $3 seconds old. That row saw only events committed
            // by then, so no newer event is skipped. After a rebase, every new stream skips the events of earlier
            // generations, even if it starts with the oldest event.
            register_stream: format!(
                "WITH first AS (INSERT INTO {schema}.lease (stream, shard, shards) VALUES ($1, 0, $2) ON CONFLICT DO NOTHING RETURNING shards), \
                 others AS (INSERT INTO {schema}.lease (stream, shard, shards) SELECT $1, n, shards FROM first, generate_series(1, $2::smallint - 1) n), \
                 point AS (SELECT * FROM (SELECT 1 AS n, pg_current_snapshot() AS since, pg_current_xact_id() AS xid, 0::bigint AS id_floor, \
                 coalesce((SELECT id FROM {schema}.outbox ORDER BY id DESC LIMIT 1), 0) AS max_id WHERE $3::float8 = 0 UNION ALL \
                 (SELECT 2, since, xid, id_floor, max_id FROM {schema}.cursor WHERE $3::float8 > 0 AND at <= clock_timestamp() - make_interval(secs => $3::float8) \
                 AND system_id = $5 AND database = $6 AND generation = $7 ORDER BY pg_snapshot_xmax(since) DESC, at DESC LIMIT 1) UNION ALL \
                 SELECT 3, '{EMPTY_SNAPSHOT}', pg_current_xact_id(), 0, 0 WHERE $7::smallint > 0) p ORDER BY p.n LIMIT 1) \
                 INSERT INTO {schema}.cursor (stream, shard, shards, epoch, since, xid, id_floor, max_id, events, relay, system_id, database, generation) \
                 SELECT $1, shard, $2, -1, since, xid, id_floor, max_id, 0, $4, $5, $6, $7 FROM first, point, generate_series(0, $2::smallint - 1) shard"
            ),
            shards: format!(
                "SELECT max(shards), coalesce(bool_or(named), false) FROM {schema}.lease WHERE stream = $1"
            ),
            // Records that the stream has a sink. Also revokes the lease, because its holder may be a relay without a
            // sink that is printing the events.
            named: format!(
                "UPDATE {schema}.lease SET named = true, epoch = epoch + (owner IS NOT NULL)::int, owner = NULL, until = NULL WHERE stream = $1 AND NOT named"
            ),
            // A lease that expires impossibly late was taken before the server's clock moved back, and counts as
            // expired.
            //
            // Reacquiring an unexpired lease requires both the epoch and the owner to match. The owner is not enough,
            // because all relays of a process share it, and a stopped relay may still have a request in flight. The
            // epoch is not enough, because a server that lost its last writes can issue an epoch twice.
            acquire: format!(
                "UPDATE {schema}.lease SET owner = $3, epoch = epoch + 1, until = clock_timestamp() + make_interval(secs => $4), \
                 lasts = make_interval(secs => $4), archives = $8, {} WHERE stream = $1 AND shard = $2 AND shards = $5 AND NOT ($7 AND named) \
                 AND (closed IS NULL OR closed <= clock_timestamp()) AND (until IS NULL OR until <= clock_timestamp() OR until > clock_timestamp() + 2 * lasts OR (epoch = $6 AND owner = $3)) RETURNING epoch, crashes, suspect, alone",
                count_crash_sql("(owner <> $3) IS TRUE")
            ),
            remaining: format!(
                "SELECT greatest(0, extract(epoch FROM greatest(until, closed) - clock_timestamp()))::float8 FROM {schema}.lease WHERE stream = $1 AND shard = $2"
            ),
            shorten: format!(
                "UPDATE {schema}.lease SET until = window_until WHERE stream = $1 AND shard = $2 AND {}",
                may_shorten_sql(&LEASE_ROW, "$3")
            ),
            renew: renew(""),
            renew_with_window: renew(&extend_window_sql("clock_timestamp() + make_interval(secs => $6)")),
            suspect: format!(
                "UPDATE {schema}.lease SET {} WHERE stream = $1 AND shard = $2 AND epoch = $3",
                set_in_flight_sql("$4::text", "$5::text")
            ),
            release: format!(
                "UPDATE {schema}.lease SET until = NULL, owner = NULL, error = $4 WHERE stream = $1 AND shard = $2 AND epoch = $3"
            ),
            give_up: format!(
                "UPDATE {schema}.lease SET until = clock_timestamp(), owner = NULL, error = $4 \
                 WHERE stream = $1 AND shard = $2 AND epoch = $3"
            ),
        }
    }
}
