//! Reads and changes the outbox's stored setting `commit_order`. The schema's `commit_order.sql` has the mechanism.

use super::migrate;
use crate::location::{Database, Location};
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::session::{Session, connect_admin};
use postbox_postgres::internal::values::literal;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Row};

/// The version of the outbox that adds the setting. `repair` also works on older ones.
const VERSION: i32 = 7;
const CHANGE: &str = "change the setting commit_order";
/// The comment on the function `commit_order` that records a chosen `false`. A library's script reads no configuration,
/// and must not undo that choice.
const TURNED_OFF: &str = "Turned off by the key commit_order";

/// The setting, and what could keep it from working.
#[derive(Default)]
pub struct CommitOrder {
    /// The stored value.
    pub is_on: bool,
    /// A trigger is missing or disabled, as after a rebase by an earlier release.
    pub is_damaged: bool,
    /// A publication or a slot that replicates the outbox's updates, such as `publication "orders"`.
    pub replication: Option<String>,
}

/// What an installation does with the setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// The configuration names this value.
    Named(bool),
    /// It turns the setting on, unless a configuration has turned it off. It asks first if the outbox's updates are
    /// replicated, because a reader such as Debezium would send each renumbered event twice. It also asks if those updates
    /// run a trigger of the application, whose error would fail a commit.
    Default,
}

async fn connect(location: &Location) -> Result<Session, SourceError> {
    match location.database()? {
        Database::Postgres(url) => Box::pin(connect_admin(&url)).await,
        _ => Err(refused("commit_order needs PostgreSQL")),
    }
}

async fn query(client: &Client, action: &str, sql: &str) -> Result<Row, SourceError> {
    with_timeout(STATEMENT_TIMEOUT, action, client.query_typed_one(sql, &[])).await
}

/// The setting is off while the outbox does not exist.
pub async fn read(location: &Location) -> Result<CommitOrder, SourceError> {
    let session = connect(location).await?;
    match migrate::version(&session, &location.schema).await? {
        0 => return Ok(CommitOrder::default()),
        installed => migrate::require_current(&location.schema, installed)?,
    }

    let read_setting = format!(
        "SELECT {schema}.commit_order(), EXISTS (SELECT FROM {schema}.commit_order_mismatches()), ({replication})",
        schema = quote(&location.schema),
        replication = replication_sql(&location.schema),
    );
    let row = query(&session, "read the setting commit_order", &read_setting).await?;
    Ok(CommitOrder { is_on: row.get(0), is_damaged: row.get(1), replication: row.get(2) })
}

/// Selects what replicates the outbox's updates, or NULL. Debezium's plugin `decoderbufs` reads all tables, and needs no
/// publication.
fn replication_sql(schema: &str) -> String {
    format!(
        "SELECT format('publication \"%s\"', pubname)\n  \
         FROM pg_publication p\n  \
         JOIN pg_publication_tables t USING (pubname)\n  \
         WHERE p.pubupdate AND t.schemaname = {name} AND t.tablename ~ '^outbox(_[0-9]+)?$'\n  \
         UNION\n  \
         SELECT format('slot \"%s\"', slot_name)\n  \
         FROM pg_replication_slots\n  \
         WHERE plugin = 'decoderbufs' AND database = current_database()\n  \
         ORDER BY 1\n  \
         LIMIT 1",
        name = literal(schema),
    )
}

/// Selects a trigger of the application that an update of the outbox runs, or NULL. Bit 16 of `tgtype` stands for UPDATE.
fn user_trigger_sql(schema: &str) -> String {
    format!(
        "SELECT t.tgname\n  \
         FROM pg_trigger t\n  \
         JOIN pg_class c ON c.oid = t.tgrelid\n  \
         JOIN pg_namespace n ON n.oid = c.relnamespace\n  \
         WHERE n.nspname = {name} AND c.relname ~ '^outbox(_[0-9]+)?$'\n    \
           AND t.tgtype & 16 <> 0 AND t.tgenabled IN ('O', 'A') AND NOT t.tgisinternal AND t.tgname <> 'guard_update'\n  \
         ORDER BY 1\n  \
         LIMIT 1",
        name = literal(schema),
    )
}

