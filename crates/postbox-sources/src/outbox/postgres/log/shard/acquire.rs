//! Acquires a shard's lease and begins a lease term: verifies the outbox, loads the cursor and starts the term's tasks.

use super::{ActiveTerm, PostgresLog, lock};
use crate::outbox::postgres::log::pacing;
use crate::outbox::postgres::log::read_sql::ReadSql;
use crate::outbox::postgres::log::reader::{Reader, ReaderContext};
use crate::outbox::postgres::log::shared_reader::{PendingJoin, SharingKey};
use crate::outbox::postgres::retention;
use crate::outbox::postgres::schema::layout;
use crate::outbox::postgres::state::identity::{Identity, verify_identity};
use crate::outbox::postgres::state::lease::{self, Acquisition};
use crate::outbox::postgres::state::settle::{self, LeaseTerm, SettleSql};
use crate::outbox::postgres::state::{cursor, orphans};
use crate::shared::presence;
use crate::shared::schedules::Publisher;
use postbox_db::internal::postgres::migrate;
use postbox_db::internal::sql::Connection;
use postbox_engine::{Crashes, Log, SourceError};
use postbox_postgres::internal::clock;
use postbox_postgres::internal::error::{refused, unavailable, with_timeout};
use postbox_postgres::internal::session::{Role, Session, connect};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicUsize};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_postgres::types::ToSql;

/// The default of `source.poll_interval` on a shared session, where the server plans each poll again.
const POOLED_INTERVAL: Duration = Duration::from_millis(25);

impl PostgresLog {
    /// Ends the current term, if any, and tries to begin a new one. The inner result is `Ok` with the duration of the
    /// acquired lease, or `Err` with the time that its holder has left.
    pub(super) async fn try_acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        self.end_term();

        // One reader can read for several shards of this process. The announcement makes it wait briefly for this one.
        let pending_join = self.resources.coordinator(&self.options.stream).announce_join();
        let (settler, identity) = self.settler().await?;
        let own_epoch = *lock(&self.acquired_epoch);
        let owner = &self.resources.connections.owner;

        // If the holder has disconnected, make its lease expire as soon as it can no longer be sending.
        if self.allows_early_takeover() {
            lease::shorten(&settler, &self.lease_sql, &self.options, owner).await?;
        }

