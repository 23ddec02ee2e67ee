//! Generates SQL that grants writers and relays their minimum privileges. postbox only prints the SQL, and the schema's
//! owner runs it.

use super::migrate::validate_name;
use super::partitions;
use crate::admin::Roles;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::values::literal;

/// Returns an idempotent script that creates the writer and relay roles with `NOLOGIN` and grants their privileges. Run
/// it after `postbox migrate`, then grant the two roles to the login roles of your applications and relays.
///
/// # Errors
/// `Refused` if the schema name or a role name is invalid.
pub fn roles_script(schema: &str, writer: &str, relay: &str) -> Result<String, SourceError> {
    for name in [schema, writer, relay] {
        validate_name(name)?;
    }
    let (s, w, r) = (quote(schema), quote(writer), quote(relay));
    let mut text = create_roles_sql(&[writer, relay]);
    text += &format!(
        "\n-- Writer: may call publish(), INSERT, and read generated values, as ORMs do with RETURNING.\n\
         -- It cannot read payloads or headers, or set the columns txid, id and bin.\n\
         GRANT USAGE ON SCHEMA {s} TO {w};\n\
         GRANT INSERT ({WRITER_COLUMNS}) ON {s}.outbox TO {w};\n\
         GRANT SELECT ({GENERATED_COLUMNS}) ON {s}.outbox TO {w};\n\
         GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA {s} TO {w}, {r}; -- in case EXECUTE was revoked from PUBLIC\n\
         \n-- Relay: reads events, records progress, truncates partitions. It need not be a superuser.\n\
         -- It also calls pg_control_system(), which PUBLIC may execute by default.\n\
         GRANT USAGE ON SCHEMA {s} TO {r};\n\
         GRANT SELECT ON ALL TABLES IN SCHEMA {s} TO {r};\n\
         GRANT INSERT, DELETE ON {s}.cursor TO {r};\n\
         GRANT UPDATE (bin) ON {s}.outbox TO {r}; -- to move held events out of a partition before truncation\n\
         GRANT INSERT, DELETE ON {s}.outbox_kept TO {r};\n\
         GRANT INSERT, UPDATE, DELETE ON {s}.lease TO {r};\n\
         GRANT INSERT, UPDATE, DELETE ON {s}.held, {s}.relay TO {r};\n\
         GRANT INSERT, UPDATE ON {s}.act TO {r}; -- to run postbox events with the relay's configuration\n\
         GRANT SELECT ON SEQUENCE {s}.outbox_id_seq TO {r};\n\
         GRANT SELECT, UPDATE ON SEQUENCE {s}.wake TO {r};\n\
         DO $postbox$ DECLARE bin text; BEGIN -- for each partition; `postbox rebase` creates new ones\n\
         FOR bin IN {} LOOP\n  EXECUTE format('GRANT TRUNCATE ON %s TO %I', bin, {});\nEND LOOP;\nEND $postbox$;\n\
         COMMIT;\n",
        partitions::names_sql(schema),
        literal(relay),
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
    let (s, w) = (quote(schema), quote(service));
    let grants = match part {
        "inbox" => format!(
            "GRANT SELECT, INSERT ON {s}.inbox TO {w};\nGRANT SELECT, INSERT, UPDATE ON {s}.inbox_position TO {w};\nGRANT SELECT, INSERT, UPDATE, DELETE ON {s}.inbox_dead TO {w};\n"
        ),
        "queue" => format!(
            "GRANT SELECT ON {s}.migration, {s}.queue_event TO {w};\nGRANT SELECT, INSERT ON {s}.inbox TO {w};\n\
             GRANT SELECT, INSERT, UPDATE, DELETE ON {s}.queue, {s}.queue_applied, {s}.queue_consumer, {s}.queue_lane,\n  \
             {s}.queue_lease, {s}.queue_operation, {s}.queue_position, {s}.queue_receiver TO {w};\n\
             GRANT SELECT, DELETE ON {s}.inbox_dead TO {w}; -- for postbox events erase\n\
             GRANT SELECT ON SEQUENCE {s}.queue_operation_id_seq TO {w};\n\
             GRANT EXECUTE ON ALL PROCEDURES IN SCHEMA {s} TO {w};\n\
             DO $postbox$ BEGIN\n\
             GRANT SELECT, INSERT, UPDATE, DELETE ON {s}.queue_counter, {s}.queue_worker TO {w};\n\
             BEGIN\n\
             GRANT SELECT, INSERT, UPDATE, DELETE ON {s}.queue_topic TO {w};\n\
             EXCEPTION WHEN undefined_table THEN NULL;\n\
             END;\n\
             EXCEPTION WHEN undefined_table THEN NULL; -- the migration that adds these tables also grants them\n\
             END $postbox$;\n"
        ),
        "requests" => format!("GRANT SELECT, INSERT, UPDATE (response) ON {s}.request TO {w};\n"),
        _ => format!(
            "GRANT INSERT (entity, entity_id, action, data), SELECT (id, at) ON {s}.audit TO {w}; -- the audit log is append-only\n"
        ),
    };
    let text = create_roles_sql(&[service]);
    Ok(format!(
        "{text}\nGRANT USAGE ON SCHEMA {s} TO {w};\nGRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA {s} TO {w};\n{grants}COMMIT;\n"
    ))
}

/// The grants for a part besides the outbox. A relay fills the queue, so it needs those too.
pub(crate) fn part_script(schema: &str, part: &str, roles: &Roles) -> Result<String, SourceError> {
    let relay = roles.relay.iter().filter(|_| part == "queue");
    [&roles.writer].into_iter().chain(relay).map(|role| service_script(schema, part, role)).collect()
}

/// SQL that begins the transaction and creates the roles that do not exist.
fn create_roles_sql(roles: &[&str]) -> String {
    let first = quote(roles[0]);
    let mut text = format!(
        "BEGIN;\nSET LOCAL standard_conforming_strings = on;\n\n\
         -- These roles are NOLOGIN. Grant them to the login roles of your service and relay (GRANT {first} TO ..),\n\
         -- or enable login: ALTER ROLE {first} LOGIN PASSWORD '..'\n"
    );
    for role in roles {
        text += &format!(
            "DO $postbox$ BEGIN\nIF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = {}) THEN\n  CREATE ROLE {} NOLOGIN;\nEND IF;\nEND $postbox$;\n",
            literal(role),
            quote(role),
        );
    }
    text
}

/// The outbox columns that a writer may set.
const WRITER_COLUMNS: &str = "event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, payload, \
     payload_binary, content_type, headers, destination, available_at, created_at";

/// The outbox columns with defaults that an ORM reads back after an `INSERT`. None of them holds application data.
pub(crate) const GENERATED_COLUMNS: &str = "id, event_id, created_at, schema_version, content_type";
