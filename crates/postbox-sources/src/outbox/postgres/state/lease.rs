//! Registers streams and acquires the lease on a shard, which is one row of the `lease` table.
//!
//! Each acquisition increments the epoch, which fences all of the holder's writes. Only the database's clock decides
//! when a lease expires. To be safe, the relay measures the lease from before it sent the request.
//!
//! For early takeover, a standby shortens the lease of a disconnected holder to the end of that holder's send window.
//! The send window is a second, shorter deadline (`window_until`), after which the holder has no send in flight.
//!
//! A tenant takes its lease for each turn. So the statements name their parameters' types, which saves preparing them.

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
use tokio_postgres::types::{ToSql, Type};

/// The columns of the `lease` table that early takeover reads. `hand` is the only event in flight during poison
/// isolation, which finds an event that crashes relays.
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
    let stream = &*options.stream;
    let relay = &*options.relay;
    let begin = options.begin.map(|ago| ago.as_secs_f64());
    let Identity { system_id, database, generation } = identity;
    let parameters: [(&(dyn ToSql + Sync), Type); 7] = [
        (&stream, Type::TEXT),
        (&shards, Type::INT2),
        (&begin, Type::FLOAT8),
        (&relay, Type::TEXT),
        (&system_id, Type::INT8),
        (&database, Type::OID),
        (&generation, Type::INT2),
    ];
    with_timeout(options.ttl, "register the stream", session.execute_typed(&sql.register_stream, &parameters)).await?;

    let read_shards = session.query_typed_one(&sql.shards, &parameters[..1]);
    let row = with_timeout(options.ttl, "read the stream's shards", read_shards).await?;
    let stored_shards: Option<i16> = row.get(0);
    let has_sink: bool = row.get(1);

    // `Told::Place` means that this relay has a configured sink. With `Told::Nothing` it would give the events to
    // subscribers, and record them as published although they were meant for the stream's sink.
    if options.told == Told::Nothing && has_sink {
        return Err(crate::error::sink_not_configured(stream));
    }
    if options.told == Told::Place && !has_sink {
        let action = "record that the stream has a sink";
        with_timeout(options.ttl, action, session.execute(&sql.record_sink, &[&stream])).await?;
    }

    stored_shards.ok_or_else(|| unavailable("the stream's lease rows were deleted"))
}

/// The message for a configured shard count that differs from the count in the database.
pub(crate) fn shard_count_mismatch(stream: &str, found: i16, configured: u16) -> String {
    format!(
        "stream {stream} has {found} shards, but the configuration specifies {configured}, which would send \
         events twice; hint: set stream.{stream}.shards = {found}, remove that key, or run `postbox reshard \
         {stream} {configured}`"
    )
}

/// The outcome of an attempt to acquire a lease.
pub(crate) enum Acquisition {
    Acquired {
        epoch: i64,
        /// The crashes of earlier holders, and the event blamed for them. See `shared::crashes`.
        crashes: Crashes,
    },
    /// The lease is not available. `remaining` is the time that its holder has left.
    Held { remaining: Duration },
}

/// Tries to acquire the lease. `previous_epoch` identifies the caller's last lease term, whose lease it may reacquire
/// before expiry.
pub(crate) async fn acquire(
    session: &Session,
    sql: &LeaseSql,
    options: &PostgresOptions,
    owner: &str,
    previous_epoch: Option<i64>,
) -> Result<Acquisition, SourceError> {
    let stream = &*options.stream;
    let ttl = options.ttl.as_secs_f64();
    let lacks_sink = options.told == Told::Nothing;
    let archives = options.archive.is_some();
    let has_sink = options.told == Told::Place;
    let parameters: [(&(dyn ToSql + Sync), Type); 9] = [
        (&stream, Type::TEXT),
        (&options.shard, Type::INT2),
        (&owner, Type::TEXT),
        (&ttl, Type::FLOAT8),
        (&options.shards, Type::INT2),
        (&previous_epoch, Type::INT8),
        (&lacks_sink, Type::BOOL),
        (&archives, Type::BOOL),
        (&has_sink, Type::BOOL),
    ];

    let acquired =
        with_timeout(options.ttl, "acquire the lease", session.query_typed_opt(&sql.acquire, &parameters)).await?;
    if let Some(row) = acquired {
        let crashes = crashes::from_columns(row.get("crashes"), row.get("suspect"), row.get("alone"));
        return Ok(Acquisition::Acquired { epoch: row.get("epoch"), crashes });
    }

    let parameters: [&(dyn ToSql + Sync); 2] = [&stream, &options.shard];
    let row = with_timeout(options.ttl, "read the lease", session.query_opt(&sql.remaining, &parameters)).await?;
    let seconds = row.and_then(|row| row.get::<_, Option<f64>>(0)).unwrap_or_default();
    Ok(Acquisition::Held { remaining: Duration::from_secs_f64(seconds) })
}

