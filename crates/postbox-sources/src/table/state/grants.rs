//! The script that `postbox migrate --print --roles` prints for a table. It is built without connecting, so the server
//! works out whatever depends on the catalog.

use super::schema::TABLES;
use crate::admin::Roles;
use crate::table::catalog;
use crate::table::definition::{Table, TableKind, Wal};
use postbox_db::internal::postgres::roles::{GENERATED_COLUMNS, part_script};
use postbox_db::internal::sql::Dialect;
use postbox_engine::SourceError;

const SQL: Dialect = Dialect::Postgres;
const WRITE: &str = "SELECT, INSERT, UPDATE, DELETE";
/// The relay's privileges on each side table, in the order of `TABLES`: identity, lease, held and operation.
const SIDE_TABLE_PRIVILEGES: [&str; 4] = ["SELECT", WRITE, WRITE, "SELECT, INSERT"];

/// The least grants that a relay needs. The writers of an existing table keep the privileges that they have.
pub(crate) fn script(table: &Table, part: &str, roles: &Roles) -> Result<String, SourceError> {
    // Other parts, such as the inbox, do not depend on the table.
    if part != "outbox" {
        return part_script(&table.location.schema, part, roles);
    }

    let dialect = table.dialect();
    let relay = dialect.identifier(roles.relay.as_ref().unwrap_or(&roles.writer));

    let mut lines = vec![format!("-- Run this after `postbox migrate`, for an existing user {relay}.")];
    lines.extend(side_table_grants(table, &relay));
    match &table.wal {
        Some(wal) => lines.extend(wal_grants(table, wal, &relay)),
        None => lines.extend(polled_grants(table, roles, &relay)),
    }
    Ok(lines.join("\n") + "\n")
}

fn side_table_grants(table: &Table, relay: &str) -> Vec<String> {
    let schema = table.dialect().identifier(&table.location.schema);

    let mut lines = Vec::new();
    if table.dialect() == Dialect::Postgres {
        lines.push(format!("GRANT USAGE ON SCHEMA {schema} TO {relay};"));
    }
    lines.push(format!("GRANT SELECT ON {schema}.migration TO {relay};"));

    for (name, privileges) in TABLES.iter().zip(SIDE_TABLE_PRIVILEGES) {
        let side_table = table.side_table(name);
        lines.push(format!("GRANT {privileges} ON {side_table} TO {relay};"));
    }
    lines
}

fn wal_grants(table: &Table, wal: &Wal, relay: &str) -> Vec<String> {
    let slots = table.wal_table("slot");
    let events = table.wal_table("event");
    let mut lines = vec![format!("GRANT {WRITE} ON {slots}, {events} TO {relay};")];

    for outbox in wal.tables() {
        let name = catalog::sql_name(table.dialect(), &outbox.options.name);
        lines.push(format!("GRANT SELECT ON {name} TO {relay};"));
        lines.extend(postgres_grants(&outbox, relay));
    }

    lines.push(format!("ALTER ROLE {relay} REPLICATION; -- on Amazon RDS: GRANT rds_replication TO {relay};"));
    lines
}

fn polled_grants(table: &Table, roles: &Roles, relay: &str) -> Vec<String> {
    let dialect = table.dialect();
    let name = catalog::sql_name(dialect, &table.options.name);
    let privileges = polled_privileges(table);

    let mut lines = vec![format!("GRANT {privileges} ON {name} TO {relay};")];
    if dialect == Dialect::Postgres {
        lines.extend(postgres_grants(table, relay));
    }

    if table.is_own {
        lines.extend(own_outbox_grants(table, roles, relay));
    }
    lines
}

