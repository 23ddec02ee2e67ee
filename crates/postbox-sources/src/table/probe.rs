//! A polled table's part of a probe; see `shared::probe`.

use super::definition::Table;
use super::mapping::Mapping;
use super::polled::baseline::needs_review_sql;
use super::polled::pending::unread_rows;
use super::state::lease::{self, Stored};
use super::state::schema;
use crate::config::SourceConfig;
use crate::shared::blockers::FailingUnit;
use crate::shared::probe::{Probed, StreamSql};
use crate::shared::schedules::has_due_sql;
use postbox_db::internal::sql::{Connection, Purpose};
use postbox_engine::SourceError;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A locked table must not hold up the probes of other tenants.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Mapping a table takes several queries, so probes reuse the result for this long, or until one fails.
const MAPPING_LIFETIME: Duration = Duration::from_secs(60);

pub(crate) struct TableProbe {
    table: Arc<Table>,
    mapped: Option<(Instant, Arc<Mapping>)>,
}

impl TableProbe {
    pub(crate) fn new(table: Table) -> TableProbe {
        TableProbe { table: Arc::new(table), mapped: None }
    }

    pub(crate) async fn connect(&self) -> Result<Connection, SourceError> {
        let connection = self.table.connect(Purpose::Admin).await?;
        connection.limit_queries(QUERY_TIMEOUT).await?;
        Ok(connection)
    }

    pub(crate) async fn run(
        &mut self,
        connection: &Connection,
        streams: &[SourceConfig],
    ) -> Result<Probed, SourceError> {
        let (mapped_at, mapping) = match self.mapped.take() {
            Some((mapped_at, mapping)) if mapped_at.elapsed() < MAPPING_LIFETIME => (mapped_at, mapping),
            _ => (Instant::now(), schema::open(connection, &self.table).await?),
        };

        let leases = lease::streams(connection, &mapping).await?;
        let mut selects = Vec::new();
        for config in streams {
            let stored = leases.iter().find(|stored| stored.stream == config.stream);
            selects.push(stream_sql(&mapping, config, stored)?.select());
        }

        let rows = connection.batch("look for new events", selects).await?;
        self.mapped = Some((mapped_at, mapping));
        Probed::read(&rows)
    }
}

/// `stored` is `None` if no relay has started the stream yet.
fn stream_sql<'a>(
    mapping: &Mapping,
    config: &'a SourceConfig,
    stored: Option<&Stored>,
) -> Result<StreamSql<'a>, SourceError> {
    let dialect = mapping.dialect;
    let unread_rows = unread_rows(mapping, &config.stream, stored)?;

    let mut reasons = vec![format!("EXISTS (SELECT 1 FROM {unread_rows})")];
    if let Some(stored) = stored {
        reasons.extend(needs_review_sql(mapping, stored)?);
    }
    if mapping.table.is_own {
        reasons.push(has_due_sql(dialect, &dialect.identifier(&mapping.table.location.schema)));
    }

    Ok(StreamSql {
        config,
        dialect,
        is_served: stored.and_then(Stored::live_owner).is_some().to_string(),
        has_unread: reasons.join(" OR "),
        held: mapping.table.side_table("held"),
        is_own_held: format!("stream = {}", dialect.literal(&config.stream)),
        key: "order_key",
        failing_unit: FailingUnit::Microseconds,
        now: dialect.now(),
        operations: mapping.table.side_table("operation"),
    })
}
