//! Tracks the live relays of a stream, so that the engine can balance shards among them.
//!
//! A heartbeat refreshes this relay's row in the `relay` table, and reads the other relays and the shards' leases. A
//! relay with less than its share of the shards polls more often. Only the database's clock decides when a row expires.
//! The row of a relay that has disconnected is removed at once, so that the others start to acquire its shards.

use super::archiving;
use super::connections::RelayConnections;
use super::identity::verify_identity;
use super::lease::{self, LeaseSql};
use crate::config::Told;
use crate::outbox::postgres::options::PostgresOptions;
use crate::shared::presence::{self, SERVER_STARTED, is_gone_sql};
use postbox::schema::quote;
use postbox_db::internal::postgres::migrate;
use postbox_engine::{Closed, SourceError, SourceErrorKind, View};
use postbox_postgres::internal::error::{refused, with_timeout};
use postbox_postgres::internal::session::Session;
use std::sync::atomic::AtomicI16;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Row, Statement};

/// A relay's row is refreshed only when less than this fraction of its TTL remains, so that idle relays rarely write.
const REFRESH_THRESHOLD: f64 = 0.7;

/// After this time without a response, the connection is considered lost.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a stream that halts on dead events checks for them.
const HALT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// This process's membership in one stream.
pub(crate) struct Membership {
    pub(crate) options: PostgresOptions,
    connections: Arc<RelayConnections>,
    /// The configured shard count. `None` accepts the count in the database.
    shards: Option<u16>,
    /// Whether the stream halts while it has a dead event.
    pub(crate) halts: bool,
    /// The shard count last read from the database, or 0 before the first read.
    stored_shards: AtomicI16,
    lease_sql: LeaseSql,
    /// The connection whose server was verified, and the heartbeat statement prepared on it.
    verified: Mutex<Option<(Weak<Session>, Statement)>>,
}

impl Membership {
    pub(crate) fn new(connections: Arc<RelayConnections>, options: PostgresOptions, shards: Option<u16>) -> Membership {
        Membership {
            lease_sql: LeaseSql::new(&options.schema),
            options,
            connections,
            shards,
            halts: false,
            stored_shards: AtomicI16::new(0),
            verified: Mutex::default(),
        }
    }

    /// Records that this relay is alive, and returns the live relays and the owner of each shard.
    pub(crate) async fn heartbeat(&self) -> Result<View, SourceError> {
        let state_session = self.connections.state_session().await?;
        let view = self.heartbeat_on(&state_session).await;

        if view.as_ref().is_err_and(|error| error.kind != SourceErrorKind::Refused) {
            self.connections.discard_state_session(&state_session).await; // behind a proxy, it may never close
        }
        view
    }

    async fn heartbeat_on(&self, state_session: &Arc<Session>) -> Result<View, SourceError> {
        let statement = self.prepared(state_session).await?;

        let options = &self.options;
        let stream = &*options.stream;
        let ttl = options.ttl.as_secs_f64();
        // Such a relay delivers to subscribers, so it must not join a stream that has run with a sink.
        let lacks_sink = options.told == Told::Nothing;
        let parameters: [&(dyn ToSql + Sync); 6] =
            [&stream, &self.connections.owner, &ttl, &REFRESH_THRESHOLD, &self.halts, &lacks_sink];

        let heartbeat = state_session.client.query(&statement, &parameters);
        let rows = with_timeout(HEARTBEAT_TIMEOUT, "send the relay's heartbeat", heartbeat).await?;
        self.view_of(&rows)
    }

