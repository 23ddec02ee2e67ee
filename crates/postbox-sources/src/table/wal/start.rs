//! Carries out a [`Plan`] at the start of a lease term: creates or takes over the slot, and starts replication.
//!
//! The intent to create a slot is stored first. The existing rows then go into the spool, from the slot's snapshot, and
//! count only once the first checkpoint is stored. After a crash in between, the next relay starts over.

use super::baseline::Baseline;
use super::copies::{Copies, Reason, spool_bytes};
use super::plan::{self, Plan, Start};
use super::position::{Lsn, Position};
use super::publication::Coverage;
use super::scan::{self, Scan};
use super::slot::Slot;
use super::tracker::{self, Tracker};
use super::{Context, keys, reread};
use crate::admin::acts::Moment;
use crate::error::refused;
use crate::table::mapping::Mapping;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::failed;
use postbox_postgres::internal::replication::Replication;
use postbox_postgres::internal::session::Session;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_postgres::SimpleQueryMessage;

pub(super) struct Started {
    pub(super) plan: Plan,
    pub(super) replication: Replication,
    pub(super) position: Position,
    pub(super) tracker: Tracker,
}

/// `baseline` is the stored one, which a stream lacks until a relay that knows baselines has run it.
pub(super) async fn start(
    context: &Arc<Context>,
    baseline: Option<Baseline>,
    confirmed: watch::Receiver<u64>,
) -> Result<Started, SourceError> {
    let Context { copies, reading, config, .. } = &**context;
    let session = plan::connect(reading, &copies.table).await?;
    let mut plan = Plan::read(reading, copies, &config.stream, context.event_bytes_max).await?;
    plan.verify(reading, copies).await?;
    keys::require_unique(reading, &plan.decoder.tables(), baseline.as_ref()).await?;
    plan.decoder.earlier_ids = baseline.as_ref().map(Baseline::earlier_ids).unwrap_or_default();
    let mut position = plan.slot.stored.as_ref().map(|stored| stored.position).unwrap_or_default();
    // The previous relay may be frozen, or may have failed before it could store a checkpoint for its last copies.
    let spool = Copies { mapping: copies, stream: &config.stream }.spool();
    let mut clean_up = vec![format!("DELETE FROM {spool} AND number > {}", position.events)];
    clean_up.extend(plan.slot.stored.as_ref().map(|_| plan.slot.terminate_reader()));
    context.write("take over from the previous relay", None, clean_up).await?;
    let tracker = match plan.start {
        Start::Resume => {
            let rows_of = |table: &Arc<Mapping>| baseline.as_ref()?.key_state(table)?.resend.clone();
            let rows = Vec::from_iter(plan.decoder.tables().iter().map(rows_of));
            let tracker = Box::pin(resume(context, &mut plan, baseline, &mut position)).await?;
            if tracker.problem.is_none() && rows.iter().any(Option::is_some) {
                Box::pin(resend(context, &mut plan, &tracker, &rows, &mut position)).await?;
            }
            tracker
        }
        Start::TakeOver => {
            tracing::info!(stream = %config.stream, slot = %plan.slot.name, "taking over the replication slot");
            position.advance(plan.slot.confirmed());
            trust(&plan, &Baseline::default(), &plan.publication.require(reading).await?)
        }
        Start::Create => Box::pin(create(context, &mut plan, &session, &mut position)).await?,
        Start::Recover => Box::pin(recover(context, &mut plan, &session, baseline, &mut position)).await?,
    };
    let server = &plan.slot.server;
    let finish = context.update_slot(&format!(
        "existing = NULL, cluster = '{}', timeline = '{}', membership = '{}', mapped_fields = '{}'",
        server.cluster,
        server.timeline,
        tracker.membership,
        plan.decoder.outboxes.first().map(|outbox| outbox.mapping.recognized_fields()).unwrap_or_default(),
    ));
    let mut statements = vec![register(context, &plan, plan.slot.name == plan.slot.derived_name, None), finish];
    statements.extend(context.store_baseline(&tracker));
    context.write("store the slot's position", Some(position), statements).await?;
    for (problem, hint) in plan.warnings(reading).await? {
        tracing::warn!(stream = %config.stream, "{problem}; hint: {hint}");
    }
    let replication = plan.replicate(reading, session, position.lsn, confirmed).await?;
    // Only now can no other client move the slot. The server would silently start from there.
    Slot::read(reading, copies, &config.stream).await?.require_intact()?;
    Ok(Started { plan, replication, position, tracker })
}

