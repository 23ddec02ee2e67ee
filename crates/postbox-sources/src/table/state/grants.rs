//! The script that `postbox migrate --print --roles` prints for a table. It is built without connecting, so the server
//! works out whatever depends on the catalog.

use super::schema::TABLES;
use crate::admin::Roles;
use crate::db::sql::Dialect;
use crate::table::catalog;
use crate::table::definition::{Table, TableKind};
use postbox_engine::SourceError;

const SQL: Dialect = Dialect::Postgres;
const WRITE: &str = "SELECT, INSERT, UPDATE, DELETE";

/// The least grants that a relay needs. The writers of an existing table keep the privileges that they have.
pub(crate) fn script(table: &Table, part: &str, roles: &Roles) -> Result<String, SourceError> {
    let (dialect, options) = (table.dialect(), &table.options);
    if part != "outbox" {
        return crate::db::postgres::roles::part_script(&table.location.schema, part, roles);
    }
    let (schema, relay) = (dialect.identifier(&table.location.schema), roles.relay.as_ref().unwrap_or(&roles.writer));
    let relay = dialect.identifier(relay);
    let mut lines = vec![format!("-- Run this after `postbox migrate`, for an existing user {relay}.")];
    if dialect == Dialect::Postgres {
        lines.push(format!("GRANT USAGE ON SCHEMA {schema} TO {relay};"));
    }
    lines.push(format!("GRANT SELECT ON {schema}.migration TO {relay};"));
    lines.extend(
        TABLES
            .iter()
            .zip(["SELECT", WRITE, WRITE, "SELECT, INSERT"])
            .map(|(name, privileges)| format!("GRANT {privileges} ON {} TO {relay};", table.side_table(name))),
    );
    if let Some(wal) = &table.wal {
        lines.push(format!("GRANT {WRITE} ON {}, {} TO {relay};", table.wal_table("slot"), table.wal_table("event")));
        for outbox in wal.tables() {
            lines.push(format!("GRANT SELECT ON {} TO {relay};", catalog::sql_name(dialect, &outbox.options.name)));
            lines.push(related_objects(&outbox, &relay));
            lines.extend(reads_large_objects(&outbox).then(|| large_objects(&outbox, &relay)));
        }
        lines.push(format!("ALTER ROLE {relay} REPLICATION; -- on Amazon RDS: GRANT rds_replication TO {relay};"));
        return Ok(lines.join("\n") + "\n");
    }
    let by_preset = options.done.is_none() && table.preset.is_some_and(|preset| preset.mentions("done", "delete"));
    let deletes = options.deletes_when_done() || by_preset;
    let privileges = match table.kind {
        _ if table.is_own => WRITE, // heartbeats are events
        TableKind::EventStore | TableKind::Wal => "SELECT",
        TableKind::Outbox if deletes || options.delete_after.is_some() => "SELECT, UPDATE, DELETE",
        TableKind::Outbox => "SELECT, UPDATE",
    };
    let name = catalog::sql_name(dialect, &options.name);
    lines.push(format!("GRANT {privileges} ON {name} TO {relay};"));
    if dialect == Dialect::Postgres {
        lines.push(related_objects(table, &relay));
        lines.extend(reads_large_objects(table).then(|| large_objects(table, &relay)));
    }
    if table.is_own && roles.relay.is_some() {
        // On MariaDB, ORMs read the generated values with INSERT .. RETURNING.
        let writer = dialect.identifier(&roles.writer);
        lines.push(format!(
            "GRANT INSERT, SELECT ({}) ON {name} TO {writer};",
            crate::db::postgres::roles::GENERATED_COLUMNS
        ));
    }
    Ok(lines.join("\n") + "\n")
}

/// The table as a value of the type `regclass`.
fn table_id(table: &Table) -> String {
    format!("{}::regclass", SQL.literal(&catalog::sql_name(SQL, &table.options.name)))
}

/// Grants access to the table's schema, and to the sequences that may generate its keys.
fn related_objects(table: &Table, relay: &str) -> String {
    let (id, relay) = (table_id(table), SQL.literal(relay));
    let schema = format!("(SELECT relnamespace FROM pg_class WHERE oid = {id})");
    let mut sequences = match &table.options.sequence {
        Some(sequence) => format!("SELECT {}", SQL.literal(sequence)),
        None => format!(
            "SELECT pg_get_serial_sequence({id}::text, attname) FROM pg_attribute WHERE attrelid = {id} AND attnum > 0 AND NOT attisdropped"
        ),
    };
    if let Some(preset) = table.preset.filter(|preset| !preset.sequences.is_empty()) {
        let names = SQL.literals(&preset.sequences);
        sequences += &format!(
            "\n  UNION SELECT oid::regclass::text FROM pg_class WHERE relnamespace = {schema} AND relname IN {names}"
        );
    }
    format!(
        "DO $postbox$ DECLARE name text; BEGIN -- the table's schema, and the sequence of its keys\n\
         EXECUTE format('GRANT USAGE ON SCHEMA %s TO %s', {schema}::regnamespace, {relay});\n\
         FOR name IN {sequences} LOOP\n  CONTINUE WHEN name IS NULL;\n  \
         EXECUTE format('GRANT SELECT ON SEQUENCE %s TO %s', name, {relay});\nEND LOOP;\nEND $postbox$;"
    )
}

fn reads_large_objects(table: &Table) -> bool {
    const CALL: &str = "lo_get(";
    let configured = [&table.options.payload, &table.options.headers];
    configured.into_iter().flatten().any(|sql| sql.to_lowercase().contains(CALL))
        || table.preset.is_some_and(|preset| preset.mentions("bytes", CALL))
}

/// Each large object has privileges of its own, and PostgreSQL before 18 has no default for new ones.
fn large_objects(table: &Table, relay: &str) -> String {
    format!(
        "-- This lets the relay read and write every large object, and needs a superuser. Without one, make {relay} a member of\n\
         -- the role that writes the rows instead.\n\
         DO $postbox$ BEGIN\n\
         IF EXISTS (SELECT FROM pg_attribute WHERE attrelid = {} AND attnum > 0 AND format_type(atttypid, NULL) IN ('oid', 'lo')) THEN\n  \
         EXECUTE format('ALTER ROLE %s IN DATABASE %I SET lo_compat_privileges = on', {}, current_database());\nEND IF;\nEND $postbox$;",
        table_id(table),
        SQL.literal(relay),
    )
}