    /// Turns the rows of a heartbeat into the engine's view of the group.
    fn view_of(&self, rows: &[Row]) -> Result<View, SourceError> {
        let options = &self.options;
        let mut relays = vec![self.connections.owner.clone()];
        let mut owners = Vec::new();
        let mut halted = false;

        for row in rows {
            match HeartbeatRow::read(row) {
                HeartbeatRow::Relay(relay) => relays.push(relay),
                HeartbeatRow::Shard { owner } => owners.push(owner),
                HeartbeatRow::SinkRequired => return Err(crate::error::sink_not_configured(&options.stream)),
                HeartbeatRow::Halted => halted = true,
            }
        }
        relays.sort();

        // The view identifies relays by their index in the sorted list. `lives` is how long the engine may rely on this
        // heartbeat, and `Closed::Dividing` means that the stream is being resharded.
        let index_of = |owner: &String| relays.binary_search(owner).ok();
        let view = View {
            owners: owners.iter().map(|owner| owner.as_ref().and_then(index_of)).collect(),
            relays: relays.len(),
            me: index_of(&self.connections.owner).expect("the list includes this relay"),
            lives: if self.halts { HALT_POLL_INTERVAL } else { options.ttl.mul_f64(REFRESH_THRESHOLD) },
            closed: owners.is_empty().then_some(Closed::Dividing),
        };

        if owners.is_empty() {
            *self.verified() = None; // resharding or retired: the next heartbeat registers the stream again
        }
        self.check_shard_count(i16::try_from(view.owners.len()).unwrap_or(i16::MAX))?;

        Ok(if halted { View { owners: vec![], closed: Some(Closed::Halted), ..view } } else { view })
    }

    /// Returns the heartbeat statement. On a new connection, first verifies the database and registers the stream.
    async fn prepared(&self, state_session: &Arc<Session>) -> Result<Statement, SourceError> {
        let verified = self.verified().clone();
        if let Some((_, statement)) =
            verified.filter(|(known, _)| std::ptr::eq(known.as_ptr(), Arc::as_ptr(state_session)))
        {
            return Ok(statement);
        }

        let options = &self.options;
        migrate::require(state_session, &options.schema).await?;
        let identity = verify_identity(state_session, &options.schema).await?;

        // The shard count is checked before the first heartbeat.
        let shards = i16::try_from(self.shards.unwrap_or(1)).unwrap_or(i16::MAX);
        let stored_shards = lease::register_stream(state_session, &self.lease_sql, options, shards, identity).await?;
        self.check_shard_count(stored_shards)?;
        archiving::announce(state_session, options).await?;

        // `announce` takes this relay's advisory lock, if early takeover is supported. The server releases the lock
        // with the connection, which tells the other relays that this one has disconnected.
        let is_announced = presence::announce(state_session, &self.connections.owner).await?;

        let heartbeat = heartbeat_sql(&quote(&options.schema), is_announced);
        let statement = with_timeout(options.ttl, "prepare the heartbeat", state_session.prepare(&heartbeat)).await?;
        *self.verified() = Some((Arc::downgrade(state_session), statement.clone()));
        Ok(statement)
    }

    /// At startup, the configured shard count must match the database. After a later reshard, the relay logs a warning
    /// and adopts the new count.
    fn check_shard_count(&self, stored_shards: i16) -> Result<(), SourceError> {
        if stored_shards == 0 {
            return Ok(()); // resharding is in progress
        }

        let before = self.stored_shards.load(Relaxed);
        if let Some(configured) = self.shards
            && i32::from(configured) != i32::from(stored_shards)
            && before != stored_shards
        {
            let message = lease::shard_count_mismatch(&self.options.stream, stored_shards, configured);
            if before == 0 {
                return Err(refused(message));
            }
            tracing::warn!("{message}");
        }

        self.stored_shards.store(stored_shards, Relaxed);
        Ok(())
    }

    /// See [`postbox_engine::Group::leave`].
    pub(crate) async fn leave(&self) {
        let Ok(state_session) = self.connections.state_session().await else { return };

        let schema = quote(&self.options.schema);
        let deregister = format!("DELETE FROM {schema}.relay WHERE stream = $1 AND owner = $2");
        let stream = &*self.options.stream;
        let parameters: [(&(dyn ToSql + Sync), Type); 2] =
            [(&stream, Type::TEXT), (&self.connections.owner, Type::TEXT)];

        let delete = state_session.execute_typed(&deregister, &parameters);
        if let Err(error) = with_timeout(self.options.ttl, "leave the stream", delete).await {
            tracing::debug!(%error, "could not deregister the relay; its heartbeat will expire");
        }
    }

