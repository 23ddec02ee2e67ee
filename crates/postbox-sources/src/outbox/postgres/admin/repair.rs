//! `postbox repair` on PostgreSQL. One transaction recreates dropped objects, restores what `layout` verifies, and has
//! `renumber` make every pending event readable again. It never deletes an event.
//!
//! `outbox.bin` is an event's partition. A generation is a set of six partitions: generation `g` has the bins from `6 *
//! g`, and `postbox rebase` starts the next one. The SQL function `bin()` returns the bin for new events, so `bin() /
//! 6` is the current generation and `bin() / 6 * 6` is its first bin.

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

/// See [`Admin::repair`](crate::admin::Admin::repair). After an error the connection closes, which rolls the
/// transaction back.
pub(crate) async fn repair(url: &str, schema: &str) -> Result<Vec<String>, SourceError> {
    let session = connect(url, Role::Admin).await?;
    let (identity, database) = current_identity(&session).await?;
    let mut repair = Repair { session: &session, name: schema, schema: quote(schema), changes: Vec::new() };

    repair.begin().await?;
    repair.recreate_objects().await?;

    let has_outbox = migrate::version(&session, schema).await? > 0;
    if has_outbox {
        repair.lock_outbox().await?;
        repair.restore_partitions().await?;
        repair.restore_sequence().await?;
        repair.restore_definition().await?;
        let generation = layout::verify(&session, schema).await?;

        // A cursor from another database says nothing about what is pending; `postbox rebase` handles that case.
        if foreign_cursor(&session, schema, identity, &database).await?.is_none() {
            repair.changes.extend(renumber::run(&session, schema, generation).await?);
        }
        if !repair.changes.is_empty() {
            repair.fence_relays().await?;
        }
    }

    repair.run("COMMIT").await?;
    Ok(repair.changes)
}

/// The transaction of a repair.
struct Repair<'a> {
    session: &'a Session,
    /// The schema's name, without quotes.
    name: &'a str,
    /// The schema's `name`, quoted.
    schema: String,
    /// One line for the operator about each change so far.
    changes: Vec<String>,
}