/// Stores the setting in a migrated outbox. It is safe to repeat, and to run concurrently.
pub async fn store(location: &Location, choice: Choice) -> Result<(), SourceError> {
    let session = connect(location).await?;
    let script = script(&location.schema, choice);

    let change = async {
        let Err(error) = session.batch_execute(&script).await else { return Ok(Ok(())) };

        match error.as_db_error().filter(|error| *error.code() == SqlState::RAISE_EXCEPTION) {
            Some(question) => {
                Ok(Err(refused(format!("{}; hint: {}", question.message(), question.hint().unwrap_or_default()))))
            }
            None => Err(error),
        }
    };
    with_timeout(STATEMENT_TIMEOUT, CHANGE, change).await?
}

/// The SQL that [`store`] runs.
pub fn script(schema: &str, choice: Choice) -> String {
    let prelude = migrate::prelude_sql(schema);
    let change = match choice {
        Choice::Named(is_on) => named_sql(schema, is_on),
        Choice::Default => default_sql(schema),
    };

    format!("BEGIN;\n{prelude}{change}COMMIT;\n")
}

/// Selects the comment that records a chosen `false`, or NULL.
fn comment_sql(schema: &str) -> String {
    let function = literal(&format!("{}.commit_order()", quote(schema)));

    format!("obj_description({function}::regprocedure, 'pg_proc')")
}

/// Only the owner may write the comment, so it is left alone if it is right.
fn named_sql(schema: &str, is_on: bool) -> String {
    format!(
        "DO $postbox$ BEGIN\n\
         PERFORM {schema}.set_commit_order({is_on});\n\
         IF {stored} IS DISTINCT FROM {comment} THEN\n  \
           COMMENT ON FUNCTION {schema}.commit_order() IS {comment};\n\
         END IF;\n\
         END $postbox$;\n",
        stored = comment_sql(schema),
        comment = if is_on { "NULL".into() } else { format!("'{TURNED_OFF}'") },
        schema = quote(schema),
    )
}

/// Fails instead of turning the setting on, if what it changes would be replicated, or would run the application's trigger.
fn default_sql(schema: &str) -> String {
    format!(
        "DO $postbox$ DECLARE\n\
         was_on boolean := {schema}.commit_order();\n\
         is_on boolean := was_on OR {stored} IS NULL;\n\
         replication text := (\n  {find_replication});\n\
         user_trigger text := (\n  {find_trigger});\n\
         BEGIN\n\
         IF is_on AND NOT was_on AND replication IS NOT NULL THEN\n  \
           RAISE EXCEPTION 'commit order changes some ids of the outbox, and % would replicate that', replication\n    \
           USING HINT = 'Set commit_order under [source], and run or print `postbox setup` again. Set it to false for Debezium, \
             which would send those events twice, and to true for a replica. See \"Upgrading from 0.6.0\" in the changelog.';\n\
         END IF;\n\
         IF is_on AND NOT was_on AND user_trigger IS NOT NULL THEN\n  \
           RAISE EXCEPTION 'commit order changes some ids of the outbox, and that would run your trigger \"%\"', user_trigger\n    \
           USING HINT = 'Set commit_order under [source], and run or print `postbox setup` again. Set it to true if the trigger \
             allows an UPDATE of id and needs no search_path, and to false otherwise. See \"Upgrading from 0.6.0\" in the changelog.';\n\
         END IF;\n\
         PERFORM {schema}.set_commit_order(is_on);\n\
         END $postbox$;\n",
        stored = comment_sql(schema),
        find_replication = replication_sql(schema),
        find_trigger = user_trigger_sql(schema),
        schema = quote(schema),
    )
}

/// Turns the setting on again if the partitions still have its triggers. Call it after recreating the function
/// `commit_order`, which then returns false.
pub async fn recover(client: &Client, schema: &str) -> Result<(), SourceError> {
    let schema = quote(schema);
    let follow_triggers =
        format!("SELECT {schema}.set_commit_order(EXISTS (SELECT FROM {schema}.commit_order_mismatches()))");

    query(client, CHANGE, &follow_triggers).await.map(drop)
}

/// Gives the current partitions the triggers that the setting asks for. Returns whether any had to change.
pub async fn restore(client: &Client, schema: &str) -> Result<bool, SourceError> {
    if migrate::version(client, schema).await? < VERSION {
        return Ok(false);
    }

    let schema = quote(schema);
    Ok(query(client, CHANGE, &format!("SELECT {schema}.set_commit_order({schema}.commit_order())")).await?.get(0))
}
