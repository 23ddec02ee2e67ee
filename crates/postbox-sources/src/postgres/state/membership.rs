//! The relays of one stream on PostgreSQL: a row for each that lives, beside the leases of its shards. Whoever serves less than
//! its share looks often; the database's clock alone says who lives.

use super::connections::RelayConnections;
use super::identity::verify_identity;
use super::lease::{self, LeaseSql};
use crate::Told;
use crate::postgres::connection::error::{refused, with_timeout};
use crate::postgres::connection::session::Session;
use crate::postgres::options::PostgresOptions;
use crate::postgres::schema::migrate;
use postbox::schema::quote;
use postbox_engine::{Closed, SourceError, SourceErrorKind, View};
use std::sync::atomic::AtomicI16;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio_postgres::Statement;

/// How much of its time a relay's row may have lost before it is written anew: idle relays write little.
const LIVES_LEAST: f64 = 0.7;

/// What takes longer has no answer.
const LOOK_MAX: Duration = Duration::from_secs(10);

/// A stream that halts looks so often whether it must.
const HALTS_WITHIN: Duration = Duration::from_millis(500);

/// One process's part in one stream.
pub(crate) struct Membership {
    pub(crate) options: PostgresOptions,
    connections: Arc<RelayConnections>,
    /// What the configuration says; without it, whatever the database has.
    shards: Option<u16>,
    /// While an event is dead, nobody serves the stream.
    pub(crate) halts: bool,
    /// As the last look had it; zero before the first.
    found: AtomicI16,
    sql: MembershipSql,
    lease_sql: LeaseSql,
    /// The connection whose server was examined, and the look prepared there.
    examined: Mutex<Option<(Weak<Session>, Statement)>>,
}

impl Membership {
    pub(crate) fn new(connections: Arc<RelayConnections>, options: PostgresOptions, shards: Option<u16>) -> Membership {
        Membership {
            sql: MembershipSql::new(&options.schema),
            lease_sql: LeaseSql::new(&options.schema),
            options,
            connections,
            shards,
            halts: false,
            found: AtomicI16::new(0),
            examined: Mutex::default(),
        }
    }

    /// Records that this relay is alive, and returns the live relays and the owner of each shard.
    pub(crate) async fn heartbeat(&self) -> Result<View, SourceError> {
        let state_session = self.connections.state_session().await?;
        let view = self.heartbeat_on(&state_session).await;
        if view.as_ref().is_err_and(|error| error.kind != SourceErrorKind::Refused) {
            self.connections.discard_state_session(&state_session).await; // nothing else may ever end it, as behind a proxy
        }
        view
    }

    async fn heartbeat_on(&self, state_session: &Arc<Session>) -> Result<View, SourceError> {
        let (statement, o) = (self.prepared(state_session).await?, &self.options);
        let (stream, ttl) = (&*o.stream, o.ttl.as_secs_f64());
        let rows = with_timeout(
            LOOK_MAX,
            "look who works for the stream",
            state_session.query(
                &statement,
                &[&stream, &self.connections.owner, &ttl, &LIVES_LEAST, &self.halts, &(o.told == Told::Nothing)],
            ),
        )
        .await?;
        let (mut relays, mut owners, mut halted) = (vec![self.connections.owner.clone()], Vec::new(), false);
        for row in &rows {
            match (row.get::<_, Option<i16>>(0), row.get::<_, Option<String>>(1)) {
                (None, Some(relay)) => relays.push(relay),
                (None, None) => halted = true,
                (Some(-1), _) => return Err(crate::error::sink_not_configured(stream)),
                (Some(_), owner) => owners.push(owner),
            }
        }
        relays.sort();
        let place = |owner: &String| relays.binary_search(owner).ok();
        let view = View {
            owners: owners.iter().map(|owner| owner.as_ref().and_then(place)).collect(),
            relays: relays.len(),
            me: place(&self.connections.owner).expect("it is among them"),
            lives: if self.halts { HALTS_WITHIN } else { o.ttl.mul_f64(LIVES_LEAST) },
            closed: owners.is_empty().then_some(Closed::Dividing),
        };
        if owners.is_empty() {
            *self.examined() = None; // being divided, or retired under us: then it is enrolled anew
        }
        self.agree(i16::try_from(view.owners.len()).unwrap_or(i16::MAX))?;
        Ok(if halted { View { owners: vec![], closed: Some(Closed::Halted), ..view } } else { view })
    }

