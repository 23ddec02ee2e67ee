//! The checks of the queue's database, for `postbox check`. A `Writer`
//! also refuses to open on an unsuitable database.

use super::counts::EXACT_MAX;
use super::status::LONG;
use crate::database::events::Group;
use crate::database::link::Link;
use crate::database::queue::{MIGRATE_HINT, Queue};
use crate::receive::advice::{self, Advice};
use crate::roster::consumer::StoredConsumer;
use postbox_db::internal::admin::{COPY_HINT, Finding};
use postbox_db::internal::queue_faults;
use postbox_db::internal::sql::Dialect;
use postbox_engine::SourceError;
use std::time::Duration;

/// A transaction is reported once this many others have begun after it.
const LATER_TRANSACTIONS_MAX: u32 = 10_000;

impl Queue {
    pub(super) async fn findings(&self) -> Result<Vec<Finding>, SourceError> {
        let connection = Box::pin(self.connect()).await?;
        let installed = format!("the queue is installed in schema {}", self.schema);
        let mut findings = vec![Finding::passed(installed)];
        if let Some(problem) = self.unsuitable(&connection).await? {
            findings.push(Finding::failed(problem));
        }

        if self.is_copy().await? {
            let what = "workers get no events, because this database was restored or copied".into();
            findings.push(Finding::failed(what).with_remedy(COPY_HINT.into()));
        }

        findings.extend(self.unregistered_consumers().await?);
        if self.dialect == Dialect::Postgres {
            findings.extend(self.old_transaction().await?);
        }

        self.require_writable().await?;
        findings.extend(self.faults().await?);
        if self.dialect == Dialect::MySql {
            findings.extend(self.unflushed_commits().await?);
        }
        Ok(findings)
    }

    /// Finds the events that no worker would ever get, because the queue's tables disagree. Those stay while the others leave,
    /// so in a long queue it looks at the oldest.
    async fn faults(&self) -> Result<Vec<Finding>, SourceError> {
        let groups = Group::all(&self.consumers, &[]);
        if groups.is_empty() {
            return Ok(Vec::new());
        }

        let oldest = self.oldest_sql(&groups, "e.consumer, e.lane, e.id, e.state", EXACT_MAX);
        let find_faults = queue_faults::among_sql(self.dialect, &self.schema, &oldest);
        let rows = self.query_by_index("check the queue's lanes", find_faults).await?;

        let own = rows.iter().filter(|row| self.consumers.contains(&row.text(0)));
        let problems = own.map(|row| format!("consumer {} {}", row.text(0), row.text(1)));
        let mut findings =
            Vec::from_iter(problems.map(|what| Finding::failed(what).with_remedy("run `postbox repair`".into())));

        if findings.is_empty() && !self.large_groups(&groups).await?.is_empty() {
            let what = "the lanes of the oldest 10,000 events in each state are intact; `postbox repair` examines all";
            findings.push(Finding::passed(what.into()));
        }
        Ok(findings)
    }

    /// Warns of the configured consumers that the database does not list. One migration registers all of them.
    async fn unregistered_consumers(&self) -> Result<Option<Finding>, SourceError> {
        let registered = self.registered().await?;
        let names = self.consumers.iter().map(String::as_str);
        let missing = Vec::from_iter(names.filter(|name| registered.iter().all(|known| known != name)));

        let what = match &missing[..] {
            [] => return Ok(None),
            [name] => format!("consumer {name} is not registered yet, so its workers cannot start"),
            _ => format!("consumers {} are not registered yet, so their workers cannot start", missing.join(", ")),
        };
        Ok(Some(Finding::warning(what).with_remedy(MIGRATE_HINT.into())))
    }

    /// Writing no rows tests the privileges, and that the server accepts writes.
    async fn require_writable(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        let tables = ["queue", "queue_lane", "queue_receiver", "queue_consumer"];
        let writes = tables.map(|table| format!("UPDATE {schema}.{table} SET consumer = consumer WHERE false"));
        self.query("write to the queue", writes.join(";")).await.map(drop)
    }

    /// Warns if MySQL confirms a commit before it has flushed its log.
    async fn unflushed_commits(&self) -> Result<Option<Finding>, SourceError> {
        let rows = self.query("read the server's settings", "SELECT @@innodb_flush_log_at_trx_commit".into()).await?;
        let is_unflushed = rows.first().map(|row| row.int(0)).transpose()?.is_some_and(|setting| setting != 1);

        Ok(is_unflushed.then(|| {
            Finding::warning("a server crash can lose events that have already been delivered to the queue".into())
                .with_remedy("set innodb_flush_log_at_trx_commit to 1".into())
        }))
    }

    /// Warns of a long transaction, because PostgreSQL cannot vacuum the events that were applied after it began. A
    /// transaction is long by its start time or, as another role's start time may be hidden, by the age of its id
    /// (`backend_xid`). The age of its snapshot (`backend_xmin`) is no criterion, because every running statement
    /// inherits that from the oldest transaction.
    async fn old_transaction(&self) -> Result<Option<Finding>, SourceError> {
        let seconds = LONG.as_secs();
        let find_oldest = format!(
            "SELECT pid, usename, greatest(age(backend_xid), age(backend_xmin)) AS later
             FROM pg_catalog.pg_stat_activity
             WHERE datname = current_database()
               AND usename IS NOT NULL
               AND coalesce(backend_xid, backend_xmin) IS NOT NULL
               AND (xact_start < now() - interval '{seconds} s' OR age(backend_xid) >= {LATER_TRANSACTIONS_MAX})
             ORDER BY later DESC, age(backend_xid) DESC NULLS LAST
             LIMIT 1"
        );

        let rows = self.query("look for old transactions", find_oldest).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let pid = row.int(0)?;
        let role = row.text(1);
        let later = row.int(2)?;

        let what = format!(
            "the transaction of session {pid} (role {role}) has stayed open during {later} others, which slows the queue"
        );
        let remedy = format!("let it end; to see it, run SELECT * FROM pg_stat_activity WHERE pid = {pid}");
        Ok(Some(Finding::warning(what).with_remedy(remedy)))
    }
}

impl Link {
    /// Reports the events that a consumer lacks, and whether it is still in use. `retention` is the outbox's.
    pub async fn check_consumer(
        &self,
        consumer: &StoredConsumer,
        is_configured: bool,
        retention: Duration,
    ) -> Result<Vec<Finding>, SourceError> {
        let name = &consumer.name;
        let mut findings = Vec::new();

        // A rename needs a warning only while a configuration or a worker still uses the old name.
        if let Some(new_name) = consumer.renamed_to.as_ref().filter(|_| is_configured || consumer.has_live_worker) {
            findings.push(advice::renamed(name, new_name).warning());
        }
        if consumer.is_retired() {
            return Ok(findings);
        }

        // Events are passed over if they were ignored before the consumer wanted their type. Repeated events are set
        // aside if they are too old for the inbox to recognize.
        let counts = self.passed_over(consumer, retention).await?;
        findings.extend(advice::ignored_events(consumer, &counts).map(Advice::warning));
        for (event_type, count) in self.removed_with_type(consumer).await? {
            findings.push(advice::removed_with_type(name, &event_type, count).warning());
        }
        findings.extend(advice::set_aside(name, self.set_aside(name).await?).map(Advice::warning));
        findings.extend(advice::dropped_topics(consumer).map(Advice::warning));

        if !is_configured && consumer.is_stopped() {
            findings.push(advice::stopped(name).warning());
        }
        Ok(findings)
    }
}
