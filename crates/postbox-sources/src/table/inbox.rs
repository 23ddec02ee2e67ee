//! Reads a consumer's inbox on PostgreSQL or MySQL, for `postbox reconcile`.

use crate::admin::inbox::{Inbox, InboxUse};
use crate::db::location::Location;
use crate::db::sql::{ColumnKind, Connection, Dialect, Purpose, Row, Server};
use postbox_engine::SourceError;
use std::time::Duration;
use uuid::Uuid;

pub(crate) struct SqlInbox {
    connection: Connection,
    dialect: Dialect,
    /// Quoted.
    schema: String,
}

impl SqlInbox {
    pub(crate) async fn open(location: &Location) -> Result<SqlInbox, SourceError> {
        let server = Server::new(location)?;
        let (connection, dialect) = (Connection::open(&server, Purpose::Admin, None).await?, server.dialect());
        Ok(SqlInbox { connection, dialect, schema: dialect.identifier(&location.schema) })
    }

    async fn query(&self, sql: String) -> Result<Vec<Row>, SourceError> {
        let hint = "check that --inbox names the consumer's database, that `postbox migrate inbox` has run there, and that the \
                    user may read the inbox";
        self.connection
            .query("read the inbox", sql)
            .await
            .map_err(|error| self.connection.blame(error, "--inbox", hint))
    }
}

#[async_trait::async_trait]
impl Inbox for SqlInbox {
    async fn received(&self, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError> {
        let (dialect, ids) = (self.dialect, Vec::from_iter(events.iter().map(Uuid::to_string)));
        let (kind, tables) = match dialect {
            Dialect::Postgres => (ColumnKind::Uuid, &["inbox", "inbox_dead"][..]),
            Dialect::MySql => (ColumnKind::BinaryUuid, &["inbox"][..]),
        };
        let select = |table| {
            format!(
                "SELECT {} FROM {}.{table} WHERE consumer = {} AND {}",
                dialect.text("event_id", kind),
                self.schema,
                dialect.literal(consumer),
                dialect.one_of("event_id", kind, &ids),
            )
        };
        let rows = self.query(Vec::from_iter(tables.iter().map(select)).join(" UNION ALL ")).await?;
        Ok(rows.iter().filter_map(|row| row.text(0).parse().ok()).collect())
    }

    async fn describe(&self, consumer: &str) -> Result<InboxUse, SourceError> {
        let (schema, consumer) = (&self.schema, self.dialect.literal(consumer));
        let uses =
            |table| self.dialect.flag(&format!("EXISTS (SELECT 1 FROM {schema}.{table} WHERE consumer = {consumer})"));
        let seconds = match self.dialect {
            Dialect::Postgres => format!("extract(epoch FROM {schema}.inbox_retention())::bigint"),
            Dialect::MySql => format!("{schema}.inbox_retention() * 86400"),
        };
        let row =
            self.query(format!("SELECT {}, {}, {seconds}", uses("inbox"), uses("inbox_position"))).await?.remove(0);
        let retention = Duration::from_secs(row.int(2).unsigned_abs());
        Ok(InboxUse { has_ids: row.flag(0), has_positions: row.flag(1), retention })
    }
}
