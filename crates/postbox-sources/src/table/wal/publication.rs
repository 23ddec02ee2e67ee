//! The publication, which decides whose inserts the server sends. A table that leaves it causes no error in the WAL, so
//! a stream remembers the catalog entries that make its table a member, and compares them.

use crate::error::refused;
use crate::table::definition::Wal;
use crate::table::mapping::Mapping;
use crate::table::sql::{Connection, Dialect};
use postbox_engine::SourceError;

const SQL: Dialect = Dialect::Postgres;

pub(in crate::table) struct Publication {
    pub(in crate::table) name: String,
    /// The table's quoted name. `None` if the source reads only messages.
    table: Option<String>,
}

pub(in crate::table) enum Membership {
    /// The server sends the table's inserts. The text changes when the table is added again.
    Intact(String),
    NoPublication,
    /// The problem, and the statement that fixes it.
    Broken(String, String),
}

impl Publication {
    /// `stored` is the name that the stream has used so far.
    pub(in crate::table) fn new(wal: &Wal, outbox: Option<&Mapping>, stored: Option<&str>) -> Publication {
        let name = wal.options.publication.as_deref().or(stored);
        Publication {
            name: name.map_or_else(|| super::slot::derived_name(&wal.subject(), None), Into::into),
            table: outbox.map(|outbox| outbox.name.clone()),
        }
    }

    pub(in crate::table) async fn membership(&self, connection: &Connection) -> Result<Membership, SourceError> {
        let (name, table) = (SQL.identifier(&self.name), self.table.as_deref().unwrap_or_default());
        let sql = format!(
            "SELECT concat(p.oid, ' ', r.oid), p.pubinsert::int, (c.relpersistence = 'u')::int, (to_jsonb(r) ->> 'prattrs' IS NOT NULL)::int,
               CASE WHEN p.puballtables OR r.oid IS NOT NULL THEN 1 ELSE (SELECT count(*) FROM pg_publication_tables t
                 WHERE t.pubname = p.pubname AND t.tablename = c.relname AND format('%I', t.schemaname) = c.relnamespace::regnamespace::text) END
             FROM pg_publication p LEFT JOIN pg_class c ON c.oid = to_regclass({})
             LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid AND r.prrelid = c.oid WHERE p.pubname = {}",
            SQL.optional(self.table.as_deref()),
            SQL.literal(&self.name),
        );
        let Some(row) = connection.query("read the publication", sql).await?.pop() else {
            return Ok(Membership::NoPublication);
        };
        let alter = format!("ALTER PUBLICATION {name}");
        let (problem, fix) = match () {
            () if self.table.is_none() => return Ok(Membership::Intact(row.text(0))),
            () if row.flag(2) => ("cannot include the unlogged table", format!("ALTER TABLE {table} SET LOGGED")),
            () if !row.flag(4) => ("does not include the table", format!("{alter} ADD TABLE {table}")),
            () if !row.flag(1) => ("does not publish the inserts into", format!("{alter} SET (publish = 'insert')")),
            () if row.flag(3) => {
                ("has only some columns of", format!("{alter} DROP TABLE {table}; {alter} ADD TABLE {table}"))
            }
            () => return Ok(Membership::Intact(row.text(0))),
        };
        Ok(Membership::Broken(format!("publication {} {problem} {table}", self.name), fix))
    }

    /// Creates the publication unless it exists. It publishes only inserts, because the application's DELETE would
    /// otherwise fail on a table without a primary key.
    pub(in crate::table) async fn create(&self, connection: &Connection) -> Result<String, SourceError> {
        if matches!(self.membership(connection).await?, Membership::NoPublication) {
            let tables = self.table.as_ref().map(|table| format!(" FOR TABLE {table}")).unwrap_or_default();
            let name = SQL.identifier(&self.name);
            let sql = format!(
                "CREATE PUBLICATION {name}{tables} WITH (publish = 'insert', publish_via_partition_root = true)"
            );
            let created = connection.query("create the publication", sql.clone()).await;
            // Another stream may have created it at the same time.
            if let (Err(error), Membership::NoPublication) = (created, self.membership(connection).await?) {
                let hint = format!("as the table's owner, run `postbox migrate` or {sql}");
                return Err(connection.blame(error, &format!("publication {}", self.name), &hint));
            }
        }
        self.require(self.membership(connection).await?)
    }

    /// The text of an intact membership.
    pub(in crate::table) fn require(&self, membership: Membership) -> Result<String, SourceError> {
        match membership {
            Membership::Intact(entries) => Ok(entries),
            Membership::Broken(problem, fix) => Err(refused(format!("{problem}; hint: run {fix}"))),
            Membership::NoPublication => Err(refused(format!(
                "publication {} does not exist; hint: in [source.wal], set publication to the one that the slot was read \
                 with, because a new publication cannot decode the changes before it",
                self.name
            ))),
        }
    }

    /// Why events may be missing from the WAL, if the membership is no longer the stored one.
    pub(in crate::table) fn change(&self, now: &Membership, stored: &str) -> Option<String> {
        match now {
            Membership::Intact(entries) if entries == stored => None,
            Membership::Intact(_) => Some(format!("publication {} or its table was recreated", self.name)),
            Membership::NoPublication => Some(format!("publication {} was dropped", self.name)),
            Membership::Broken(problem, _) => Some(problem.clone()),
        }
    }
}
