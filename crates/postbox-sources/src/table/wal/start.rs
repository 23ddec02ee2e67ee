//! Carries out a [`Plan`] at the start of a lease term: creates or takes over the slot, and starts replication.
//!
//! The intent to create a slot is stored first. The existing rows then go into the spool, from the slot's snapshot, and
//! count only once the first checkpoint is stored. After a crash in between, the next relay starts over.

use super::Context;
use super::copies::{Copies, Reason, spool_bytes};
use super::plan::{self, Plan, Start};
use super::position::{Lsn, Position};
use super::scan::{self, Scan};
use super::slot::Slot;
use crate::acts::Moment;
use crate::error::refused;
use crate::postgres::{self, Replication, Session};
use postbox_engine::SourceError;
use tokio::sync::watch;
use tokio_postgres::SimpleQueryMessage;

pub(super) struct Started {
    pub(super) plan: Plan,
    pub(super) replication: Replication,
    pub(super) position: Position,
    /// See [`Membership::Intact`](super::publication::Membership::Intact).
    pub(super) membership: String,
}

pub(super) async fn start(context: &Context, confirmed: watch::Receiver<u64>) -> Result<Started, SourceError> {
    let Context { copies, reading, config, .. } = context;
    let session = plan::connect(reading, &copies.table).await?;
    let mut plan = Plan::read(reading, copies, &config.stream, context.event_bytes_max).await?;
    plan.verify(reading, copies).await?;
    let mut position = plan.slot.stored.as_ref().map(|stored| stored.position).unwrap_or_default();
    // The previous relay may be frozen, or may have failed before it could store a checkpoint for its last copies.
    let spool = Copies { mapping: copies, stream: &config.stream }.spool();
    let mut clean_up = vec![format!("DELETE FROM {spool} AND number > {}", position.events)];
    clean_up.extend(plan.slot.stored.as_ref().map(|_| plan.slot.terminate_reader()));
    context.write("take over from the previous relay", None, clean_up).await?;
    let confirmed_before = plan.slot.live.as_ref().map(|live| live.confirmed).unwrap_or_default();
    let membership = match plan.start {
        Start::Resume => {
            if plan.slot.has_failed_over() && confirmed_before > position.lsn {
                tracing::warn!(
                    stream = %config.stream, checkpoint = %position.lsn, slot = %confirmed_before,
                    "the failover lost the last checkpoint; an event that failed between these positions has lost its copy"
                );
                position.advance(confirmed_before);
            }
            plan.slot.stored.as_ref().map(|stored| stored.membership.clone()).unwrap_or_default()
        }
        Start::TakeOver => {
            tracing::info!(stream = %config.stream, slot = %plan.slot.name, "taking over the replication slot");
            position.advance(confirmed_before);
            plan.publication.require(plan.publication.membership(reading).await?)?
        }
        Start::Create => {
            let membership = plan.publication.create(reading).await?;
            position = Box::pin(create(context, &mut plan, &session, position)).await?;
            membership
        }
    };
    let (dialect, server) = (copies.dialect, &plan.slot.server);
    let finish = context.update_slot(&format!(
        "existing = NULL, cluster = '{}', timeline = '{}', membership = '{membership}', mapped_fields = '{}'",
        server.cluster,
        server.timeline,
        plan.decoder.outbox.as_ref().map(|outbox| outbox.mapping.recognized_fields()).unwrap_or_default(),
    ));
    let register = register(context, &plan, plan.slot.name == plan.slot.derived_name, None);
    context.write("store the slot's position", Some(position), vec![register, finish]).await?;
    let command = format!(
        "START_REPLICATION SLOT {} LOGICAL {} (proto_version '1', messages 'true', publication_names {})",
        dialect.identifier(&plan.slot.name),
        position.lsn,
        dialect.literal(&dialect.identifier(&plan.publication.name)),
    );
    let replication = Replication::start(session, &command, confirmed).await?;
    // Only now can no other client move the slot. The server would silently start from there.
    Slot::read(reading, copies, &config.stream).await?.require_intact()?;
    Ok(Started { plan, replication, position, membership })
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

/// Creates the slot, and copies the existing rows. Returns the position after them.
async fn create(
    context: &Context,
    plan: &mut Plan,
    session: &Session,
    last: Position,
) -> Result<Position, SourceError> {
    let (stream, slot) = (&context.config.stream, plan.slot.name.clone());
    // `postbox recover` has chosen the rows for a stream that had a slot before.
    let chosen =
        plan.slot.stored.as_ref().filter(|_| plan.slot.is_recovering()).and_then(|stored| stored.existing.clone());
    let existing = match (chosen, &plan.decoder.outbox) {
        (Some(condition), _) => condition,
        (None, Some(outbox)) => {
            scan::existing_rows(&outbox.mapping, context.config.begin.map(Moment::Ago), context.reading.now().await?)?
        }
        (None, None) => "false".into(),
    };
    let intent = vec![register(context, plan, true, Some(&existing)), plan.slot.drop()];
    context.write("prepare the replication slot", None, intent).await?;
    tracing::info!(%stream, %slot, "creating the replication slot, which waits for the transactions that are running");
    let options = if plan.slot.server.has_failover_slots { "(SNAPSHOT 'export', FAILOVER)" } else { "EXPORT_SNAPSHOT" };
    let command =
        format!("CREATE_REPLICATION_SLOT {} LOGICAL pgoutput {options}", context.copies.dialect.identifier(&slot));
    let created =
        session.simple_query(&command).await.map_err(|error| postgres::failed("create the replication slot", error))?;
    let created = created.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some((Lsn::parse(row.get(1)?)?, row.get(2)?)),
        _ => None,
    });
    let (lsn, snapshot) = created.ok_or_else(|| refused("PostgreSQL did not report the new slot's position"))?;
    match spool_existing(context, plan, (snapshot, &existing), last.events).await {
        Ok(events) => Ok(Position { lsn, changes: 0, events }),
        Err(error) => {
            // The relay may exit now. If this fails too, the next start or `postbox retire` drops the slot.
            let spool = Copies { mapping: &context.copies, stream }.spool();
            let undo = vec![plan.slot.drop(), format!("DELETE FROM {spool} AND number > {}", last.events)];
            let _ = context.write("drop the unfinished slot", None, undo).await;
            Err(error)
        }
    }
}