/// Makes the lease expire with its send window, if the holder has disconnected.
pub(crate) async fn shorten(
    session: &Session,
    sql: &LeaseSql,
    options: &PostgresOptions,
    owner: &str,
) -> Result<(), SourceError> {
    let stream = &*options.stream;
    let parameters: [(&(dyn ToSql + Sync), Type); 3] =
        [(&stream, Type::TEXT), (&options.shard, Type::INT2), (&owner, Type::TEXT)];

    let shorten = session.execute_typed(&sql.shorten, &parameters);
    let shortened = with_timeout(options.ttl, "check the lease's holder", shorten).await?;
    if shortened > 0 {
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
    let schema = quote(&options.schema);
    let find_lease = format!(
        "SELECT pg_backend_pid()
         FROM {schema}.lease
         WHERE stream = $1 AND shard = $2 AND epoch = $3 AND owner = $4"
    );
    let stream = &*options.stream;
    let parameters: [(&(dyn ToSql + Sync), Type); 4] =
        [(&stream, Type::TEXT), (&options.shard, Type::INT2), (&epoch, Type::INT8), (&owner, Type::TEXT)];

    let query = session.query_typed_opt(&find_lease, &parameters);
    let found = with_timeout(options.ttl, "verify the lease on another connection", query).await?;
    let row = found.ok_or_else(|| {
        unavailable(
            "PostgreSQL: connections to the same URL do not see the same lease: either the URL reaches two servers, \
             or another relay has acquired the lease",
        )
    })?;

    let backend_pid = row.get(0);
    require_own_backend(session, backend_pid, settler_pid)
}

/// Whether an operator has paused the stream.
pub(crate) async fn is_paused(session: &Session, schema: &str, stream: &str) -> Result<bool, SourceError> {
    let schema = quote(schema);
    let last_is_pause = format!(
        "SELECT verb = 'pause'
         FROM {schema}.act
         WHERE stream = $1 AND verb IN ('pause', 'resume')
         ORDER BY id DESC
         LIMIT 1"
    );

    let action = "read whether the stream is paused";
    let parameters: [(&(dyn ToSql + Sync), Type); 1] = [(&stream, Type::TEXT)];
    let row = with_timeout(STATEMENT_TIMEOUT, action, session.query_typed_opt(&last_is_pause, &parameters)).await?;
    Ok(row.is_some_and(|row| row.get(0)))
}

/// The statements on the `lease` table. In all of them, $1 is the stream.
///
/// The lease expires at `until`, and `lasts` is its duration. Nobody may acquire it before `closed`, which a reshard
/// sets. `named` records that the stream has a sink, and `archives` that the holder archives expired events. `acts` is
/// the number of the stream's newest admin operation.
pub(crate) struct LeaseSql {
    register_stream: String,
    /// Selects the stream's shard count, and whether the stream has a sink.
    shards: String,
    record_sink: String,
    acquire: String,
    /// Selects the seconds until the shard can be acquired.
    remaining: String,
    shorten: String,
    pub(crate) renew: String,
    pub(crate) renew_with_window: String,
    /// Records the only event in flight during poison isolation.
    pub(crate) suspect: String,
    pub(crate) release: String,
    /// Releases the lease after a term has failed to start. `until` tells when that was.
    pub(crate) give_up: String,
}

impl LeaseSql {
    pub(crate) fn new(schema: &str) -> LeaseSql {
        let schema = quote(schema);
        let may_shorten = may_shorten_sql(&LEASE_ROW, "$3");
        let extend_window = extend_window_sql("clock_timestamp() + make_interval(secs => $7)");
        let set_in_flight = set_in_flight_sql("$4::text", "$5::text");

        LeaseSql {
            register_stream: register_stream_sql(&schema),
            shards: format!(
                "SELECT max(shards), coalesce(bool_or(named), false)
                 FROM {schema}.lease
                 WHERE stream = $1"
            ),
            record_sink: record_sink_sql(&schema),
            acquire: acquire_sql(&schema),
            remaining: format!(
                "SELECT greatest(0, extract(epoch FROM greatest(until, closed) - clock_timestamp()))::float8
                 FROM {schema}.lease
                 WHERE stream = $1 AND shard = $2"
            ),
            shorten: format!(
                "UPDATE {schema}.lease
                 SET until = window_until
                 WHERE stream = $1 AND shard = $2 AND {may_shorten}"
            ),
            renew: renew_sql(&schema, ""),
            renew_with_window: renew_sql(&schema, &extend_window),
            suspect: format!(
                "UPDATE {schema}.lease
                 SET {set_in_flight}
                 WHERE stream = $1 AND shard = $2 AND epoch = $3"
            ),
            release: format!(
                "UPDATE {schema}.lease
                 SET until = NULL, owner = NULL, error = $4, retention_error = $5
                 WHERE stream = $1 AND shard = $2 AND epoch = $3"
            ),
            give_up: format!(
                "UPDATE {schema}.lease
                 SET until = clock_timestamp(), owner = NULL, error = $4
                 WHERE stream = $1 AND shard = $2 AND epoch = $3"
            ),
        }
    }
}

/// Creates the lease rows of a new stream with $2 shards. Does nothing if shard 0 exists.
///
/// A new stream that skips older events also gets an initial cursor row per shard, with epoch -1. Its position,
/// `point`, is the first of these that applies:
///
/// 1. The current snapshot, if the stream starts now ($3 is 0).
/// 2. The furthest cursor row that is at least $3 seconds old. That row saw only events committed by then, so no newer
///    event is skipped.
/// 3. The empty snapshot, after a rebase. Every new stream then skips the events of earlier generations, even if it
///    starts with the oldest event.
///
/// $3 is `options.begin` in seconds, or null to start with the oldest event. $7 is the generation of partitions, which
/// is above 0 once the outbox was rebased onto another cluster.
fn register_stream_sql(schema: &str) -> String {
    format!(
        "WITH first AS (
           INSERT INTO {schema}.lease (stream, shard, shards)
           VALUES ($1, 0, $2)
           ON CONFLICT DO NOTHING
           RETURNING shards
         ), others AS (
           INSERT INTO {schema}.lease (stream, shard, shards)
           SELECT $1, n, shards
           FROM first, generate_series(1, $2::smallint - 1) n
         ), point AS (
           SELECT *
           FROM (
             SELECT 1 AS n, pg_current_snapshot() AS since, pg_current_xact_id() AS xid, 0::bigint AS id_floor,
               coalesce((SELECT id FROM {schema}.outbox ORDER BY id DESC LIMIT 1), 0) AS max_id
             WHERE $3::float8 = 0
             UNION ALL (
               SELECT 2, since, xid, id_floor, max_id
               FROM {schema}.cursor
               WHERE $3::float8 > 0
                 AND at <= clock_timestamp() - make_interval(secs => $3::float8)
                 AND generation = $7
               ORDER BY pg_snapshot_xmax(since) DESC, at DESC
               LIMIT 1
             )
             UNION ALL
             SELECT 3, '{EMPTY_SNAPSHOT}', pg_current_xact_id(), 0, 0
             WHERE $7::smallint > 0
           ) p
           ORDER BY p.n
           LIMIT 1
         )
         INSERT INTO {schema}.cursor (
           stream, shard, shards, epoch, since, xid, id_floor, max_id, events, relay, system_id, database, generation
         )
         SELECT $1, shard, $2, -1, since, xid, id_floor, max_id, 0, $4, $5, $6, $7
         FROM first, point, generate_series(0, $2::smallint - 1) shard"
    )
}

