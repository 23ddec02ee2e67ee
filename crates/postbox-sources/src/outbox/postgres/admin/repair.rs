//! `postbox repair` on PostgreSQL. One transaction recreates dropped objects, restores what `layout` verifies, and has
//! `renumber` make every pending event readable again. It never deletes an event.

use super::renumber;
use crate::db::ledger;
use crate::db::postgres::{migrate, objects, partitions};
use crate::outbox::postgres::schema::layout::{self, Defect};
use crate::outbox::postgres::state::identity::{current_identity, foreign_cursor};
use postbox::schema::{POSTGRES, quote};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{failed, refused};
use postbox_postgres::internal::session::{Role, Session, connect};
use postbox_postgres::internal::values::literal;
use std::time::Duration;
use tokio_postgres::Row;

const DOING: &str = "repair the schema";

/// See [`crate::AnyAdmin::repair`]. After an error the connection closes, which rolls the transaction back.
pub(crate) async fn repair(url: &str, schema: &str) -> Result<Vec<String>, SourceError> {
    let session = connect(url, Role::Admin).await?;
    let (identity, database) = current_identity(&session).await?;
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
    async fn begin(&mut self) -> Result<(), SourceError> {
        let sql = format!(
            "SELECT relowner::regrole::text, pg_has_role(relowner, 'MEMBER'), relname = 'migration' FROM pg_class \
             WHERE relnamespace = to_regnamespace({}) AND relname IN ('migration', 'outbox', 'inbox', 'request', 'audit') \
             ORDER BY 3 DESC LIMIT 1",
            literal(&self.name)
        );
        let row = self.query(&sql).await?.pop().ok_or_else(|| self.not_installed())?;
        let owner: &str = row.get(0);
        if !row.get::<_, bool>(1) {
            return Err(refused(format!("only the tables' owner can repair them; hint: connect as role {owner}")));
        }
        let prelude = migrate::prelude_sql(self.schema);
        self.run(&format!(
            "BEGIN; SET LOCAL ROLE {owner}; SET LOCAL statement_timeout = 0; {prelude} SET LOCAL lock_timeout = '3s'"
        ))
        .await?;
        if !row.get::<_, bool>(2) {
            self.restore_versions().await?;
        }
        Ok(())
    }

    fn not_installed(&self) -> SourceError {
        refused(format!("schema {} is not installed; hint: run `postbox migrate`", self.name))
    }

    /// Fills a new `migration` table with each version whose tables, views and functions all exist.
    async fn restore_versions(&mut self) -> Result<(), SourceError> {
        let mut sql = String::new();
        for part in POSTGRES {
            for step in part.steps {
                let missing = objects::missing(self.session, self.schema, part, step.version).await?;
                if !missing.iter().any(objects::Object::is_required) {
                    sql += &(migrate::extend_ledger_sql(step, self.schema)
                        + &migrate::record_step_sql(part, step, self.schema));
                }
            }
        }
        if sql.is_empty() {
            return Err(self.not_installed());
        }
        self.change("recreated table migration", &sql).await
    }

    async fn recreate_objects(&mut self) -> Result<(), SourceError> {
        let (mut recreated, before) = (Vec::new(), self.changes.len());
        for part in POSTGRES {
            let version = migrate::recorded_version(self.session, self.schema, part).await?;
            ledger::require_known(part, version).map_err(refused)?;
            for object in objects::missing(self.session, self.schema, part, version).await? {
                // A renamed table keeps the name of its primary key.
                let key = format!("{}_pkey", object.name);
                if object.is_table() && self.exists(&key).await? {
                    return Err(refused(ledger::renamed(object.name, &key)));
                }
                self.run(&object.sql(self.schema)).await?;
                self.changes.extend(object.is_definition().then(|| format!("recreated {object}")));
                recreated.extend(object.is_table().then_some(object.name));
            }
        }
        // These versions change the tables of version 1. Triggers are dropped together with their function.
        for (version, function) in [(4, "extend_tables"), (5, "add_takeover_columns")] {
            if self.changes.len() > before && migrate::version(self.session, self.schema).await? >= version {
                self.run(&format!("SELECT {}.{function}()", self.name)).await?;
            }
        }
        self.restore_streams(&recreated).await
    }

    /// Makes the streams' remaining state agree with the `recreated` tables.
    async fn restore_streams(&self, recreated: &[&str]) -> Result<(), SourceError> {
        let name = &self.name;
        if recreated.contains(&"lease") {
            // A stream without a lease row counts as new, and its `begin` setting could skip pending events.
            self.run(&format!(
                "INSERT INTO {name}.lease (stream, shard, shards, epoch) SELECT stream, generate_series(0, shards - 1), shards, epoch \
                 FROM (SELECT DISTINCT ON (stream) stream, shards, max(epoch) OVER (PARTITION BY stream) + 1 AS epoch \
                 FROM (SELECT stream, seq, shards, epoch FROM {name}.cursor \
                 UNION ALL SELECT stream, 0, max(shard) + 1, 0 FROM {name}.held GROUP BY stream) known ORDER BY stream, seq DESC) newest"
            ))
            .await?;
        }
        if recreated.contains(&"cursor") {
            // These events are read again, and would wait behind their own held rows. Replay -1 is the dead letter.
            self.run(&format!(
                "DELETE FROM {name}.held h USING {name}.outbox o \
                 WHERE h.replay IN (0, -1) AND o.id = h.id AND o.event_id = h.event_id AND o.bin >= {name}.bin() / 6 * 6"
            ))
            .await?;
        }
        Ok(())
    }

    /// The partitions and the id sequence.
    async fn restore_storage(&mut self) -> Result<(), SourceError> {
        let name = self.name.clone();
        let generation = format!(
            "greatest(0, coalesce((SELECT generation FROM {name}.cursor ORDER BY seq DESC LIMIT 1), {name}.bin() / 6))"
        );
        for row in self.query(&layout::detached_partitions_sql(self.schema, &generation)).await? {
            let (bin, table): (i32, &str) = (row.get(0), row.get(1));
            let (verb, sql) = match self.exists(table).await? {
                true => ("attached", format!("ALTER TABLE {name}.outbox ATTACH PARTITION {name}.{table}")),
                false => ("recreated", format!("CREATE TABLE {name}.{table} PARTITION OF {name}.outbox")),
            };
            self.change(format!("{verb} table {table}"), &format!("{sql} FOR VALUES IN ({bin})")).await?;
        }
        for row in self.query(&layout::unlogged_partitions_sql(self.schema)).await? {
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
                    let seconds: i64 = self.query(&partitions::read_retention_sql(self.schema)).await?[0].get(0);
                    (
                        "function bin",
                        partitions::set_retention_sql(self.schema, Duration::from_secs(seconds.unsigned_abs())),
                    )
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
        if self.query(&layout::guard_missing_sql(self.schema)).await?[0].get(0) {
            self.change("restored trigger guard", &format!("SELECT {name}.install_guard()")).await?;
        }
        Ok(())
    }
}
