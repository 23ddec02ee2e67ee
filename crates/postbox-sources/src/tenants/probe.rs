//! Probes one tenant, whichever kind of source it has.

use crate::config::SourceConfig;
use crate::outbox::postgres::OutboxProbe;
use crate::shared::probe::Probed;
use crate::table::{Table, TableProbe};
use postbox_db::internal::location::Location;
use postbox_db::internal::sql::{Connection, Server, is_statement_timeout};
use postbox_engine::SourceError;
use postbox_postgres::internal::url::PostgresUrl;
use std::time::Duration;

pub struct Probe {
    streams: Vec<SourceConfig>,
    kind: Kind,
}

enum Kind {
    /// postbox's own outbox on PostgreSQL, at this URL.
    Outbox(PostgresUrl, OutboxProbe),
    Table(TableProbe),
}

/// A connection for the probes of all tenants that have the same URL.
pub struct ProbeConnection(Connection);

impl Probe {
    /// For the `streams` of postbox's own outbox at `location`, or of an existing `table` there. Does not connect.
    ///
    /// # Errors
    /// The location is invalid, or names neither PostgreSQL nor MySQL.
    pub fn new(location: &Location, table: Option<Table>, streams: Vec<SourceConfig>) -> Result<Probe, SourceError> {
        let server = Server::new(location)?;

        let kind = match (table, server.postgres_url()) {
            (Some(table), _) => Kind::Table(TableProbe::new(table)),
            (None, Some(url)) => Kind::Outbox(url.clone(), OutboxProbe::new(&location.schema)),
            // A probe deletes nothing, so the retention does not matter.
            (None, None) => Kind::Table(TableProbe::new(Table::own(location, Duration::ZERO)?)),
        };
        Ok(Probe { streams, kind })
    }

    /// # Errors
    /// The database is unavailable.
    pub async fn connect(&self) -> Result<ProbeConnection, SourceError> {
        let connection = match &self.kind {
            Kind::Outbox(url, _) => Connection::open_bare(url).await?,
            Kind::Table(table) => table.connect().await?,
        };
        Ok(ProbeConnection(connection))
    }

    /// # Errors
    /// The database is unavailable, is not migrated, or has a table locked.
    pub async fn run(&mut self, ProbeConnection(connection): &ProbeConnection) -> Result<Probed, SourceError> {
        let probed = match &mut self.kind {
            Kind::Outbox(_, outbox) => outbox.run(connection, &self.streams).await,
            Kind::Table(table) => table.run(connection, &self.streams).await,
        };

        match probed {
            Err(error) if is_statement_timeout(&error) => Ok(Probed::TIMED_OUT),
            probed => probed,
        }
    }
}

impl ProbeConnection {
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Says goodbye to the server, which might otherwise log each connection as aborted.
    pub async fn close(self) {
        self.0.close().await;
    }
}
