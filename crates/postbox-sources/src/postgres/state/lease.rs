//! The lease on a stream's shard: one row, taken under a new epoch, which fences all that its holder writes. The
//! database's clock alone decides when it ends; the relay counts its own time from before it asked.

use super::cursor::EMPTY_SNAPSHOT;
use super::identity::Identity;
use crate::Told;
use crate::crashes::{self, counted, suspected};
use crate::postgres::connection::clock::NOW_US;
use crate::postgres::connection::error::{unavailable, with_timeout};
use crate::postgres::connection::session::{Session, require_own_backend};
use crate::postgres::options::PostgresOptions;
use postbox::schema::quote;
use postbox_engine::{Crashes, SourceError};
use std::time::Duration;
use tokio_postgres::types::ToSql;

/// Makes the stream's lease rows where there are none, for so many shards, and says how many there are.
pub(crate) async fn register_stream(
    session: &Session,
    sql: &LeaseSql,
    options: &PostgresOptions,
    shards: i16,
    here: Identity,
) -> Result<i16, SourceError> {
    let (stream, relay, begin) = (&*options.stream, &*options.relay, options.begin.map(|ago| ago.as_secs_f64()));
    let Identity { system_id, database, generation } = here;
    let values: [&(dyn ToSql + Sync); 7] = [&stream, &shards, &begin, &relay, &system_id, &database, &generation];
    with_timeout(options.ttl, "enrol the stream", session.execute(&sql.register_stream, &values)).await?;
    let row = with_timeout(options.ttl, "read the stream's shards", session.query_one(&sql.shards, &[&stream])).await?;
    match (options.told, row.get(1)) {
        (Told::Nothing, true) => return Err(crate::error::sink_not_configured(stream)),
        (Told::Place, false) => {
            let name = async { session.execute(&sql.named, &[&stream]).await };
            with_timeout(options.ttl, "write down that its events have a place", name).await?;
        }
        _ => {}
    }
    row.get::<_, Option<i16>>(0).ok_or_else(|| unavailable("the stream's lease rows are gone"))
}

/// What is wrong where the configuration has another number of shards than the stream.
pub(crate) fn shard_count_mismatch(stream: &str, found: i16, configured: u16) -> String {
    format!(
        "stream {stream} is divided into {found} shards, and the configuration says {configured}: two counts would send events twice. \
         Set stream.{stream}.shards = {found} (or leave the key out), or divide the stream anew: postbox reshard {stream} {configured}"
    )
}

/// The new epoch, and what the row tells of earlier relays; or for how long the holder still has it. `mine`: the epoch
/// of the last tenure, which may be prolonged before its lease ends.
pub(crate) async fn acquire(
    session: &Session,
    sql: &LeaseSql,
    options: &PostgresOptions,
    owner: &str,
    mine: Option<i64>,
) -> Result<Result<(i64, Crashes), Duration>, SourceError> {
    let (stream, ttl, prints) = (&*options.stream, options.ttl.as_secs_f64(), options.told == Told::Nothing);
    let archives = options.archive.is_some();
    let values: [&(dyn ToSql + Sync); 8] =
        [&stream, &options.shard, &owner, &ttl, &options.shards, &mine, &prints, &archives];
    if let Some(row) = with_timeout(options.ttl, "take the lease", session.query_opt(&sql.acquire, &values)).await? {
        return Ok(Ok((row.get(0), crashes::read(row.get(1), row.get(2), row.get(3)))));
    }
    let row =
        with_timeout(options.ttl, "read the lease", session.query_opt(&sql.remaining, &[&stream, &options.shard]))
            .await?;
    let remaining = row.and_then(|r| r.get::<_, Option<f64>>(0)).unwrap_or_default();
    Ok(Err(Duration::from_secs_f64(remaining)))
}

/// A proxy in front may have sent this connection to another server, such as the old primary, or may give it none of its
/// own. `settler`: the process id of the session that took the lease.
pub(crate) async fn require_same_server(
    session: &Session,
    settler: i32,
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
        "find the lease on the reading connection",
        session.query_opt(&sql, &[&&*options.stream, &options.shard, &epoch, &owner]),
    )
    .await?;
    let row = found.ok_or_else(|| {
        unavailable("PostgreSQL: connections to the same URL do not see the same lease: two servers answer there, or another relay was quicker")
    })?;
    require_own_backend(session, row.get(0), settler).await
}

/// The statements of the lease.
pub(crate) struct LeaseSql {
    pub(crate) register_stream: String,
    pub(crate) shards: String,
    pub(crate) named: String,
    pub(crate) acquire: String,
    pub(crate) remaining: String,
    pub(crate) renew: String,
    pub(crate) suspect: String,
    pub(crate) release: String,
}

impl LeaseSql {
    pub(crate) fn new(schema: &str) -> LeaseSql {
        let schema = quote(schema);
        LeaseSql {
            // A new stream that is not to begin with the oldest event: all its shards have passed what is older, under the epoch -1.
            // A cursor row of that age saw only what had committed by then, so that nothing younger is left out; the furthest one leaves most out.
            // After a rebase even one that begins with the oldest event has passed those of the generations before.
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
            // A relay without a sink may be at work, which prints what is meant for the place: it ends with that.
            named: format!(
                "UPDATE {schema}.lease SET named = true, epoch = epoch + (owner IS NOT NULL)::int, owner = NULL, until = NULL WHERE stream = $1 AND NOT named"
            ),
            // A lease that ends later than one can is from before the server's clock went back. Its own is the one of the epoch that this
            // log took last: the owner's name is that of all relays of a process, and one that was stopped may still have a call on its way.
            // Both, since a server that lost its last writes gives an epoch twice.
            acquire: format!(
                "UPDATE {schema}.lease SET owner = $3, epoch = epoch + 1, until = clock_timestamp() + make_interval(secs => $4), \
                 lasts = make_interval(secs => $4), archives = $8, {} WHERE stream = $1 AND shard = $2 AND shards = $5 AND NOT ($7 AND named) \
                 AND (closed IS NULL OR closed <= clock_timestamp()) AND (until IS NULL OR until <= clock_timestamp() OR until > clock_timestamp() + 2 * lasts OR (epoch = $6 AND owner = $3)) RETURNING epoch, crashes, suspect, alone",
                counted("(owner <> $3) IS TRUE")
            ),
            remaining: format!(
                "SELECT greatest(0, extract(epoch FROM greatest(until, closed) - clock_timestamp()))::float8 FROM {schema}.lease WHERE stream = $1 AND shard = $2"
            ),
            renew: format!(
                "UPDATE {schema}.lease SET until = clock_timestamp() + make_interval(secs => $4), error = $5 \
                 WHERE stream = $1 AND shard = $2 AND epoch = $3 AND until > clock_timestamp() RETURNING {NOW_US}, acts"
            ),
            suspect: format!(
                "UPDATE {schema}.lease SET {} WHERE stream = $1 AND shard = $2 AND epoch = $3",
                suspected("$4::text", "$5::text")
            ),
            release: format!(
                "UPDATE {schema}.lease SET until = NULL, owner = NULL, error = $4 WHERE stream = $1 AND shard = $2 AND epoch = $3"
            ),
        }
    }
}
