//! Stands in for `dispatch_leases` and `fail_lease` on a queue that has not been migrated.
//!
//! The dispatcher, which takes leases, and the slots, which run their handlers, always call through this module. It tries
//! the current routine, and falls back to those of an older [`Version`]: `Guarded` for versions 2 to 4 of the queue's
//! schema, and then `First` for version 1.

use super::protocol::{
    Failure, Kind, Lease, QueueDatabase, Reply, Request, Status, TRANSACTION_ENDED, Verdict, Version,
    is_routine_unavailable, rolls_back_transaction,
};
use super::queue::Queue;
use super::run::Run;
use ::sqlx::Error;
use std::time::{Duration, Instant};

/// How often the worker checks whether the queue has been migrated.
const MIGRATION_CHECK: Duration = Duration::from_secs(60);
/// The wait after a failure that is not the event's fault, such as a deadlock.
const CONFLICT_DELAY: Duration = Duration::from_millis(20);

// SQLSTATEs.
const SERIALIZATION_FAILURE: &str = "40001";
const DEADLOCK_DETECTED: &str = "40P01";

/// Remembers which routines the queue has.
pub(super) struct Fallback {
    pub(super) version: Version,
    checked_at: Instant,
}

impl Fallback {
    pub(super) fn new() -> Fallback {
        Fallback { version: Version::Current, checked_at: Instant::now() }
    }

    /// Calls the newest routine that exists.
    pub(super) async fn dispatch<DB: QueueDatabase>(
        &mut self,
        run: &Run<DB>,
        request: &Request,
    ) -> Result<Reply, Error> {
        if self.version == Version::Current || self.checked_at.elapsed() >= MIGRATION_CHECK {
            match run.queue.dispatch(request).await {
                // `external` has the handlers that run without a transaction. A worker with such a handler needs the
                // current routines.
                Err(error) if is_routine_unavailable::<DB>(&error) && run.queue.settings.external.is_empty() => {}
                Err(error) => return Err(error),
                Ok(reply) => {
                    self.version = Version::Current;
                    return Ok(reply);
                }
            }

            if self.version == Version::Current {
                tracing::warn!(
                    "the queue is outdated, so some of the worker's guards are off; hint: run `postbox migrate`"
                );
            }
            self.version = Version::Guarded;
            self.checked_at = Instant::now();
        }

        if self.version == Version::Guarded {
            match dispatch(&run.queue, request).await {
                Err(error) if is_routine_unavailable::<DB>(&error) => self.version = Version::First,
                result => return result,
            }
        }
        take(run, request).await
    }
}

/// Takes leases from a `Guarded` queue. Its routine reports no status, so separate calls fill that in.
async fn dispatch<DB: QueueDatabase>(queue: &Queue<DB>, request: &Request) -> Result<Reply, Error> {
    let schema = &queue.settings.schema;
    let call = format!("{schema}.dispatch({})", queue.dispatch_arguments(request));
    let mut reply = queue.lease(&call, Version::Guarded).await?;

    // These leases have a running handler. One is lost if its transaction was rolled back, or if the lease was ended.
    for lease in &request.report.with_transaction {
        // A failed check must not lose the new leases. The next dispatch reports an outage.
        match queue.query_bool(format!("CALL {schema}.check_lease({})", DB::literal(lease))).await {
            Ok(true) => reply.status.lost.push(lease.clone()),
            Ok(false) => {}
            Err(_) => break,
        }
    }

    if request.report.until_empty && reply.leases.is_empty() {
        reply.status.is_drained =
            queue.query_bool(format!("{} {schema}.is_drained({})", DB::CALL, queue.consumer)).await?;
    }
    Ok(reply)
}

/// Takes one lease from the queue's first version. No heartbeat renews such a lease, so a slot must be ready for it.
async fn take<DB: QueueDatabase>(run: &Run<DB>, request: &Request) -> Result<Reply, Error> {
    let settings = &run.queue.settings;
    let can_begin = run.held().len() < settings.concurrency && run.permits.is_free();
    if request.max == 0 || !can_begin {
        return Ok(Reply { leases: Vec::new(), status: Status::default() });
    }

    let call = format!("{}.take({}, {})", settings.schema, run.queue.consumer, settings.batch);
    let mut reply = run.queue.lease(&call, Version::First).await?;
    if reply.leases.is_empty() {
        // This version has no routine `is_drained`. A worker that runs until the queue is empty stops when it gets no lease.
        reply.status.is_drained = request.report.until_empty;
    } else {
        run.wake.urgent.notify_one(); // further slots may be free
    }
    Ok(reply)
}

/// Ends a lease with the routines of the version that it came from.
pub(super) async fn fail<DB: QueueDatabase>(
    queue: &Queue<DB>,
    lease: &Lease,
    failure: &Failure,
) -> Result<Verdict, Error> {
    if lease.version == Version::Current {
        match queue.fail(lease, failure).await {
            Err(error) if is_routine_unavailable::<DB>(&error) => {}
            result => return result,
        }
    }

    let schema = &queue.settings.schema;
    let id = DB::literal(&lease.id);
    let reason = DB::literal(&failure.reason);
    let kind = classify(failure);
    let seconds = kind.delay().unwrap_or_default().as_secs_f64();

    // On PostgreSQL, this prefix selects READ COMMITTED. The procedure `end_lease` does that itself.
    let own = DB::OWN_TRANSACTION;
    let sql = match (lease.version, kind) {
        (Version::First, Kind::Later(_)) => format!("{own} SELECT {schema}.defer({id}, {seconds}, {reason})"),
        (Version::First, _) => format!("{own} SELECT {schema}.fail({id}, {reason})"),
        _ => format!("CALL {schema}.end_lease({id}, '{}', {reason}, {seconds})", kind.outcome()),
    };
    queue.end(sql).await?;

    // The first version has no other outcomes than `failed` and `deferred`.
    let is_plain_failure = lease.version == Version::First && kind.delay().is_none();
    let outcome = if is_plain_failure { "failed" } else { kind.outcome() };

    // `ended` means that the handler ended its transaction, which makes all events of the lease dead. A permanent error
    // identifies its event only if the lease has no other. A last attempt is not recognized here, because only the database
    // knows the retry policy.
    let is_dead = outcome == "ended" || (outcome == "dead" && lease.events.len() == 1);
    Ok(Verdict { outcome: outcome.into(), note: None, is_dead })
}

/// Corrects the kind by the error's code, which `fail_lease` does itself on a migrated queue.
fn classify(failure: &Failure) -> Kind {
    let is_conflict =
        matches!(&*failure.code, SERIALIZATION_FAILURE | DEADLOCK_DETECTED) || rolls_back_transaction(failure.number);
    match failure.kind {
        Kind::NotBegun => Kind::Later(CONFLICT_DELAY),
        Kind::Error | Kind::Permanent if failure.code == TRANSACTION_ENDED => Kind::Ended,
        Kind::Error | Kind::Permanent if is_conflict => Kind::Later(CONFLICT_DELAY),
        kind => kind,
    }
}