/// A tracker for a stream that has missed nothing up to `now`.
fn trust(plan: &Plan, earlier: &Baseline, now: &Coverage) -> Tracker {
    Tracker {
        publication: plan.publication.clone(),
        membership: now.membership.clone(),
        baseline: earlier.advance(now),
        problem: None,
        is_fixed: false,
    }
}

/// Judges what has changed since the stream last ran.
async fn resume(
    context: &Arc<Context>,
    plan: &mut Plan,
    baseline: Option<Baseline>,
    position: &mut Position,
) -> Result<Tracker, SourceError> {
    if plan.slot.has_failed_over() && plan.slot.confirmed() > position.lsn {
        tracing::warn!(
            stream = %context.config.stream, checkpoint = %position.lsn, slot = %plan.slot.confirmed(),
            "the failover lost the last checkpoint; an event that failed between these positions has lost its copy"
        );
        position.advance(plan.slot.confirmed());
    }
    let membership = plan.slot.stored.as_ref().map(|stored| stored.membership.clone()).unwrap_or_default();
    let now = plan.publication.coverage(&context.reading).await?;
    let mut tracker = Tracker {
        problem: tracker::problem(&plan.publication, now.as_ref(), &membership, baseline.as_ref()),
        publication: plan.publication.clone(),
        membership,
        baseline: baseline.clone().unwrap_or_default(),
        is_fixed: false,
    };
    let Some(now) = now else { return Ok(tracker) };
    if let Some(doubt) = baseline.and_then(|baseline| baseline.doubt(&now)).filter(|_| tracker.problem.is_none()) {
        tracing::info!(stream = %context.config.stream, "{}; looking for missing events", doubt.cause);
        tracker.problem = reread::audit(context, plan, &tracker, (&doubt, &now)).await?;
    }
    Ok(Tracker { baseline: tracker.baseline.advance(&now), ..tracker })
}

/// Queues rows behind what the slot has. A slot that cannot be read stops the stream later, and its recovery sends them.
async fn resend(
    context: &Arc<Context>,
    plan: &mut Plan,
    tracker: &Tracker,
    rows: &[Option<String>],
    position: &mut Position,
) -> Result<(), SourceError> {
    if reread::save(context, plan, tracker, position).await? {
        let now = plan.publication.require(&context.reading).await?;
        position.events = spool_existing(context, plan, (None, rows), &now, position.events).await?;
    }
    Ok(())
}

/// Saves what the slot has, and copies the chosen rows. The slot is replaced only if it cannot be read to its end.
async fn recover(
    context: &Arc<Context>,
    plan: &mut Plan,
    session: &Session,
    baseline: Option<Baseline>,
    position: &mut Position,
) -> Result<Tracker, SourceError> {
    plan.publication.create(&context.reading).await?;
    let before = trust(plan, &baseline.unwrap_or_default(), &plan.publication.require(&context.reading).await?);
    if plan.slot.stored.as_ref().is_some_and(|stored| stored.cluster != plan.slot.server.cluster) {
        *position = Position { events: position.events, ..Position::default() }; // that of another server's WAL
    }
    position.advance(plan.slot.confirmed());
    if !reread::save(context, plan, &before, position).await? {
        tracing::warn!(stream = %context.config.stream, slot = %plan.slot.name, "the slot cannot be read any further");
        return create(context, plan, session, position).await;
    }
    let now = plan.publication.require(&context.reading).await?;
    let existing = existing_rows(context, plan).await?;
    let rows = in_each_table(plan, &existing);
    position.events = spool_existing(context, plan, (None, &rows), &now, position.events).await?;
    Ok(trust(plan, &before.baseline, &now))
}

/// The statement that adds the stream's row to `wal_slot`, unless it has one.
fn register(context: &Context, plan: &Plan, is_own: bool, existing: Option<&str>) -> String {
    let dialect = context.copies.dialect;
    format!(
        "INSERT INTO {} (stream, slot, publication, is_own, existing) VALUES ({}, {}, {}, {is_own}, {}) ON CONFLICT (stream) DO NOTHING",
        context.copies.table.wal_table("slot"),
        dialect.literal(&context.config.stream),
        dialect.literal(&plan.slot.name),
        dialect.literal(&plan.publication.name),
        dialect.optional(existing),
    )
}

/// The condition for the rows to send first. `postbox recover` has chosen them for a stream that had a slot before.
async fn existing_rows(context: &Context, plan: &Plan) -> Result<String, SourceError> {
    let chosen =
        plan.slot.stored.as_ref().filter(|_| plan.slot.is_recovering()).and_then(|stored| stored.existing.clone());
    match (chosen, plan.decoder.outboxes.first()) {
        (Some(condition), _) => Ok(condition),
        (None, Some(outbox)) => {
            scan::existing_rows(&outbox.mapping, context.config.begin.map(Moment::Ago), context.reading.now().await?)
        }
        (None, None) => Ok("false".into()),
    }
}