/// Copies the rows that meet a condition in a snapshot. Returns the number of the last event.
async fn spool_existing(
    context: &Context,
    plan: &mut Plan,
    (snapshot, condition): (&str, &str),
    mut number: i64,
) -> Result<i64, SourceError> {
    let Some(outbox) = plan.decoder.outbox.as_ref().filter(|_| condition != "false") else { return Ok(number) };
    let selection = format!("WHERE {condition} ORDER BY {}", scan::oldest_first(&outbox.mapping));
    let (mut scan, table) = (Scan::open(outbox, Some(snapshot), &selection).await?, outbox.mapping.description.label());
    let (copies, before) = (Copies { mapping: &context.copies, stream: &context.config.stream }, number);
    let mut bytes = 0;
    loop {
        let identify = || {
            number += 1;
            ((number, 0), copies.key(number))
        };
        let changes = scan.next(identify).await?;
        let page = plan.decoder.decode(&context.reading, &changes).await?.finish();
        let Some(insert) = copies.insert(page.with_due_times(), Reason::Spooled) else { break };
        bytes += page.events.iter().map(spool_bytes).sum::<u64>();
        if bytes > plan.decoder.wal.options.spool_bytes_max {
            return Err(refused(format!(
                "the existing rows of {table} exceed spool_bytes_max; hint: raise that limit in [source.wal], or send fewer \
                 rows: set begin under [stream.{0}] or, after a lost slot, run `postbox recover {0} --since TIME`",
                copies.stream
            )));
        }
        context.write_progress("copy the existing rows", None, false, vec![insert]).await?;
    }
    tracing::info!(stream = %copies.stream, rows = number - before, "the existing rows will be sent first");
    Ok(number)
}