/// postbox's own outbox on MySQL has no earlier writers, so a separate writer needs its grants too.
fn own_outbox_grants(table: &Table, roles: &Roles, relay: &str) -> Vec<String> {
    let schema = table.dialect().identifier(&table.location.schema);
    let writer = table.dialect().identifier(&roles.writer);

    // The relay deletes the locks of expired events.
    let mut lines = vec![format!("GRANT {WRITE} ON {schema}.outbox_sequence TO {relay};")];
    lines.push(format!("GRANT {WRITE} ON {schema}.schedule TO {relay};"));

    if roles.relay.is_some() {
        lines.push(format!("GRANT EXECUTE ON PROCEDURE {schema}.check_owner TO {relay};"));

        // On MariaDB, ORMs read the generated values with INSERT .. RETURNING.
        let outbox = catalog::sql_name(table.dialect(), &table.options.name);
        lines.push(format!("GRANT INSERT, SELECT ({GENERATED_COLUMNS}) ON {outbox} TO {writer};"));
        lines.push(format!("GRANT SELECT, INSERT, UPDATE ON {schema}.outbox_sequence TO {writer};"));
        lines.push(format!("GRANT {WRITE} ON {schema}.schedule TO {writer};"));
    }

    for procedure in ["publish", "lock_aggregate", "check_owner", "store_schedule", "remove_schedule"] {
        lines.push(format!("GRANT EXECUTE ON PROCEDURE {schema}.{procedure} TO {writer};"));
    }
    lines
}

/// The relay's privileges on the table that it polls.
fn polled_privileges(table: &Table) -> &'static str {
    if table.is_own {
        return WRITE; // heartbeats are events
    }

    let options = &table.options;
    // A preset, the mapping for a library's table, may set `done = "delete"`. Without a connection, any of its rules
    // that does so counts.
    let by_preset = options.done.is_none() && table.preset.is_some_and(|preset| preset.mentions("done", "delete"));
    let deletes = options.deletes_when_done() || by_preset || options.delete_after.is_some();
    match table.kind {
        TableKind::EventStore | TableKind::Wal => "SELECT",
        TableKind::Outbox if deletes => "SELECT, UPDATE, DELETE",
        TableKind::Outbox => "SELECT, UPDATE",
    }
}

/// What reading a table needs on PostgreSQL, besides the privileges on the table itself.
fn postgres_grants(table: &Table, relay: &str) -> Vec<String> {
    let mut lines = vec![related_objects(table, relay)];
    if reads_large_objects(table) {
        lines.push(large_objects(table, relay));
    }
    lines
}

/// The table as a value of the type `regclass`.
fn table_id(table: &Table) -> String {
    format!("{}::regclass", SQL.literal(&catalog::sql_name(SQL, &table.options.name)))
}

/// Grants access to the table's schema, and to the sequences that may generate its keys. The result is a `DO` block
/// that looks up their names when it runs. It takes the configured sequence, or else those of all columns, and adds the
/// preset's.
fn related_objects(table: &Table, relay: &str) -> String {
    let id = table_id(table);
    let relay = SQL.literal(relay);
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
         FOR name IN {sequences} LOOP\n  \
           CONTINUE WHEN name IS NULL;\n  \
           EXECUTE format('GRANT SELECT ON SEQUENCE %s TO %s', name, {relay});\n\
         END LOOP;\n\
         END $postbox$;"
    )
}

/// Whether the configuration or the preset reads content with `lo_get`, PostgreSQL's function for large objects.
fn reads_large_objects(table: &Table) -> bool {
    const CALL: &str = "lo_get(";
    let configured = [&table.options.payload, &table.options.headers];
    configured.into_iter().flatten().any(|sql| sql.to_lowercase().contains(CALL))
        || table.preset.is_some_and(|preset| preset.mentions("bytes", CALL))
}

/// Each large object has privileges of its own, and PostgreSQL before 18 has no default for new ones. So the script
/// turns off those checks for the relay's role, if the table has a column that can refer to a large object.
fn large_objects(table: &Table, relay: &str) -> String {
    format!(
        "-- This lets the relay read and write every large object, and needs a superuser. Without one, make {relay} a member of\n\
         -- the role that writes the rows instead.\n\
         DO $postbox$ BEGIN\n\
         IF EXISTS (SELECT FROM pg_attribute WHERE attrelid = {id} AND attnum > 0 \
           AND format_type(atttypid, NULL) IN ('oid', 'lo')) THEN\n  \
           EXECUTE format('ALTER ROLE %s IN DATABASE %I SET lo_compat_privileges = on', \
             {relay_literal}, current_database());\n\
         END IF;\n\
         END $postbox$;",
        id = table_id(table),
        relay_literal = SQL.literal(relay),
    )
}