impl Repair<'_> {
    async fn run(&self, sql: &str) -> Result<(), SourceError> {
        self.session.batch_execute(sql).await.map_err(|e| failed(DOING, e))
    }

    async fn query(&self, sql: &str) -> Result<Vec<Row>, SourceError> {
        self.session.query_typed(sql, &[]).await.map_err(|e| failed(DOING, e))
    }

    /// Runs `sql`, and reports it to the operator as `what`.
    async fn change(&mut self, what: impl Into<String>, sql: &str) -> Result<(), SourceError> {
        self.changes.push(what.into());
        self.run(sql).await
    }

    async fn exists(&self, relation: &str) -> Result<bool, SourceError> {
        let relation = literal(&format!("{}.{relation}", self.schema));
        Ok(self.query(&format!("SELECT to_regclass({relation}) IS NOT NULL")).await?[0].get(0))
    }

    /// Begins the transaction, takes the migration lock, and recreates and refills the `migration` table if it is
    /// missing.
    ///
    /// The transaction runs as the owner of the existing tables, because that role's `SECURITY DEFINER` functions must
    /// be able to use what is recreated. `ORDER BY 3 DESC` picks the `migration` table if there is one.
    async fn begin(&mut self) -> Result<(), SourceError> {
        let schema = literal(&self.schema);
        let find_owner = format!(
            "SELECT relowner::regrole::text, pg_has_role(relowner, 'MEMBER'), relname = 'migration'
             FROM pg_class
             WHERE relnamespace = to_regnamespace({schema})
               AND relname IN ('migration', 'outbox', 'inbox', 'request', 'audit')
             ORDER BY 3 DESC
             LIMIT 1"
        );
        let row = self.query(&find_owner).await?.pop().ok_or_else(|| self.not_installed())?;
        let owner: &str = row.get(0);
        let may_act_as_owner: bool = row.get(1);
        let has_migration_table: bool = row.get(2);
        if !may_act_as_owner {
            return Err(refused(format!("only the tables' owner can repair them; hint: connect as role {owner}")));
        }

        let prelude = migrate::prelude_sql(self.name);
        let begin = format!(
            "BEGIN;
             SET LOCAL ROLE {owner};
             SET LOCAL statement_timeout = 0;
             {prelude}
             SET LOCAL lock_timeout = '3s'"
        );
        self.run(&begin).await?;

        if !has_migration_table {
            self.restore_versions().await?;
        }
        Ok(())
    }

    fn not_installed(&self) -> SourceError {
        refused(format!("schema {} is not installed; hint: run `postbox migrate`", self.schema))
    }

    /// Fills a new `migration` table with each version whose tables, views and functions all exist.
    async fn restore_versions(&mut self) -> Result<(), SourceError> {
        let mut record_versions = String::new();
        for part in POSTGRES {
            for step in part.steps {
                let missing = objects::missing(self.session, self.name, part, step.version).await?;
                if !missing.iter().any(objects::Object::is_required) {
                    record_versions += &migrate::extend_ledger_sql(step, self.name);
                    record_versions += &migrate::record_step_sql(part, step, self.name);
                }
            }
        }

        if record_versions.is_empty() {
            return Err(self.not_installed());
        }
        self.change("recreated table migration", &record_versions).await
    }

    /// Runs the migrations' statements again for each object that is missing.
    async fn recreate_objects(&mut self) -> Result<(), SourceError> {
        let changes_before = self.changes.len();
        let mut recreated_tables = Vec::new();

        for part in POSTGRES {
            let version = migrate::recorded_version(self.session, self.name, part).await?;
            ledger::require_known(part, version).map_err(refused)?;

            for object in objects::missing(self.session, self.name, part, version).await? {
                // A renamed table keeps the name of its primary key.
                let key = format!("{}_pkey", object.name);
                if object.is_table() && self.exists(&key).await? {
                    return Err(refused(ledger::renamed(object.name, &key)));
                }

                self.run(&object.sql(self.name)).await?;
                if object.is_definition() {
                    self.changes.push(format!("recreated {object}"));
                }
                if object.is_table() {
                    recreated_tables.push(object.name);
                }
            }
        }

        if self.changes.len() > changes_before {
            self.extend_tables().await?;
        }
        if recreated_tables.contains(&"lease") {
            self.restore_leases().await?;
        }
        if recreated_tables.contains(&"cursor") {
            self.forget_held_events().await?;
        }
        Ok(())
    }

    /// Repeats what later versions change in the tables of version 1. Triggers are dropped together with their
    /// function.
    async fn extend_tables(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        for (version, function) in [(4, "extend_tables"), (5, "add_takeover_columns")] {
            if migrate::version(self.session, self.name).await? >= version {
                self.run(&format!("SELECT {schema}.{function}()")).await?;
            }
        }
        Ok(())
    }

    /// Refills a recreated `lease` table from the cursors and the held rows. A stream without a lease row counts as
    /// new, and its `begin` setting could skip pending events.
    ///
    /// The number of shards comes from the newest cursor, or else from the held rows. The epoch (the fencing token)
    /// exceeds that of every cursor of the stream.
    async fn restore_leases(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        let insert_leases = format!(
            "INSERT INTO {schema}.lease (stream, shard, shards, epoch)
             SELECT stream, generate_series(0, shards - 1), shards, epoch
             FROM (
               SELECT DISTINCT ON (stream) stream, shards, max(epoch) OVER (PARTITION BY stream) + 1 AS epoch
               FROM (
                 SELECT stream, seq, shards, epoch FROM {schema}.cursor
                 UNION ALL
                 SELECT stream, 0, max(shard) + 1, 0 FROM {schema}.held GROUP BY stream
               ) known
               ORDER BY stream, seq DESC
             ) newest"
        );
        self.run(&insert_leases).await
    }

    /// Deletes the held rows of the current generation's events. Without their cursors, streams read these events
    /// again, and each would wait behind its own held row. `replay` is 0 for the first delivery, and -1 for the dead
    /// letter.
    async fn forget_held_events(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        let delete_held = format!(
            "DELETE FROM {schema}.held h
             USING {schema}.outbox o
             WHERE h.replay IN (0, -1)
               AND o.id = h.id
               AND o.event_id = h.event_id
               AND o.bin >= {schema}.bin() / 6 * 6"
        );
        self.run(&delete_held).await
    }

    async fn lock_outbox(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        self.run(&format!("LOCK TABLE {schema}.outbox IN ACCESS EXCLUSIVE MODE")).await
    }

    /// Attaches or recreates missing partitions, and makes unlogged ones logged.
    async fn restore_partitions(&mut self) -> Result<(), SourceError> {
        let schema = self.schema.clone();
        // The newest cursor or `bin()` gives the generation. Counting the partitions would not, since some may be
        // missing.
        let generation = format!(
            "greatest(0, coalesce(
               (SELECT generation FROM {schema}.cursor ORDER BY seq DESC LIMIT 1),
               {schema}.bin() / 6))"
        );

        for row in self.query(&layout::detached_partitions_sql(self.name, &generation)).await? {
            let bin: i32 = row.get(0);
            let table: &str = row.get(1);
            if self.exists(table).await? {
                let attach =
                    format!("ALTER TABLE {schema}.outbox ATTACH PARTITION {schema}.{table} FOR VALUES IN ({bin})");
                self.change(format!("attached table {table}"), &attach).await?;
            } else {
                let create =
                    format!("CREATE TABLE {schema}.{table} PARTITION OF {schema}.outbox FOR VALUES IN ({bin})");
                self.change(format!("recreated table {table}"), &create).await?;
            }
        }

        for row in self.query(&layout::unlogged_partitions_sql(self.name)).await? {
            let table: &str = row.get(0);
            self.change(format!("made table {table} logged"), &format!("ALTER TABLE {table} SET LOGGED")).await?;
        }
        Ok(())
    }

    /// Recreates a dropped id sequence. `renumber` then moves it past the ids in use.
    async fn restore_sequence(&mut self) -> Result<(), SourceError> {
        if self.exists("outbox_id_seq").await? {
            return Ok(());
        }

        let alter_id = format!("ALTER TABLE {}.outbox ALTER id", self.schema);
        let add_identity = format!(
            "{alter_id} DROP IDENTITY IF EXISTS;
             {alter_id} DROP DEFAULT;
             {alter_id} ADD GENERATED ALWAYS AS IDENTITY"
        );
        self.change("recreated sequence outbox_id_seq", &add_identity).await
    }

    /// Restores defaults, functions, sequence settings and the trigger `guard`, which rejects rows that no relay would
    /// read.
    async fn restore_definition(&mut self) -> Result<(), SourceError> {
        let schema = self.schema.clone();

        for defect in layout::inspect(self.session, self.name).await?.1 {
            let (what, fix) = match defect {
                Defect::Generation => {
                    let seconds: i64 = self.query(&partitions::read_retention_sql(self.name)).await?[0].get(0);
                    let retention = Duration::from_secs(seconds.unsigned_abs());
                    ("function bin", partitions::set_retention_sql(self.name, retention))
                }
                Defect::Defaults => {
                    let set_defaults = format!(
                        "ALTER TABLE {schema}.outbox
                           ALTER txid SET DEFAULT pg_current_xact_id(),
                           ALTER bin SET DEFAULT {schema}.bin()"
                    );
                    ("the defaults of txid and bin", set_defaults)
                }
                Defect::Sequence { .. } => {
                    let reset_sequence = format!("ALTER SEQUENCE {schema}.outbox_id_seq CACHE 1 INCREMENT 1");
                    ("the settings of outbox_id_seq", reset_sequence)
                }
                Defect::ShardFunction => {
                    // The first migration of the outbox has the original definition.
                    let objects = objects::of(&POSTGRES[0].steps[0]);
                    let slot = objects.iter().find(|object| object.name == "slot").expect("version 1 creates slot()");
                    ("function slot", slot.sql(self.name).replacen("CREATE", "CREATE OR REPLACE", 1))
                }
                Defect::Partition(_) | Defect::Columns(_) => continue, // the final verification reports these
            };
            self.change(format!("restored {what}"), &fix).await?;
        }

        let is_guard_missing: bool = self.query(&layout::guard_missing_sql(self.name)).await?[0].get(0);
        if is_guard_missing {
            self.change("restored trigger guard", &format!("SELECT {schema}.install_guard()")).await?;
        }
        Ok(())
    }

    /// Raises the epoch, so that relays that have read the old ids can no longer settle. The leases keep their expiry
    /// (`until`), because those relays' sends may still be in flight.
    async fn fence_relays(&self) -> Result<(), SourceError> {
        let schema = &self.schema;
        self.run(&format!("UPDATE {schema}.lease SET epoch = epoch + 1, owner = NULL, error = NULL")).await
    }
}
