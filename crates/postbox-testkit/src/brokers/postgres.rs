//! A destination table for the PostgreSQL sink, created by the statement in the manual.
//!
//! Through `Target`, a test points a relay here and reads what has arrived. `send_bare` sends without postbox, as a
//! baseline for benchmarks.

use super::target::{Target, bare_headers, decode};
use crate::services::{PgOptions, PgVersion, Postgres};
use crate::sink_suite::Received;
use anyhow::{Context, Result, anyhow};
use std::collections::BTreeMap;
use std::sync::LazyLock;
use tokio_postgres::{Client, NoTls};

const MANUAL: &str = "docs/sinks/postgres.md";

/// The server that the process shares. It syncs its commits, as a real destination would.
pub fn server() -> Result<&'static Postgres> {
    static SHARED: LazyLock<Result<Postgres>> =
        LazyLock::new(|| Postgres::start_with(PgVersion::installed(), &PgOptions { fsync: true, extra: Vec::new() }));
    SHARED.as_ref().map_err(|error| anyhow!("{error:#}"))
}

/// The table `received_events`, in a database of its own.
pub struct Table {
    pub url: String,
    pub client: Client,
}

impl Table {
    pub async fn shared() -> Result<Table> {
        let url = tokio::task::spawn_blocking(|| server().map(Postgres::create_database)).await??;
        Table::create(url).await
    }

    pub async fn create(url: String) -> Result<Table> {
        let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
        tokio::spawn(connection);

        let listing = crate::page(MANUAL).split("```").find_map(|listing| listing.strip_prefix("sql\n"));
        client.batch_execute(listing.context("the manual has no SQL listing")?).await?;
        Ok(Table { url, client })
    }
}

#[async_trait::async_trait]
impl Target for Table {
    fn topic(&self) -> String {
        "order".into()
    }

    fn options(&self) -> String {
        format!("url = {:?}\n", self.url)
    }

    fn keeps_order(&self) -> bool {
        true
    }

    async fn received(&self) -> Result<Vec<Received>> {
        let rows = self.client.query("SELECT headers::text, payload FROM received_events ORDER BY id", &[]).await?;
        let decoded = rows.iter().map(|row| {
            let payload: Option<&[u8]> = row.get(1);
            let received = decode(serde_json::from_str(row.get(0))?, payload.unwrap_or_default())?;
            // `decode` got an empty body for a tombstone. Only the column tells that apart from an empty payload.
            Ok(Received { body: payload.map(Vec::from), ..received })
        });
        decoded.collect()
    }

    async fn send_bare(&self, count: usize, body: &[u8]) -> Result<()> {
        const BATCH: usize = 4096;
        const INSERT: &str = "\
            INSERT INTO received_events (event_id, replay, topic, aggregate_type, aggregate_id, event_type, headers, payload) \
            SELECT id::uuid, 0, 'order', 'order', aggregate, 'order.changed', headers::jsonb, payload \
            FROM unnest($1::text[], $2::text[], $3::text[], $4::bytea[]) AS e (id, aggregate, headers, payload) \
            ON CONFLICT (event_id, replay, topic) DO NOTHING";

        for first in (0..count).step_by(BATCH) {
            let rows = Vec::from_iter((first..count.min(first + BATCH)).map(|n| BTreeMap::from(bare_headers(n))));
            let column = |name: &str| Vec::from_iter(rows.iter().map(|row| row[name].clone()));
            let headers = rows.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
            let bodies = vec![body; rows.len()];
            self.client.execute(INSERT, &[&column("event_id"), &column("aggregate_id"), &headers, &bodies]).await?;
        }
        Ok(())
    }
}
