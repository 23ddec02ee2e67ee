//! Finds out whether the server holds a failover slot back. It sends such a slot only what the standbys in
//! `synchronized_standby_slots` have received, and meanwhile looks like a server without new events.

use crate::db::sql::{Connection, Dialect};
use postbox_engine::{SourceError, SourceErrorKind};

/// Fails while a listed standby is not receiving WAL. The stream continues by itself afterwards.
pub(crate) async fn require_running(connection: &Connection, slot: &str) -> Result<(), SourceError> {
    let sql = format!(
        "SELECT name, s.slot_type, (s.restart_lsn IS NULL OR s.wal_status = 'lost')::int
         FROM regexp_split_to_table(current_setting('synchronized_standby_slots', true), ',') listed,
           btrim(listed, ' \"') name
         LEFT JOIN pg_replication_slots s ON s.slot_name IN (name, lower(name))
         WHERE name <> '' AND (s.slot_type = 'physical' AND s.active) IS NOT TRUE
           AND EXISTS (SELECT FROM pg_replication_slots own WHERE slot_name = {} AND (to_jsonb(own) ->> 'failover')::bool)",
        Dialect::Postgres.literal(slot)
    );
    let Some(row) = connection.query("check the standbys", sql).await?.into_iter().next() else { return Ok(()) };
    let (state, fix) = match row.optional_text(1).as_deref() {
        None => ("does not exist", "create it and start its standby"),
        Some("physical") if row.flag(2) => ("is not in use or was invalidated", "set up its standby again"),
        Some("physical") => ("is not active", "start its standby"),
        Some(_) => ("is not a physical slot", "list the standby's slot"),
    };
    let message = format!(
        "the server sends no events, because replication slot \"{}\" specified in parameter \"synchronized_standby_slots\" \
         {state}; hint: {fix}, or remove the slot from synchronized_standby_slots and reload the server's configuration; \
         the stream then continues, and nothing is lost",
        row.text(0)
    );
    Err(SourceError::new(SourceErrorKind::Unavailable, message))
}