    fn verified(&self) -> MutexGuard<'_, Option<(Weak<Session>, Statement)>> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A row that [`heartbeat_sql`] returns, in the order of the statement's branches.
enum HeartbeatRow {
    /// Another live relay.
    Relay(String),
    /// The next shard, with the holder of its lease.
    Shard { owner: Option<String> },
    /// The stream has a sink and this relay has none, so it has not joined.
    SinkRequired,
    /// The stream has a dead event and halts.
    Halted,
}

impl HeartbeatRow {
    /// All branches of the statement share two columns. A null shard and the shard -1 mark the rows that are no shard.
    fn read(row: &Row) -> HeartbeatRow {
        let shard: Option<i16> = row.get(0);
        let owner: Option<String> = row.get(1);

        match (shard, owner) {
            (None, Some(relay)) => HeartbeatRow::Relay(relay),
            (None, None) => HeartbeatRow::Halted,
            (Some(-1), _) => HeartbeatRow::SinkRequired,
            (Some(_), owner) => HeartbeatRow::Shard { owner },
        }
    }
}

/// Refreshes this relay's row, deletes the rows of departed relays, and selects [`HeartbeatRow`]s. Most heartbeats
/// write nothing.
///
/// Parameters: stream, this relay, its TTL, `REFRESH_THRESHOLD`, whether the stream halts on dead events, and whether
/// this relay lacks a configured sink. `is_announced` says that the session holds the relay's advisory lock.
///
/// In the `lease` table, `named` records that the stream has a sink, and `closed` hides the shards during a reshard. A
/// lease that ends more than twice its duration (`lasts`) from now was taken before the clock moved back, and counts as
/// free. Only a dead original delivery (`replay = 0`) halts the stream.
fn heartbeat_sql(schema: &str, is_announced: bool) -> String {
    let has_sink = format!("SELECT FROM {schema}.lease WHERE stream = $1 AND named");
    let refresh = refresh_sql(schema, &has_sink, is_announced);
    let is_gone =
        if is_announced { is_gone_sql("owner <> $2 AND until > clock_timestamp()", "owner") } else { "false".into() };

    format!(
        "WITH lives AS (
           {refresh}
         ), gone AS (
           DELETE FROM {schema}.relay
           WHERE stream = $1
             AND owner <> $2
             AND (until < clock_timestamp() - interval '1 hour' OR {is_gone})
           RETURNING owner
         )
         SELECT NULL::smallint AS shard, owner
         FROM {schema}.relay
         WHERE stream = $1
           AND owner <> $2
           AND until > clock_timestamp()
           AND owner <> ALL (ARRAY(SELECT owner FROM gone))
         UNION ALL (
           SELECT shard, CASE WHEN until > clock_timestamp() AND until <= clock_timestamp() + 2 * lasts THEN owner END
           FROM {schema}.lease
           WHERE stream = $1 AND (closed IS NULL OR closed <= clock_timestamp())
           ORDER BY shard
         )
         UNION ALL
         SELECT (-1)::smallint, NULL
         WHERE $6 AND EXISTS ({has_sink})
         UNION ALL
         SELECT NULL, NULL
         WHERE $5 AND EXISTS (
           SELECT FROM {schema}.held h
           WHERE stream = $1 AND state = 'dead' AND replay = 0
             AND EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = h.id)
         )"
    )
}

/// Writes this relay's row, unless it is still fresh, or the relay lacks the sink that the stream has. An announced
/// relay also stores which server has its lock.
fn refresh_sql(schema: &str, has_sink: &str, is_announced: bool) -> String {
    let started_column = if is_announced { ", server_started" } else { "" };
    let started_value = if is_announced { format!(", {SERVER_STARTED}") } else { String::new() };
    let set_started = if is_announced { ", server_started = excluded.server_started" } else { "" };

    format!(
        "INSERT INTO {schema}.relay (stream, owner, until{started_column})
         SELECT $1, $2, clock_timestamp() + make_interval(secs => $3){started_value}
         WHERE NOT ($6 AND EXISTS ({has_sink}))
           AND NOT EXISTS (
             SELECT FROM {schema}.relay
             WHERE stream = $1 AND owner = $2 AND until > clock_timestamp() + make_interval(secs => $3 * $4::float8)
           )
         ON CONFLICT (stream, owner) DO UPDATE
         SET until = excluded.until{set_started}"
    )
}
