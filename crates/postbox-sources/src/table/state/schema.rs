//! Installs the side tables, and checks that they are there before a table is mapped. Until they have all of this build's
//! migrations, a relay waits and a command fails.
//!
//! The side tables are the `table_*` tables that hold the relay's state. A part is a named series of migrations.

use crate::admin::Migrated;
use crate::table::definition::Table;
use crate::table::mapping::{Known, Mapping};
use crate::table::state::{id_history, lease};
use postbox::schema::{self, Part};
use postbox_db::internal::admin::find_part;
use postbox_db::internal::definition::side_tables::{MYSQL, POSTGRES, WAL};
use postbox_db::internal::definition::{Kind, Product, lexer};
use postbox_db::internal::postgres::migrate::upgrade_script;
use postbox_db::internal::sql::{Connection, Dialect, Server};
use postbox_db::internal::{ledger, refused};
use postbox_engine::SourceError;
use std::sync::Arc;
use std::time::Duration;

/// The side tables, without their prefix `table_`.
pub(crate) const TABLES: [&str; 4] = ["identity", "lease", "held", "operation"];

/// The parts that `postbox migrate NAME` installs. For an existing table, `outbox` means only the side tables.
fn parts(table: &Table, name: &str) -> Result<Vec<&'static Part>, SourceError> {
    let (builtin_parts, side_tables) = match table.dialect() {
        Dialect::Postgres => (schema::POSTGRES, &POSTGRES),
        Dialect::MySql => (schema::MYSQL, &MYSQL),
    };
    Ok(match name {
        // `is_own` is postbox's own outbox on MySQL, so the outbox table is installed too.
        "outbox" if table.is_own => vec![find_part(builtin_parts, name)?, side_tables],
        "outbox" if table.wal.is_some() => vec![side_tables, &WAL],
        "outbox" => vec![side_tables],
        _ => vec![find_part(builtin_parts, name)?],
    })
}

/// Installs or upgrades the named part. Reports the first of its parts that has changed, or else the first.
pub(crate) async fn migrate(table: &Table, name: &str) -> Result<Migrated, SourceError> {
    let schema = &*table.location.schema;

    let mut results = Vec::new();
    for part in parts(table, name)? {
        results.push(match &table.server {
            Server::Postgres(url) => postbox_db::internal::postgres::install(url, schema, part, Duration::ZERO).await?,
            #[cfg(feature = "mysql")]
            Server::MySql(target) => Box::pin(postbox_db::internal::mysql::migrate(target, schema, part)).await?,
        });
    }

    let changed = results.iter().find(|result| result.from < result.to);
    Ok(*changed.unwrap_or(&results[0]))
}

/// The script that brings the named part from version `installed` (0: not installed) to the newest.
pub(crate) fn script(table: &Table, name: &str, installed: i32) -> Result<String, SourceError> {
    let schema = &table.location.schema;
    let script = |part: &Part| match table.dialect() {
        // The name `outbox` stands for several parts here, and `installed` is the version of none of the others.
        Dialect::Postgres if part.name == name => upgrade_script(schema, part, None, installed),
        Dialect::Postgres => upgrade_script(schema, part, None, 0),
        // `installed` is the outbox's version, which does not say whether the side tables exist. So they get a script that
        // is safe to repeat.
        Dialect::MySql if installed > 0 && part.name == MYSQL.name => Ok(repeatable_mysql_script(schema, part, 0)),
        Dialect::MySql if installed > 0 && part.name == "outbox" => Ok(repeatable_mysql_script(schema, part, 1)),
        Dialect::MySql => Ok(postbox_db::internal::mysql::script(schema, part, installed)),
    };
    parts(table, name)?.into_iter().map(script).collect()
}

/// The script for the steps after `installed`, in a form that skips the objects that exist. MySQL has no
/// `ADD COLUMN IF NOT EXISTS`.
fn repeatable_mysql_script(schema: &str, part: &Part, installed: i32) -> String {
    let quoted_schema = Dialect::MySql.identifier(schema);
    let plain = postbox_db::internal::mysql::script(schema, part, installed);
    let mut script = plain.replace("\nCREATE TABLE `", "\nCREATE TABLE IF NOT EXISTS `");
    script = script.replace("\nCREATE PROCEDURE `", "\nCREATE PROCEDURE IF NOT EXISTS `");

    for step in part.steps {
        let statements = lexer::statements(step.template, Product::MySql);
        for object in Product::MySql.added_by(step) {
            let (view, name_column) = match object.kind {
                Kind::Column => ("columns", "column_name"),
                Kind::Key => ("statistics", "index_name"),
                _ => continue,
            };
            let origin = object.statements.first().map(|statement| statements[statement.position]);
            let Some(template) = origin.filter(|template| template.starts_with("ALTER TABLE ")) else { continue };

            let alter = template.replace("{schema}", &quoted_schema);
            let existing =
                format!("{view} WHERE table_name = '{}' AND {name_column} = '{}'", object.table, object.name);
            let guarded = unless_exists(schema, &existing, &alter);
            script = script.replace(&alter, &format!("-- Adds the {object}, unless it exists.\n{guarded}"));
        }
    }
    script
}

