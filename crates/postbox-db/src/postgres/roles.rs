//! Generates SQL that grants writers and relays their minimum privileges. postbox only prints the SQL, and the schema's
//! owner runs it.
//!
//! The schema may also have an application's objects, so each grant names one of postbox's.

use super::partitions;
use crate::admin::Roles;
use crate::definition::{Kind, Object, Product};
use crate::names::validate_name;
use postbox::schema::{Part, quote};
use postbox_engine::SourceError;
use postbox_postgres::internal::values::literal;

/// The outbox columns that a writer may set. Relays find and order events by `txid`, `id` and `bin` (the partition), so
/// these must keep their defaults.
const WRITER_COLUMNS: &str = "event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, \
     payload, payload_binary, content_type, headers, destination, available_at, created_at";

/// The outbox columns with defaults that an ORM reads back after an `INSERT`. None of them holds application data.
pub const GENERATED_COLUMNS: &str = "id, event_id, created_at, schema_version, content_type";

/// Returns an idempotent script that creates the writer and relay roles with `NOLOGIN` and grants their privileges. Run
/// it after `postbox migrate`, then grant the two roles to the login roles of your applications and relays.
///
/// # Errors
/// `Refused` if the schema name or a role name is invalid.
pub fn roles_script(schema: &str, writer: &str, relay: &str) -> Result<String, SourceError> {
    for name in [schema, writer, relay] {
        validate_name(name)?;
    }

    let mut text = create_roles_sql(&[writer, relay]);
    // `partition_names` is a query, which the script runs to grant `TRUNCATE` on each partition. The sequence `wake`
    // stores a time before which writers need not send `NOTIFY`.
    let partition_names = partitions::names_sql(schema);
    let relay_name = literal(relay);
    let execute_functions = execute_sql(schema, &[Kind::Function], &[writer, relay]);
    let read_tables = select_sql(schema, relay);
    let schema = quote(schema);
    let writer = quote(writer);
    let relay = quote(relay);
    text += &format!(
        "\n-- Writer: may call publish(), INSERT, and read generated values, as ORMs do with RETURNING.\n\
         -- It cannot read the events' payloads or headers, or set the columns txid, id and bin.\n\
         GRANT USAGE ON SCHEMA {schema} TO {writer};\n\
         GRANT INSERT ({WRITER_COLUMNS}) ON {schema}.outbox TO {writer};\n\
         GRANT SELECT ({GENERATED_COLUMNS}) ON {schema}.outbox TO {writer};\n\
         GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.schedule TO {writer};\n\
         {execute_functions}\
         \n-- Relay: reads events, records progress, truncates partitions. It need not be a superuser.\n\
         -- It also calls pg_control_system(), which PUBLIC may execute by default.\n\
         GRANT USAGE ON SCHEMA {schema} TO {relay};\n\
         {read_tables}\
         GRANT INSERT, DELETE ON {schema}.cursor TO {relay};\n\
         GRANT UPDATE (bin) ON {schema}.outbox TO {relay}; \
           -- to move held events out of a partition before truncation\n\
         GRANT UPDATE (next_at, error) ON {schema}.schedule TO {relay};\n\
         GRANT INSERT (event_id, aggregate_type, aggregate_id, event_type, payload, headers) \
           ON {schema}.outbox TO {relay}; -- for schedules\n\
         GRANT INSERT, DELETE ON {schema}.outbox_kept TO {relay};\n\
         GRANT INSERT, UPDATE, DELETE ON {schema}.lease TO {relay};\n\
         GRANT INSERT, UPDATE, DELETE ON {schema}.held, {schema}.relay TO {relay};\n\
         GRANT INSERT, UPDATE ON {schema}.act TO {relay}; -- to run postbox events with the relay's configuration\n\
         GRANT SELECT ON SEQUENCE {schema}.outbox_id_seq TO {relay};\n\
         GRANT SELECT, UPDATE ON SEQUENCE {schema}.wake TO {relay};\n\
         DO $postbox$ DECLARE bin text; BEGIN -- for each partition; `postbox rebase` creates new ones\n\
         FOR bin IN {partition_names} LOOP\n  \
           EXECUTE format('GRANT TRUNCATE ON %s TO %I', bin, {relay_name});\n\
         END LOOP;\n\
         END $postbox$;\n\
         COMMIT;\n"
    );
    Ok(text)
}

/// Like [`roles_script`], for a service that uses another part of the schema: `inbox`, `queue`, `requests` or `audit`.
///
/// # Errors
/// The same as for [`roles_script`].
pub fn service_script(schema: &str, part: &str, service: &str) -> Result<String, SourceError> {
    for name in [schema, service] {
        validate_name(name)?;
    }

    let create_role = create_roles_sql(&[service]);
    let kinds = if part == "queue" { &[Kind::Function, Kind::Procedure][..] } else { &[Kind::Function] };
    let execute_routines = execute_sql(schema, kinds, &[service]);
    let schema = quote(schema);
    let service = quote(service);
    let grants = part_grants_sql(&schema, part, &service);
    Ok(format!(
        "{create_role}\n\
         GRANT USAGE ON SCHEMA {schema} TO {service};\n\
         {execute_routines}\
         {grants}\
         COMMIT;\n"
    ))
}

/// postbox's objects of these kinds, in all parts.
fn own_objects(kinds: &[Kind]) -> impl Iterator<Item = Object> {
    let objects = Product::Postgres.parts().flat_map(|part| Product::Postgres.objects(part, part.steps.len() as i32));

    objects.filter(|object| kinds.contains(&object.kind))
}