/// Creates the slot, copies the existing rows, and moves the position after them.
async fn create(
    context: &Context,
    plan: &mut Plan,
    session: &Session,
    position: &mut Position,
) -> Result<Tracker, SourceError> {
    let (stream, slot) = (&context.config.stream, plan.slot.name.clone());
    plan.publication.create(&context.reading).await?;
    plan.publication.require(&context.reading).await?;
    let existing = existing_rows(context, plan).await?;
    let intent =
        vec![register(context, plan, true, Some(&existing)), context.update_slot("is_own = true"), plan.slot.drop()];
    context.write("prepare the replication slot", None, intent).await?;
    tracing::info!(%stream, %slot, "creating the replication slot, which waits for the transactions that are running");
    let options = if plan.slot.server.has_failover_slots { "(SNAPSHOT 'export', FAILOVER)" } else { "EXPORT_SNAPSHOT" };
    let command =
        format!("CREATE_REPLICATION_SLOT {} LOGICAL pgoutput {options}", context.copies.dialect.identifier(&slot));
    let created = session.simple_query(&command).await.map_err(|error| failed("create the replication slot", error))?;
    let created = created.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some((Lsn::parse(row.get(1)?)?, row.get(2)?)),
        _ => None,
    });
    let (lsn, snapshot) = created.ok_or_else(|| refused("PostgreSQL did not report the new slot's position"))?;
    let copied = async {
        let now = plan.publication.require(&context.reading).await?;
        let rows = in_each_table(plan, &existing);
        Ok((spool_existing(context, plan, (Some(snapshot), &rows), &now, position.events).await?, now))
    };
    match copied.await {
        Ok((events, now)) => {
            *position = Position { lsn, changes: 0, events };
            Ok(trust(plan, &Baseline::default(), &now))
        }
        Err(error) => {
            // The relay may exit now. If this fails too, the next start or `postbox retire` drops the slot.
            let spool = Copies { mapping: &context.copies, stream }.spool();
            let undo = vec![plan.slot.drop(), format!("DELETE FROM {spool} AND number > {}", position.events)];
            let _ = context.write("drop the unfinished slot", None, undo).await;
            Err(error)
        }
    }
}

fn in_each_table(plan: &Plan, condition: &str) -> Vec<Option<String>> {
    vec![(condition != "false").then(|| condition.into()); plan.decoder.outboxes.len()]
}

/// Copies the rows of each table that meet its condition, in an exported snapshot or as they are now. Returns the number
/// of the last event.
async fn spool_existing(
    context: &Context,
    plan: &mut Plan,
    (snapshot, conditions): (Option<&str>, &[Option<String>]),
    coverage: &Coverage,
    mut number: i64,
) -> Result<i64, SourceError> {
    let copies = Copies { mapping: &context.copies, stream: &context.config.stream };
    let mut bytes = 0;
    for (outbox, condition) in plan.decoder.outboxes.clone().iter().zip(conditions) {
        let Some(condition) = condition else { continue };
        let (table, order) = (outbox.mapping.description.label(), scan::oldest_first(&outbox.mapping));
        let selection = format!("WHERE {condition} AND {} ORDER BY {order}", coverage.not_ignored_sql());
        let mut scan = Scan::open(outbox, snapshot, &selection).await?;
        let before = number;
        loop {
            let identify = || {
                number += 1;
                ((number, 0), copies.key(number))
            };
            let changes = scan.next(identify).await?;
            let page = plan.decoder.decode(&context.reading, changes).await?.finish();
            let Some(insert) = copies.insert(page.with_due_times(), Reason::Spooled) else { break };
            bytes += page.events.iter().map(spool_bytes).sum::<u64>();
            if bytes > plan.decoder.wal.options.spool_bytes_max {
                return Err(refused(format!(
                    "the existing rows of {table} exceed spool_bytes_max; hint: raise that limit in [source.wal], or send \
                     fewer rows: set begin under [stream.{0}] or, after a lost slot, run `postbox recover {0} --since TIME`",
                    copies.stream
                )));
            }
            context.write_progress("copy the existing rows", None, false, vec![insert]).await?;
        }
        tracing::info!(stream = %copies.stream, table, rows = number - before, "the existing rows will be sent first");
    }
    Ok(number)
}
