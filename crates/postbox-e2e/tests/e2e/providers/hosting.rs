//! A hosted database: an address that stays, and the server that has it at the moment.

use crate::support::harness::until;
use postbox_testkit::services::{Mode, PgBouncer, PgVersion, Postgres, TcpProxy};

pub(super) const DATABASE: &str = "shop";

pub(super) struct Hosting {
    pub(super) server: Postgres,
    address: TcpProxy,
    /// In transaction mode, in front of the address.
    pooler: Option<PgBouncer>,
}

/// Runs statements in the application's database, and returns the first column.
#[track_caller]
pub(super) fn sql(server: &Postgres, statements: &str) -> Vec<String> {
    let rows = server.execute(DATABASE, statements).unwrap();
    rows.into_iter().filter_map(|row| row.into_iter().next().flatten()).collect()
}

impl Hosting {
    pub(super) fn start(version: PgVersion) -> Hosting {
        let server = Postgres::start(version).unwrap();
        server.execute("postgres", &format!("CREATE DATABASE {DATABASE}")).unwrap();

        let address = TcpProxy::start(server.port()).unwrap();
        Hosting { server, address, pooler: None }
    }

    pub(super) fn start_behind_pooler() -> Hosting {
        let hosting = Hosting::start(PgVersion::installed());
        let pooler =
            PgBouncer::start_with_settings(hosting.address.port(), "transaction", "admin_users = postgres").unwrap();

        Hosting { pooler: Some(pooler), ..hosting }
    }

    pub(super) fn has_pooler(&self) -> bool {
        self.pooler.is_some()
    }

    /// The port to which clients connect.
    pub(super) fn port(&self) -> u16 {
        self.pooler.as_ref().map_or(self.address.port(), PgBouncer::port)
    }

    pub(super) fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{DATABASE}", self.port())
    }

    /// Reaches the server even while the address is closed.
    #[track_caller]
    pub(super) fn sql(&self, statements: &str) -> Vec<String> {
        sql(&self.server, statements)
    }

    /// Keeps all clients from the server. A pooler makes them wait, and the bare address disconnects them.
    pub(super) fn close(&self) {
        match &self.pooler {
            Some(pooler) => drop(pooler.execute("pgbouncer", "PAUSE").unwrap()),
            None => self.address.set(Mode::Refuse),
        }

        let sessions = "SELECT pid
            FROM pg_stat_activity
            WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
        until("the clients' sessions have ended", || self.sql(sessions).is_empty());
    }

    pub(super) fn open(&self) {
        match &self.pooler {
            Some(pooler) => drop(pooler.execute("pgbouncer", "RESUME").unwrap()),
            None => self.address.set(Mode::Pass),
        }
    }

    /// Gives the address to another server, and kills the old one.
    pub(super) fn switch_to(&mut self, server: Postgres) {
        self.address.redirect(server.port());
        self.server = server;
    }

    /// Waits for five more orders.
    pub(super) fn wait_for_orders(&self) {
        self.wait_for_rows("orders");
    }

    /// Waits for five more orders, and for five more invoices.
    pub(super) fn wait_for_traffic(&self) {
        self.wait_for_rows("orders");
        self.wait_for_rows("invoices");
    }

    fn wait_for_rows(&self, table: &str) {
        let count = || self.sql(&format!("SELECT number FROM {table}")).len();
        let enough = count() + 5;

        until(&format!("there are more {table}"), || count() >= enough);
    }

    /// Advances the transaction counter without changing a row, so logical replication does not repeat it. Returns the
    /// counter's value.
    pub(super) fn use_transaction_ids(&self, count: u64) -> u64 {
        self.sql(&format!(
            "DO $$ BEGIN FOR i IN 1..{count} LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$"
        ));
        self.sql("SELECT pg_current_xact_id()")[0].parse().unwrap()
    }
}