/// Lets the roles call those of postbox's routines that are installed.
fn execute_sql(schema: &str, kinds: &[Kind], roles: &[&str]) -> String {
    let signature = |routine: Object| literal(&routine.signature().replace("{schema}", &quote(schema)));
    let signatures = Vec::from_iter(own_objects(kinds).map(signature)).join(",\n  ");
    let roles = literal(&Vec::from_iter(roles.iter().map(|role| quote(role))).join(", "));

    format!(
        "DO $postbox$ DECLARE routine text; BEGIN -- in case EXECUTE was revoked from PUBLIC\n\
         FOREACH routine IN ARRAY ARRAY[\n  {signatures}\n] LOOP\n  \
           BEGIN\n    \
             EXECUTE format('GRANT EXECUTE ON ROUTINE %s TO %s', routine, {roles});\n  \
           EXCEPTION WHEN undefined_function OR undefined_object THEN NULL; -- its part is not installed\n  \
           END;\n\
         END LOOP;\n\
         END $postbox$;\n"
    )
}

/// Lets the role read the tables and views of the parts that are installed, and their partitions.
fn select_sql(schema: &str, role: &str) -> String {
    let part_and_name = |part: &'static Part| {
        let objects = Product::Postgres.objects(part, part.steps.len() as i32).into_iter();
        let relations = objects.filter(|object| matches!(object.kind, Kind::Table | Kind::View));
        relations.map(|relation| format!("('{}', '{}')", part.name, relation.name))
    };
    let relations = Vec::from_iter(Product::Postgres.parts().flat_map(part_and_name)).join(",\n    ");

    format!(
        "GRANT SELECT ON {schema}.migration TO {quoted_role};\n\
         DO $postbox$ DECLARE relation regclass; BEGIN\n\
         FOR relation IN\n  \
           SELECT unnest(own || ARRAY(SELECT relid FROM pg_partition_tree(own)))\n  \
           FROM (VALUES\n    {relations}\n  ) known (part, name), to_regclass({prefix} || name) own\n  \
           WHERE own IS NOT NULL AND part IN (SELECT part FROM {schema}.migration)\n\
         LOOP\n  \
           EXECUTE format('GRANT SELECT ON %s TO %I', relation, {role});\n\
         END LOOP;\n\
         END $postbox$;\n",
        prefix = literal(&format!("{}.", quote(schema))),
        schema = quote(schema),
        quoted_role = quote(role),
        role = literal(role),
    )
}

/// The grants on one part's tables. `schema` and `service` are quoted.
/// Any part that is not named below is `audit`. The `DO` block skips a table that an older inbox lacks.
fn part_grants_sql(schema: &str, part: &str, service: &str) -> String {
    let inbox = format!(
        "GRANT SELECT, INSERT ON {schema}.inbox TO {service};\n\
         DO $postbox$ BEGIN\n\
         GRANT SELECT, INSERT ON {schema}.inbox_horizon TO {service};\n\
         EXCEPTION WHEN undefined_table THEN NULL; -- the migration that adds this table also grants it\n\
         END $postbox$;"
    );

    match part {
        "inbox" => format!(
            "{inbox}\n\
             GRANT SELECT, INSERT, UPDATE ON {schema}.inbox_position TO {service};\n\
             GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.inbox_dead TO {service};\n"
        ),
        "queue" => format!(
            "GRANT SELECT ON {schema}.migration, {schema}.queue_event TO {service};\n\
             {inbox}\n\
             GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.queue, {schema}.queue_applied, \
               {schema}.queue_consumer, {schema}.queue_lane,\n  \
               {schema}.queue_lease, {schema}.queue_operation, {schema}.queue_position, \
               {schema}.queue_receiver TO {service};\n\
             GRANT SELECT, DELETE ON {schema}.inbox_dead TO {service}; -- for postbox events erase\n\
             GRANT SELECT, INSERT ON {schema}.inbox_position TO {service}; -- for postbox consumers move\n\
             GRANT SELECT ON SEQUENCE {schema}.queue_operation_id_seq TO {service};\n\
             GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.queue_counter, {schema}.queue_worker, \
               {schema}.queue_topic,\n  \
               {schema}.queue_declaration, {schema}.queue_ignored, {schema}.queue_unhandled,\n  \
               {schema}.queue_type, {schema}.queue_future, {schema}.queue_outage TO {service};\n"
        ),
        "requests" => format!("GRANT SELECT, INSERT, UPDATE (response) ON {schema}.request TO {service};\n"),
        _ => format!(
            "GRANT INSERT (entity, entity_id, action, data), SELECT (id, at) ON {schema}.audit TO {service}; \
             -- the audit log is append-only\n"
        ),
    }
}

/// The script for a part besides the outbox. A relay fills the queue, so for that part the relay's role gets the same
/// grants as the service's.
pub fn part_script(schema: &str, part: &str, roles: &Roles) -> Result<String, SourceError> {
    let mut text = service_script(schema, part, &roles.writer)?;
    if part == "queue"
        && let Some(relay) = &roles.relay
    {
        text += &service_script(schema, part, relay)?;
    }
    Ok(text)
}

/// SQL that begins the transaction and creates the roles that do not exist.
fn create_roles_sql(roles: &[&str]) -> String {
    let first = quote(roles[0]);
    let mut text = format!(
        "BEGIN;\n\
         SET LOCAL standard_conforming_strings = on;\n\
         \n\
         -- These roles are NOLOGIN. Grant them to the login roles of your service and relay (GRANT {first} TO ..),\n\
         -- or enable login: ALTER ROLE {first} LOGIN PASSWORD '..'\n"
    );

    for role in roles {
        let role_name = literal(role);
        let role = quote(role);
        text += &format!(
            "DO $postbox$ BEGIN\n\
             IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = {role_name}) THEN\n  \
               CREATE ROLE {role} NOLOGIN;\n\
             END IF;\n\
             END $postbox$;\n"
        );
    }
    text
}