/// Statements that run `alter`, or `DO 0`, which does nothing. `existing` is `VIEW WHERE ..` in `information_schema`.
fn unless_exists(schema: &str, existing: &str, alter: &str) -> String {
    // Base64 means the same in every `sql_mode` of the client.
    let schema_bytes = Dialect::MySql.bytes(schema.as_bytes());
    let alter_bytes = Dialect::MySql.bytes(alter.as_bytes());

    format!(
        "SET @postbox_sql = IF(EXISTS (\
           SELECT 1 FROM information_schema.{existing} \
           AND CAST(table_schema AS BINARY) = {schema_bytes}), 'DO 0', CONVERT({alter_bytes} USING utf8mb4));\n\
         PREPARE postbox_statement FROM @postbox_sql;\n\
         EXECUTE postbox_statement"
    )
}

/// What [`read`] finds in the side tables.
pub(crate) struct Installed {
    /// The namespace of derived event ids, and how each stream last mapped its table.
    pub(crate) known: Known,
    /// The error for the first part that needs a migration.
    pub(crate) outdated: Option<SourceError>,
}

impl Installed {
    /// Fails if a part needs a migration.
    pub(crate) fn require_current(self) -> Result<Known, SourceError> {
        self.outdated.map_or(Ok(self.known), Err)
    }
}

/// Checks the side tables, and maps the source table.
pub(crate) async fn open(connection: &Connection, table: &Arc<Table>) -> Result<Arc<Mapping>, SourceError> {
    let known = read(connection, table).await?.require_current()?;
    Box::pin(Mapping::load(connection, table, &known)).await.map(Arc::new)
}

/// Fails if the side tables are missing, damaged or too new for this build. It also works on older ones.
pub(crate) async fn read(connection: &Connection, table: &Table) -> Result<Installed, SourceError> {
    let dialect = table.dialect();
    let schema = &*table.location.schema;
    let problem = |text: &str| refused(format!("schema {}: {text}", dialect.identifier(schema)));

    let existing = connection.tables(schema).await?;
    let exists = |name: &str| existing.iter().any(|table| table == name);

    let mut outdated = None;
    for part in parts(table, "outbox")? {
        let applied = if exists("migration") { connection.applied_migrations(schema, part).await? } else { Vec::new() };
        let version = ledger::verify(&applied, part, dialect.checksum()).map_err(|why| problem(&why))?;
        // Version 0 means that no migration of the part has run.
        if version == 0 {
            // MySQL hides the tables on which the user has no privilege.
            let if_hidden = if dialect == Dialect::MySql { "; if they exist, connect as the relay's user" } else { "" };
            return Err(problem(&format!("postbox's tables do not exist; hint: run `postbox migrate`{if_hidden}")));
        }

        if version < part.steps.len() as i32 {
            outdated.get_or_insert_with(|| needs_migration(schema, part, version));
        }
    }

    if let Some(missing) = TABLES.iter().find(|name| !exists(&format!("table_{name}"))) {
        return Err(problem(&ledger::damaged(&[format!("table table_{missing}")])));
    }

    let read_namespace = format!("SELECT namespace FROM {identity}", identity = table.side_table("identity"));
    let identities = connection.query("read postbox's tables", read_namespace).await?;
    let [identity] = &identities[..] else {
        return Err(problem(
            "table_identity must have exactly one row; hint: restore it, or leave it empty and run `postbox repair`",
        ));
    };
    let ids = id_history::read(connection, table, identity.text(0)).await?;
    let known = Known { ids: Arc::new(ids), streams: lease::mappings(connection, table).await?.into() };
    Ok(Installed { known, outdated })
}

fn needs_migration(schema: &str, part: &Part, installed: i32) -> SourceError {
    let outdated = ledger::Outdated { part: part.name, installed, needed: part.steps.len() as i32 };
    outdated.error(&format!("schema {schema}"))
}