        match lease::acquire(&settler, &self.lease_sql, &self.options, owner, own_epoch).await? {
            Acquisition::Held { remaining } => {
                self.replace_epoch(None);
                *lock(&self.standby) = Some(Box::new((settler, identity)));
                Ok(Err(remaining))
            }
            Acquisition::Acquired { epoch, crashes } => {
                self.replace_epoch(Some(epoch));
                let settler = Arc::new(settler);

                match Box::pin(self.begin_term(settler.clone(), identity, epoch, crashes, pending_join)).await {
                    Ok(term) => {
                        *lock(&self.term) = Some(Arc::new(term));
                        Ok(Ok(self.options.ttl))
                    }
                    Err(error) => {
                        self.give_up(&settler, epoch, &error).await;
                        Err(error)
                    }
                }
            }
        }
    }

    /// Returns a verified settle connection, which writes the lease and the cursor. It is reused between attempts to
    /// acquire the lease. Opening a new one also registers the stream, and takes the advisory lock that shows other
    /// relays that this one is still connected.
    pub(super) async fn settler(&self) -> Result<(Session, Identity), SourceError> {
        let kept = lock(&self.standby).take();
        if let Some(kept) = kept.filter(|kept| !kept.0.is_closed()) {
            return Ok(*kept);
        }

        let options = &self.options;
        let session = connect(&options.url, Role::Settler).await?;
        migrate::require(&session, &options.schema).await?;
        let identity = verify_identity(&session, &options.schema).await?;

        let shards = lease::register_stream(&session, &self.lease_sql, options, options.shards, identity).await?;
        if shards != options.shards || options.shard >= shards {
            return Err(refused(lease::shard_count_mismatch(&options.stream, shards, options.shards.unsigned_abs())));
        }

        let is_announced = presence::announce(&session, &self.resources.connections.owner).await?;
        self.early_takeover.store(is_announced, Relaxed);

        Ok((session, identity))
    }

    /// Releases the lease of a term that failed to start, if the database allows, so that another relay can try.
    async fn give_up(&self, settler: &Session, epoch: i64, error: &SourceError) {
        let stream = &*self.options.stream;
        let parameters: [&(dyn ToSql + Sync); 4] = [&stream, &self.options.shard, &epoch, &error.message];

        let give_up = settler.execute(&self.lease_sql.give_up, &parameters);
        let _ = with_timeout(self.options.ttl, "release the lease", give_up).await;
    }

    /// Loads the cursor and starts the tasks of a lease term.
    async fn begin_term(
        &self,
        settler: Arc<Session>,
        identity: Identity,
        epoch: i64,
        crashes: Crashes,
        pending_join: PendingJoin,
    ) -> Result<ActiveTerm, SourceError> {
        let options = &self.options;
        let connections = &self.resources.connections;
        let generation = identity.generation;

        // `pin` verifies the outbox's definition. A generation is a set of partitions, and `postbox rebase` starts a
        // new one. `identity` was read when the connection was opened, which may be long ago.
        let layout = layout::pin(&settler, &options.schema).await?;
        if layout.generation != generation {
            return Err(unavailable("PostgreSQL: the outbox was rebased while this relay was on standby"));
        }

        let settle_sql = SettleSql::new(&options.schema);
        let statements =
            settle::prepare(&settler, &settle_sql, &self.lease_sql, self.allows_early_takeover(), options.ttl).await?;
        clock::synchronize(&settler, &self.meter).await?;

        // `mark` is the position to read from, and `max_id` is the greatest event id that the cursor has passed.
        let (mark, max_id) = match cursor::load(&settler, options).await? {
            Some(position) => position,
            None => (settle::write_first_cursor(&settler, &settle_sql, options, identity, epoch).await?, 0),
        };

        let reads = ReadSql::new(options, &layout, self.reading.event_bytes_max);
        if self.settle_failed.load(Relaxed) {
            self.require_writable(&settler, &reads.barrier, epoch, mark.sequence_value).await?;
        }

        // After repeated crashes, `hand_max` limits the events in flight, to find the event that causes the crashes.
        let page_max = Arc::new(AtomicUsize::new(crashes.hand_max()));
        let default_interval = if settler.is_shared() { POOLED_INTERVAL } else { pacing::INTERVAL };
        let context = ReaderContext {
            options: options.clone(),
            owner: connections.owner.clone(),
            epoch,
            settler_pid: settler.backend_pid,
            reads,
            poll_interval: self.reading.poll_interval.unwrap_or(default_interval),
            page_max: page_max.clone(),
        };
        let state_session = connections.verified_session(Role::State, settler.backend_pid, options, epoch);
        let (wire, state_session) = tokio::try_join!(context.open(), state_session)?;

        let mut schedules = None;
        if options.shard == 0 {
            schedules =
                Some(Publisher::start(Arc::new(Connection::over(state_session.clone())), &options.schema).await);
        }

        let wake = connections.subscribe();
        let sharing_key = SharingKey { state_session: state_session.clone(), generation, shards: options.shards };
        let meter = self.meter.clone();
        let (reader, pages) =
            Reader::new(context, wire, settler.clone(), wake, meter, (sharing_key, pending_join), mark).await?;

        let mut tasks = vec![
            tokio::spawn(reader.run()),
            tokio::spawn(orphans::run(state_session.clone(), options.clone(), layout)),
            self.spawn_retention(settler.backend_pid, epoch, generation),
        ];
        tasks.extend(schedules.map(tokio::spawn));

        Ok(ActiveTerm {
            lease: LeaseTerm { epoch, identity, max_id: AtomicI64::new(max_id), settler, statements },
            crashes,
            page_max,
            state_session,
            pages: tokio::sync::Mutex::new(pages),
            tasks,
        })
    }

    /// Starts the retention task. Each connection that it requests is verified against this term's lease.
    fn spawn_retention(&self, settler_pid: i32, epoch: i64, generation: i16) -> JoinHandle<()> {
        let connections = self.resources.connections.clone();
        let options = self.options.clone();
        let connect = async move |role| connections.verified_session(role, settler_pid, &options, epoch).await;

        tokio::spawn(retention::run(self.options.clone(), generation, self.meter.clone(), connect))
    }

    /// Checks that the cursor is writable after a failed settle, caused for example by a full disk or a missing
    /// privilege. Otherwise every new lease term would send the same events again. The test write is `barrier`, which
    /// stores the current position again.
    async fn require_writable(
        &self,
        settler: &Session,
        barrier: &str,
        epoch: i64,
        sequence_value: i64,
    ) -> Result<(), SourceError> {
        let stream = &*self.options.stream;
        let parameters: [&(dyn ToSql + Sync); 4] = [&stream, &self.options.shard, &epoch, &sequence_value];

        let write = settler.query_opt(barrier, &parameters);
        let written = with_timeout(self.options.ttl, "verify that delivery progress can be recorded", write).await?;
        written.ok_or_else(SourceError::lease_lost)?;

        self.settle_failed.store(false, Relaxed);
        Ok(())
    }
}
