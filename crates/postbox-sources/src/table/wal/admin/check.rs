//! `postbox check` for a WAL source: the server's settings, the mapping, and what each stream's slot does.

use crate::admin::Finding;
use crate::shared::size_limit::UNLIMITED;
use crate::table::admin::check::{
    check_payloads, check_privileges, check_time_zone, connect, describe_columns, examine, failed, passed, warning,
};
use crate::table::admin::{Session, backlog};
use crate::table::definition::{Table, Wal};
use crate::table::state::schema;
use crate::table::wal::baseline::Baseline;
use crate::table::wal::decode::Decoder;
use crate::table::wal::plan::{self, Plan, Start};
use crate::table::wal::{keys, tracker};
use postbox_db::internal::sql::Connection;
use postbox_engine::SourceError;
use std::sync::Arc;

/// Checks what all streams of the source need.
pub(super) async fn source(table: &Arc<Table>, wal: &Wal, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let connection = connect(table, findings).await?;
    let replication = match plan::connect(&connection, table).await {
        Ok(_) => passed("replication: the relay can connect".into()),
        Err(error) => failed(&error),
    };
    findings.push(replication);

    // The mapping is worth seeing before the migration. `schema::open` reports missing or older side tables below.
    // `known` is what those tables tell a mapping, such as the namespace of derived ids.
    let known = schema::read(&connection, table).await.map(|installed| installed.known).unwrap_or_default();
    for outbox in wal.tables() {
        let Some(mapping) = examine(&connection, &outbox, &known, findings).await else { return Ok(()) };
        findings.push(passed(format!("table {}: its inserts are read from the WAL", mapping.description.label())));
        findings.extend(describe_columns(&mapping).into_iter().map(passed));
        findings.extend(check_time_zone(&connection, &mapping).await?);

        // Fails if the role may not read the table.
        let read_nothing = format!("SELECT FROM {table} LIMIT 0", table = mapping.name);
        connection.query("read the table", read_nothing).await?;
        findings.extend(check_payloads(&connection, &mapping).await?);
    }

    if let Some(prefix) = &wal.options.message_prefix {
        findings.push(passed(format!("messages: transactional logical messages with the prefix {prefix:?} are read")));
    }
    if wal.options.debezium.is_some() {
        findings.push(passed("format: records as Debezium's event router writes them".into()));
    }
    findings.push(passed("order: exact per aggregate, in commit order".into()));

    // `copies` is the mapping of `wal_event`. The decoder is opened only to see whether the tables' rows can be mapped.
    let copies = schema::open(&connection, table).await?;
    Decoder::open(&connection, &copies, UNLIMITED).await?;
    let wal_tables = [table.wal_table("slot"), table.wal_table("event")];
    check_privileges(&connection, &copies, &wal_tables).await?;
    findings.push(passed(format!("schema {}: postbox's tables are installed and writable", table.location.schema)));
    Ok(())
}

/// Checks one stream's slot and publication, whether or not they exist yet.
pub(super) async fn stream(session: &Session, stream: &str) -> Result<Vec<Finding>, SourceError> {
    let connection = &session.connection;
    let plan = Plan::read(connection, &session.mapping, stream, UNLIMITED).await?;
    if let Err(error) = plan.verify(connection, &session.mapping).await {
        return Ok(vec![failed(&error)]);
    }

    let creates_slot = plan.start == Start::Create;
    let mut findings = vec![passed(describe_start(&plan))];
    if creates_slot {
        for outbox in &plan.decoder.outboxes {
            findings.push(backlog::of_new_stream(connection, &outbox.mapping).await?);
        }
    }
    findings.extend(check_changes(session, &plan).await?);

    for (problem, hint) in plan.warnings(connection).await? {
        findings.push(warning(&problem, hint));
    }
    if creates_slot && plan.slot.stored.is_none() && plan.decoder.wal.options.slot.is_some() {
        findings.push(warning(
            &format!("the configured slot {} does not exist, so nothing is taken over", plan.slot.name),
            "to continue where another reader stopped, set slot to a name in pg_replication_slots".into(),
        ));
    }
    // `max_slot_wal_keep_size` is unlimited.
    if plan.slot.server.keep_bytes.is_none() {
        let remedy = "set max_slot_wal_keep_size to what the disk can spare".into();
        findings.push(warning("a stopped relay's slot can fill the server's disk", remedy));
    }
    findings.extend(check_failover(connection, &plan).await?);
    Ok(findings)
}

