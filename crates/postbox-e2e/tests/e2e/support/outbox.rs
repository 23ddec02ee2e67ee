//! The view of a [`Site`] that the upgrade tests use. Other tests use `Site::outbox`.

use crate::support::harness::Folder;
use crate::support::site::{Server, Site};

pub(crate) struct Outbox {
    pub(crate) folder: Folder,
    /// The name of the PostgreSQL database, or `None` on SQLite.
    pub(crate) database: Option<String>,
}

impl Outbox {
    pub(crate) fn new(server: Server) -> Outbox {
        let site = Site::outbox(server);
        Outbox { folder: site.folder, database: server.is_postgres().then_some(site.database) }
    }

    fn site(&self) -> Site {
        let mut site = self.database.as_deref().map_or_else(|| Site::new(Server::Sqlite), Site::existing);
        site.folder = self.folder.clone();
        site
    }

    pub(crate) fn configure(&self, text: &str) {
        self.site().write_config(text);
    }

    pub(crate) fn sql(&self, sql: &str) {
        self.site().sql(sql);
    }

    pub(crate) fn number(&self, sql: &str) -> i64 {
        self.site().number(sql)
    }

    pub(crate) fn publish(&self, event_type: &str) -> String {
        self.site().publish(event_type)
    }

    pub(crate) fn wait_for(&self, count: &str, value: u64) {
        self.site().wait_for_status(count, value);
    }

    pub(crate) fn check_reports(&self, words: &[&str]) {
        self.site().check_reports(words);
    }
}

/// Defines the tests `NAME::postgres` and `NAME::sqlite` for functions that take an [`Outbox`].
macro_rules! on_both_databases {
    ($($name:ident)*) => { $(
        mod $name {
            use crate::support::{outbox::Outbox, site::Server};

            #[test]
            fn postgres() { super::$name(&Outbox::new(Server::Postgres)) }
            #[test]
            fn sqlite() { super::$name(&Outbox::new(Server::Sqlite)) }
        }
    )* };
}
pub(crate) use on_both_databases;