/// Records that the stream has a sink. Also revokes the lease, because its holder may be a relay without a sink that is
/// printing the events.
fn record_sink_sql(schema: &str) -> String {
    format!(
        "UPDATE {schema}.lease
         SET named = true, epoch = epoch + (owner IS NOT NULL)::int, owner = NULL, until = NULL
         WHERE stream = $1 AND NOT named"
    )
}

/// Gives the lease to the owner $3 for $4 seconds, if it is free. A relay without a sink ($7) cannot acquire a stream
/// that has one. A relay with a sink ($9) records that again, because the last holder may just have taken the stream back.
///
/// A lease that expires impossibly late was taken before the server's clock moved back, and counts as expired.
///
/// Reacquiring an unexpired lease requires both the epoch ($6) and the owner to match. The owner is not enough, because
/// all relays of a process share it, and a stopped relay may still have a request in flight. The epoch is not enough,
/// because a server that lost its last writes can issue an epoch twice.
fn acquire_sql(schema: &str) -> String {
    let count_crash = count_crash_sql("(owner <> $3) IS TRUE");

    format!(
        "UPDATE {schema}.lease
         SET owner = $3,
           epoch = epoch + 1,
           until = clock_timestamp() + make_interval(secs => $4),
           lasts = make_interval(secs => $4),
           archives = archives OR $8,
           named = named OR $9,
           {count_crash}
         WHERE stream = $1 AND shard = $2 AND shards = $5
           AND NOT ($7 AND named)
           AND (closed IS NULL OR closed <= clock_timestamp())
           AND (
             until IS NULL
             OR until <= clock_timestamp()
             OR until > clock_timestamp() + 2 * lasts
             OR (epoch = $6 AND owner = $3)
           )
         RETURNING epoch, crashes, suspect, alone"
    )
}

/// Extends an unexpired lease to $4 seconds from now. `extend_window` has further assignments, each after a comma.
fn renew_sql(schema: &str, extend_window: &str) -> String {
    format!(
        "UPDATE {schema}.lease
         SET until = clock_timestamp() + make_interval(secs => $4), error = $5, retention_error = $6{extend_window}
         WHERE stream = $1 AND shard = $2 AND epoch = $3 AND until > clock_timestamp()
         RETURNING {NOW_US}, acts"
    )
}