/// Says what the next relay will do with the slot.
fn describe_start(plan: &Plan) -> String {
    let slot = &plan.slot.name;
    let publication = &plan.publication.name;

    match plan.start {
        Start::Resume => format!("slot {slot}: intact, with publication {publication}"),
        Start::TakeOver => {
            format!("slot {slot}: will be taken over at its confirmed position, with publication {publication}")
        }
        Start::Recover => format!("slot {slot}: the relay will save its events, and finish the recovery"),
        Start::Create if plan.decoder.outboxes.is_empty() => format!("slot {slot}: the relay will create it"),
        Start::Create => format!(
            "slot {slot}: the relay will create it, with publication {publication}, and first send the existing rows \
             that begin and pending select"
        ),
    }
}

/// Compares the publication with what the stream has relied on so far.
/// That is its baseline: the last state of the catalog in which no insert could be missing. Fails if a table's sequence
/// has started over and reuses keys.
async fn check_changes(session: &Session, plan: &Plan) -> Result<Option<Finding>, SourceError> {
    let stream = &plan.slot.stream;
    let baseline: Option<Baseline> = match session.stored(stream) {
        Some(lease) => lease.baseline(&session.mapping)?,
        None => None,
    };
    keys::require_unique(&session.connection, &plan.decoder.tables(), baseline.as_ref()).await?;

    if plan.start != Start::Resume {
        return Ok(None);
    }
    let Some(stored) = &plan.slot.stored else { return Ok(None) };

    let coverage = plan.publication.coverage(&session.connection).await?;
    if let Some(problem) = tracker::problem(&plan.publication, coverage.as_ref(), &stored.membership, baseline.as_ref())
    {
        return Ok(Some(Finding::failed(format!("events may be missing: {problem}")).with_remedy(format!(
            "let a relay save what the slot still has, and then run `postbox recover {stream}`"
        ))));
    }

    // The publication is complete now, but it may have left inserts out at some time since the baseline.
    let doubt = baseline.zip(coverage).and_then(|(baseline, coverage)| baseline.doubt(&coverage));
    Ok(doubt
        .map(|doubt| warning(doubt.cause, "a relay will look for missing events, and stop if there are any".into())))
}

/// Reports whether the slot would survive a failover. `None` if the server has no standby. Only the primary's settings
/// can be seen from here.
async fn check_failover(connection: &Connection, plan: &Plan) -> Result<Option<Finding>, SourceError> {
    // A standby shows as a physical slot, or as a replication connection. Unlike a logical reader, it has no database.
    let find_standbys = "SELECT
           (EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical')
            OR EXISTS (
              SELECT FROM pg_stat_activity
              WHERE datid IS NULL AND pid IN (SELECT pid FROM pg_stat_replication)))::int,
           current_setting('synchronized_standby_slots', true)";
    let row = connection.query_one("find the standbys", find_standbys.into()).await?;
    let has_standby = row.flag(0)?;
    let synchronized_slots = row.text(1);
    if !has_standby {
        return Ok(None);
    }

    let slot = &plan.slot;
    let hint = if !slot.server.has_failover_slots {
        "upgrade to PostgreSQL 17, or plan for `postbox recover` after each failover".into()
    } else if slot.live.as_ref().is_some_and(|live| !live.is_failover) {
        format!("stop the relays, and run ALTER_REPLICATION_SLOT {} (FAILOVER) in a replication connection", slot.name)
    } else if synchronized_slots.is_empty() {
        "list the standbys' physical slots in synchronized_standby_slots".into()
    } else {
        return Ok(Some(passed("failover: the slot follows each standby that has sync_replication_slots on".into())));
    };
    Ok(Some(warning("the server has a standby, but the slot may not survive a failover", hint)))
}
