//! `postbox repair` on PostgreSQL. One transaction recreates dropped objects, restores what `layout` verifies, and has
//! `renumber` make every pending event readable again. It never deletes an event.

use super::connect::{Role, Session, connect};
use super::error::{failed, refused};
use super::identity::{foreign_cursor, here};
use super::layout::{self, Defect};
use super::migrate::{self, literal};
use super::{objects, renumber, retention};
use postbox::schema::{POSTGRES, quote};
use postbox_engine::SourceError;
use std::time::Duration;
use tokio_postgres::Row;

const DOING: &str = "repair the schema";

/// See [`crate::AnyAdmin::repair`]. After an error the connection closes, which rolls the transaction back.
pub(crate) async fn repair(url: &str, schema: &str) -> Result<Vec<String>, SourceError> {
    let session = connect(url, Role::Admin, |_| ()).await?;
    let (identity, database) = here(&session).await?;
    let mut repair = Repair { session: &session, schema, name: quote(schema), changes: Vec::new() };
    repair.begin().await?;
    repair.recreate_objects().await?;
    if migrate::version(&session, schema).await? > 0 {
        repair.run(&format!("LOCK TABLE {}.outbox IN ACCESS EXCLUSIVE MODE", repair.name)).await?;
        repair.restore_storage().await?;
        repair.restore_definition().await?;
        let generation = layout::verify(&session, schema).await?;
        // A cursor from another database says nothing about what is pending; `postbox rebase` handles that case.
        if foreign_cursor(&session, schema, identity, &database).await?.is_none() {
            repair.changes.extend(renumber::run(&session, schema, generation).await?);
        }
        if !repair.changes.is_empty() {
            // Fences relays that have read the old ids. Their leases stay, because their sends may still be in flight.
            repair
                .run(&format!("UPDATE {}.lease SET epoch = epoch + 1, owner = NULL, error = NULL", repair.name))
                .await?;
        }
    }
    repair.run("COMMIT").await?;
    Ok(repair.changes)
}

struct Repair<'a> {
    session: &'a Session,
    schema: &'a str,
    /// The schema, quoted.
    name: String,
    changes: Vec<String>,
}

impl Repair<'_> {
    async fn run(&self, sql: &str) -> Result<(), SourceError> {
        self.session.batch_execute(sql).await.map_err(|e| failed(DOING, e))
    }

    async fn query(&self, sql: &str) -> Result<Vec<Row>, SourceError> {
        self.session.query_typed(sql, &[]).await.map_err(|e| failed(DOING, e))
    }

    async fn change(&mut self, what: impl Into<String>, sql: &str) -> Result<(), SourceError> {
        self.changes.push(what.into());
        self.run(sql).await
    }

    async fn exists(&self, relation: &str) -> Result<bool, SourceError> {
        let relation = literal(&format!("{}.{relation}", self.name));
        Ok(self.query(&format!("SELECT to_regclass({relation}) IS NOT NULL")).await?[0].get(0))
    }

    /// Works as the owner of the other tables, whose `SECURITY DEFINER` functions must be able to use what is recreated.
    async fn begin(&self) -> Result<(), SourceError> {
        if !self.exists("migration").await? {
            return Err(refused(format!("schema {} is not installed; hint: run `postbox migrate`", self.name)));
        }
        let ledger = layout::regclass(self.schema, "migration");
        let sql = format!(
            "SELECT relowner::regrole::text, pg_has_role(relowner, 'MEMBER') FROM pg_class WHERE oid = {ledger}"
        );
        let row = self.query(&sql).await?.remove(0);
        let owner: &str = row.get(0);
        if !row.get::<_, bool>(1) {
            return Err(refused(format!("only the tables' owner can repair them; hint: connect as role {owner}")));
        }
        let prelude = migrate::prelude(self.schema);
        self.run(&format!(
            "BEGIN; SET LOCAL ROLE {owner}; SET LOCAL statement_timeout = 0; {prelude} SET LOCAL lock_timeout = '3s'"
        ))
        .await
    }

    async fn recreate_objects(&mut self) -> Result<(), SourceError> {
        for part in POSTGRES {
            let version = migrate::recorded(self.session, self.schema, part).await?;
            crate::ledger::require_known(part, version).map_err(refused)?;
            for object in objects::missing(self.session, self.schema, part, version).await? {
                self.run(&object.sql(self.schema)).await?;
                self.changes.extend(object.is_definition().then(|| format!("recreated {object}")));
            }
        }
        Ok(())
    }

    /// The partitions and the id sequence.
    async fn restore_storage(&mut self) -> Result<(), SourceError> {
        let name = self.name.clone();
        let generation = format!(
            "greatest(0, coalesce((SELECT generation FROM {name}.cursor ORDER BY seq DESC LIMIT 1), {name}.bin() / 6))"
        );
        for row in self.query(&layout::unattached(self.schema, &generation)).await? {
            let (bin, table): (i32, &str) = (row.get(0), row.get(1));
            let (verb, sql) = match self.exists(table).await? {
                true => ("attached", format!("ALTER TABLE {name}.outbox ATTACH PARTITION {name}.{table}")),
                false => ("recreated", format!("CREATE TABLE {name}.{table} PARTITION OF {name}.outbox")),
            };
            self.change(format!("{verb} table {table}"), &format!("{sql} FOR VALUES IN ({bin})")).await?;
        }
        for row in self.query(&layout::unlogged(self.schema)).await? {
            let table: &str = row.get(0);
            self.change(format!("made table {table} logged"), &format!("ALTER TABLE {table} SET LOGGED")).await?;
        }
        if !self.exists("outbox_id_seq").await? {
            let id = format!("ALTER TABLE {name}.outbox ALTER id");
            let sql = format!("{id} DROP IDENTITY IF EXISTS; {id} DROP DEFAULT; {id} ADD GENERATED ALWAYS AS IDENTITY");
            self.change("recreated sequence outbox_id_seq", &sql).await?;
        }
        Ok(())
    }

    /// Defaults, functions, sequence settings and the write guard.
    async fn restore_definition(&mut self) -> Result<(), SourceError> {
        let name = self.name.clone();
        for defect in layout::inspect(self.session, self.schema).await?.1 {
            let (what, sql) = match defect {
                Defect::Generation => {
                    let seconds: i64 = self.query(&retention::installed(self.schema)).await?[0].get(0);
                    ("function bin", retention::install(self.schema, Duration::from_secs(seconds.unsigned_abs())))
                }
                Defect::Defaults => (
                    "the defaults of txid and bin",
                    format!(
                        "ALTER TABLE {name}.outbox ALTER txid SET DEFAULT pg_current_xact_id(), ALTER bin SET DEFAULT {name}.bin()"
                    ),
                ),
                Defect::Sequence { .. } => (
                    "the settings of outbox_id_seq",
                    format!("ALTER SEQUENCE {name}.outbox_id_seq CACHE 1 INCREMENT 1"),
                ),
                Defect::ShardFunction => {
                    let objects = objects::of(&POSTGRES[0].steps[0]);
                    let slot = objects.iter().find(|object| object.name == "slot").expect("version 1 creates slot()");
                    ("function slot", slot.sql(self.schema).replacen("CREATE", "CREATE OR REPLACE", 1))
                }
                Defect::Partition(_) | Defect::Columns(_) => continue, // the final verification reports these
            };
            self.change(format!("restored {what}"), &sql).await?;
        }
        if self.query(&layout::unguarded(self.schema)).await?[0].get(0) {
            self.change("restored trigger guard", &format!("SELECT {name}.install_guard()")).await?;
        }
        Ok(())
    }
}