    /// The look, on a connection whose server may be trusted.
    async fn prepared(&self, state_session: &Arc<Session>) -> Result<Statement, SourceError> {
        let examined = self.examined().clone();
        if let Some((_, statement)) =
            examined.filter(|(known, _)| std::ptr::eq(known.as_ptr(), Arc::as_ptr(state_session)))
        {
            return Ok(statement);
        }
        let o = &self.options;
        migrate::require(state_session, &o.schema).await?;
        let here = verify_identity(state_session, &o.schema).await?;
        let shards = i16::try_from(self.shards.unwrap_or(1)).unwrap_or(i16::MAX);
        self.agree(lease::register_stream(state_session, &self.lease_sql, o, shards, here).await?)?; // before it counts as living
        let statement = with_timeout(o.ttl, "prepare to look", state_session.prepare(&self.sql.heartbeat)).await?;
        *self.examined() = Some((Arc::downgrade(state_session), statement.clone()));
        Ok(statement)
    }

    /// The configured number of shards must be the stream's when a relay begins. Divided anew while relays run, they follow.
    fn agree(&self, found: i16) -> Result<(), SourceError> {
        if found == 0 {
            return Ok(()); // it is being divided anew
        }
        let before = self.found.load(Relaxed);
        let configured = self.shards.filter(|shards| i32::from(*shards) != i32::from(found));
        if let (Some(configured), true) = (configured, before != found) {
            let told = lease::shard_count_mismatch(&self.options.stream, found, configured);
            if before == 0 {
                return Err(refused(told));
            }
            tracing::warn!("{told}");
        }
        self.found.store(found, Relaxed);
        Ok(())
    }

    /// See [`postbox_engine::Group::leave`].
    pub(crate) async fn leave(&self) {
        let Ok(state_session) = self.connections.state_session().await else { return };
        let stream = &*self.options.stream;
        let left = async { state_session.execute(&self.sql.leave, &[&stream, &self.connections.owner]).await };
        if let Err(error) = with_timeout(self.options.ttl, "leave the stream", left).await {
            tracing::debug!(%error, "it counts as dead in a while");
        }
    }

    fn examined(&self) -> MutexGuard<'_, Option<(Weak<Session>, Statement)>> {
        self.examined.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The statements on the relays that share a stream.
struct MembershipSql {
    heartbeat: String,
    leave: String,
}

impl MembershipSql {
    fn new(schema: &str) -> MembershipSql {
        let schema = quote(schema);
        let named = format!("SELECT FROM {schema}.lease WHERE stream = $1 AND named");
        MembershipSql {
            // First the other relays, then the shards in their order. Most looks write nothing. $6: it would print events that have
            // a place by now, and is none of those that share them.
            heartbeat: format!(
                "WITH lives AS (INSERT INTO {schema}.relay (stream, owner, until) SELECT $1, $2, clock_timestamp() + make_interval(secs => $3) \
                 WHERE NOT ($6 AND EXISTS ({named})) AND NOT EXISTS (SELECT FROM {schema}.relay WHERE stream = $1 AND owner = $2 AND until > clock_timestamp() + make_interval(secs => $3 * $4::float8)) \
                 ON CONFLICT (stream, owner) DO UPDATE SET until = excluded.until), \
                 gone AS (DELETE FROM {schema}.relay WHERE stream = $1 AND owner <> $2 AND until < clock_timestamp() - interval '1 hour') \
                 SELECT NULL::smallint AS shard, owner FROM {schema}.relay WHERE stream = $1 AND owner <> $2 AND until > clock_timestamp() \
                 UNION ALL (SELECT shard, CASE WHEN until > clock_timestamp() AND until <= clock_timestamp() + 2 * lasts THEN owner END \
                 FROM {schema}.lease WHERE stream = $1 AND (closed IS NULL OR closed <= clock_timestamp()) ORDER BY shard) \
                 UNION ALL SELECT (-1)::smallint, NULL WHERE $6 AND EXISTS ({named}) \
                 UNION ALL SELECT NULL, NULL WHERE $5 AND EXISTS (SELECT FROM {schema}.held h WHERE stream = $1 AND state = 'dead' AND replay = 0 \
                 AND EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = h.id))"
            ),
            leave: format!("DELETE FROM {schema}.relay WHERE stream = $1 AND owner = $2"),
        }
    }
}
