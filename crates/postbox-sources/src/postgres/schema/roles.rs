//! What a writer and a relay need, and nothing more, as SQL for whoever owns the schema. Printed, never run by postbox.

use super::migrate::validate_name;
use super::partitions;
use crate::postgres::connection::values::literal;
use postbox::schema::quote;
use postbox_engine::SourceError;

/// Creates the two roles where they are missing, without login, and grants what each needs. Grant them to the roles
/// that applications and relays log in as. To be run after `postbox migrate`; safe to run again.
///
/// # Errors
/// `Refused`: a name that PostgreSQL could not hold.
pub fn roles_script(schema: &str, writer: &str, relay: &str) -> Result<String, SourceError> {
    for name in [schema, writer, relay] {
        validate_name(name)?;
    }
    let (s, w, r) = (quote(schema), quote(writer), quote(relay));
    let mut text = beginning(&[writer, relay]);
    text += &format!(
        "\n-- Writer: INSERT and publish(), nothing else. It reads nothing back: an ORM that wants the id returned needs\n\
         -- GRANT SELECT (event_id) in addition. txid, id and bin are the log's own.\n\
         GRANT USAGE ON SCHEMA {s} TO {w};\n\
         GRANT INSERT ({WRITTEN}) ON {s}.outbox TO {w};\n\
         GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA {s} TO {w}, {r}; -- where PUBLIC may not; they have the caller's own rights\n\
         \n-- Relay: reads events, records progress, empties bins. No superuser. It also calls pg_control_system(), which\n\
         -- PUBLIC may do unless that was revoked.\n\
         GRANT USAGE ON SCHEMA {s} TO {r};\n\
         GRANT SELECT ON ALL TABLES IN SCHEMA {s} TO {r};\n\
         GRANT INSERT, DELETE ON {s}.cursor TO {r};\n\
         GRANT UPDATE (bin) ON {s}.outbox TO {r}; -- what is held leaves a bin that is emptied\n\
         GRANT INSERT, DELETE ON {s}.outbox_kept TO {r};\n\
         GRANT INSERT, UPDATE, DELETE ON {s}.lease TO {r};\n\
         GRANT INSERT, UPDATE, DELETE ON {s}.held, {s}.relay TO {r};\n\
         GRANT INSERT, UPDATE ON {s}.act TO {r}; -- postbox events, with the relay's configuration\n\
         GRANT SELECT ON SEQUENCE {s}.outbox_id_seq TO {r};\n\
         GRANT SELECT, UPDATE ON SEQUENCE {s}.wake TO {r};\n\
         DO $postbox$ DECLARE bin text; BEGIN -- each bin; `postbox rebase` makes new ones\n\
         FOR bin IN {} LOOP\n  EXECUTE format('GRANT TRUNCATE ON %s TO %I', bin, {});\nEND LOOP;\nEND $postbox$;\n\
         COMMIT;\n",
        partitions::names_sql(schema),
        literal(relay),
    );
    Ok(text)
}

/// The same for a service that uses another part of the schema: `inbox`, `requests` or `audit`.
///
/// # Errors
/// As [`roles_script`].
pub fn service_script(schema: &str, part: &str, service: &str) -> Result<String, SourceError> {
    for name in [schema, service] {
        validate_name(name)?;
    }
    let (s, w) = (quote(schema), quote(service));
    let grants = match part {
        "inbox" => format!(
            "GRANT SELECT, INSERT ON {s}.inbox TO {w};\nGRANT SELECT, INSERT, UPDATE ON {s}.inbox_position TO {w};\nGRANT SELECT, INSERT, UPDATE, DELETE ON {s}.inbox_dead TO {w};\n"
        ),
        "requests" => format!("GRANT SELECT, INSERT, UPDATE (response) ON {s}.request TO {w};\n"),
        _ => format!(
            "GRANT INSERT (entity, entity_id, action, data) ON {s}.audit TO {w}; -- nobody changes what is there\n"
        ),
    };
    let text = beginning(&[service]);
    Ok(format!(
        "{text}\nGRANT USAGE ON SCHEMA {s} TO {w};\nGRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA {s} TO {w};\n{grants}COMMIT;\n"
    ))
}

/// The roles, where they are missing.
fn beginning(roles: &[&str]) -> String {
    let first = quote(roles[0]);
    let mut text = format!(
        "BEGIN;\nSET LOCAL standard_conforming_strings = on;\n\n\
         -- Made without a login. Grant them to the roles that your service and your relay log in as (GRANT {first} TO ..), or let\n\
         -- them do so themselves: ALTER ROLE {first} LOGIN PASSWORD '..'\n"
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

/// The columns that are the writer's to give.
const WRITTEN: &str = "event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, payload, \
     payload_binary, content_type, headers, destination, available_at, created_at";
