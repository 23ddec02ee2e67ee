//! `postbox check` for a WAL source: the server's settings, the mapping, and what each stream's slot does.

use crate::admin::Finding;
use crate::shared::size_limit::UNLIMITED;
use crate::table::admin::check::{
    check_privileges, connect, describe_columns, examine, failed, passed, warning, without_baseline,
};
use crate::table::admin::{Session, backlog};
use crate::table::definition::{Table, Wal};
use crate::table::mapping::time_zone::{self, Ambiguity};
use crate::table::state::schema;
use crate::table::wal::baseline::Baseline;
use crate::table::wal::decode::Decoder;
use crate::table::wal::plan::{self, Plan, Start};
use crate::table::wal::{keys, tracker};
use postbox_engine::SourceError;
use std::sync::Arc;

pub(super) async fn run(table: &Arc<Table>, wal: &Wal, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let connection = connect(table, findings).await?;
    if !connection.is_pooled {
        let replication = plan::connect(&connection, table).await;
        findings.push(replication.map_or_else(|e| failed(&e), |_| passed("replication: the relay can connect".into())));
    }
    let known = schema::require(&connection, table).await.map(|installed| installed.known).unwrap_or_default();
    for outbox in wal.tables() {
        let Some(outbox) = examine(&connection, &outbox, &known, findings).await else { return Ok(()) };
        findings.push(passed(format!("table {}: its inserts are read from the WAL", outbox.description.label())));
        findings.extend(describe_columns(&outbox).into_iter().map(passed));
        if let Some(Ambiguity { problem, hint, .. }) = time_zone::ambiguity(&connection, &outbox).await? {
            findings.push(warning(&problem, hint));
        }
        let sql = format!("SELECT FROM {} LIMIT 0", outbox.name);
        connection.query("read the table", sql).await?;
    }
    findings.extend(
        wal.options.message_prefix.iter().map(|prefix| {
            passed(format!("messages: transactional logical messages with the prefix {prefix:?} are read"))
        }),
    );
    findings.extend(
        wal.options.debezium.iter().map(|_| passed("format: records as Debezium's event router writes them".into())),
    );
    findings.push(passed("order: exact per aggregate, in commit order".into()));
    let copies = schema::open(&connection, table).await?;
    Decoder::open(&connection, &copies, UNLIMITED).await?;
    check_privileges(&connection, &copies, &["slot", "event"].map(|name| table.wal_table(name))).await?;
    findings.push(passed(format!("schema {}: postbox's tables are installed and writable", table.location.schema)));
    findings.extend((!copies.has_baseline).then(without_baseline));
    Ok(())
}

impl Session {
    pub(super) async fn check_slot(&self, stream: &str) -> Result<Vec<Finding>, SourceError> {
        let plan = Plan::read(&self.connection, &self.mapping, stream, UNLIMITED).await?;
        let (slot, publication) = (&plan.slot.name, &plan.publication.name);
        let mut findings = vec![match (plan.verify(&self.connection, &self.mapping).await, plan.start) {
            (Err(error), _) => return Ok(vec![failed(&error)]),
            (_, Start::Resume) => passed(format!("slot {slot}: intact, with publication {publication}")),
            (_, Start::TakeOver) => passed(format!(
                "slot {slot}: will be taken over at its confirmed position, with publication {publication}"
            )),
            (_, Start::Recover) => {
                passed(format!("slot {slot}: the relay will save its events, and finish the recovery"))
            }
            (_, Start::Create) if plan.decoder.outboxes.is_empty() => {
                passed(format!("slot {slot}: the relay will create it"))
            }
            (_, Start::Create) => passed(format!(
                "slot {slot}: the relay will create it, with publication {publication}, and first send the existing rows \
                 that begin and pending select"
            )),
        }];
        for outbox in plan.decoder.outboxes.iter().filter(|_| plan.start == Start::Create) {
            findings.push(backlog::of_new_stream(&self.connection, &outbox.mapping).await?);
        }
        findings.extend(self.check_changes(&plan).await?);
        findings
            .extend(plan.warnings(&self.connection).await?.into_iter().map(|(problem, hint)| warning(&problem, hint)));
        if plan.start == Start::Create && plan.slot.stored.is_none() && plan.decoder.wal.options.slot.is_some() {
            let remedy = "to continue where another reader stopped, set slot to a name in pg_replication_slots".into();
            findings
                .push(warning(&format!("the configured slot {slot} does not exist, so nothing is taken over"), remedy));
        }
        if plan.slot.server.keep_bytes.is_none() {
            let remedy = "set max_slot_wal_keep_size to what the disk can spare".into();
            findings.push(warning("a stopped relay's slot can fill the server's disk", remedy));
        }
        findings.extend(self.check_failover(&plan).await?);
        Ok(findings)
    }

    /// Compares the publication with what the stream has relied on so far.
    async fn check_changes(&self, plan: &Plan) -> Result<Option<Finding>, SourceError> {
        let stream = &plan.slot.stream;
        let lease = self.streams.iter().find(|lease| lease.stream == *stream);
        let baseline: Option<Baseline> = lease.map(|lease| lease.baseline(&self.mapping)).transpose()?.flatten();
        keys::require_unique(&self.connection, &plan.decoder.tables(), baseline.as_ref()).await?;
        let (Start::Resume, Some(stored)) = (plan.start, &plan.slot.stored) else { return Ok(None) };
        let now = plan.publication.coverage(&self.connection).await?;
        if let Some(problem) = tracker::problem(&plan.publication, now.as_ref(), &stored.membership, baseline.as_ref())
        {
            return Ok(Some(Finding {
                ok: false,
                what: format!("events may be missing: {problem}"),
                remedy: Some(format!(
                    "let a relay save what the slot still has, and then run `postbox recover {stream}`"
                )),
            }));
        }
        let doubt = baseline.zip(now).and_then(|(baseline, now)| baseline.doubt(&now));
        Ok(doubt.map(|doubt| {
            warning(doubt.cause, "a relay will look for missing events, and stop if there are any".into())
        }))
    }

    /// Only the primary's settings can be seen from here. Unlike a logical reader, a standby connects to no database.
    async fn check_failover(&self, plan: &Plan) -> Result<Option<Finding>, SourceError> {
        let sql = "SELECT (EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical') OR EXISTS (
                     SELECT FROM pg_stat_activity WHERE datid IS NULL AND pid IN (SELECT pid FROM pg_stat_replication)))::int,
                   current_setting('synchronized_standby_slots', true)";
        let row = self.connection.query_one("find the standbys", sql.into()).await?;
        let hint = match &plan.slot.live {
            _ if !row.flag(0) => return Ok(None),
            _ if !plan.slot.server.has_failover_slots => {
                "upgrade to PostgreSQL 17, or plan for `postbox recover` after each failover".into()
            }
            Some(live) if !live.is_failover => format!(
                "stop the relays, and run ALTER_REPLICATION_SLOT {} (FAILOVER) in a replication connection",
                plan.slot.name
            ),
            _ if row.text(1).is_empty() => "list the standbys' physical slots in synchronized_standby_slots".into(),
            _ => {
                return Ok(Some(passed(
                    "failover: the slot follows each standby that has sync_replication_slots on".into(),
                )));
            }
        };
        Ok(Some(warning("the server has a standby, but the slot may not survive a failover", hint)))
    }
}
