//! Finds the events that a stream has not sent, without disturbing its relay. The table does not show which rows those
//! are, so this reads a temporary copy of the slot.

use super::decode::{Change, Content, Decoder};
use super::pgoutput::{self, Output, Relation};
use super::publication::Coverage;
use super::slot::Slot;
use crate::db::sql::{Connection, Dialect, Purpose};
use crate::error::refused;
use crate::table::mapping::Mapping;
use crate::table::rows::decode_hex;
use postbox_engine::{Event, SourceError};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

const SQL: Dialect = Dialect::Postgres;
const ACTION: &str = "read a copy of the replication slot";
const ROWS: usize = 500;

/// The ids of the events after the stream's checkpoint.
pub(crate) async fn in_the_wal(
    connection: &Connection,
    (copies, decoder): (&Mapping, &mut Decoder),
    slot: &Slot,
    coverage: &Coverage,
) -> Result<HashSet<[u8; 16]>, SourceError> {
    let mut ids = HashSet::new();
    let Some(stored) = slot.stored.as_ref().filter(|_| slot.is_readable()) else { return Ok(ids) };
    let cursor = open(copies, slot, &stored.publication).await?;
    let (mut relations, mut is_unsent) = (HashMap::new(), false);
    let malformed = || refused("PostgreSQL sent a replication message that postbox cannot read");
    loop {
        let rows = cursor.query(ACTION, format!("FETCH {ROWS} FROM unsent")).await?;
        let mut changes = Vec::new();
        for row in &rows {
            match pgoutput::parse(decode_hex(row.text(0).as_bytes()).into()).ok_or_else(malformed)? {
                Output::Begin { commit, .. } => is_unsent = commit >= stored.position.lsn,
                Output::Relation { id, mut relation } if coverage.members.iter().any(|member| member.id == id) => {
                    decoder.encoding.decode(connection, relation.names.iter_mut().collect()).await?;
                    relations.insert(id, Arc::new(Relation { other_table: coverage.owner(id), ..relation.finish() }));
                }
                Output::Insert { relation, tuple } if is_unsent => {
                    let Some(relation) = relations.get(&relation).cloned() else { continue };
                    let content = Content::Row { relation, values: pgoutput::values(tuple).ok_or_else(malformed)? };
                    changes.push(Change {
                        id: (0, 0),
                        key: String::new(),
                        committed_at: 0,
                        xid: None,
                        read_at: 0,
                        content,
                    });
                }
                _ => {}
            }
        }
        ids.extend(decoder.decode(connection, changes).await?.finish().events.iter().map(Event::event_id));
        if rows.len() < ROWS {
            return Ok(ids);
        }
    }
}

/// The copy ends with the connection.
async fn open(copies: &Mapping, slot: &Slot, publication: &str) -> Result<Connection, SourceError> {
    let connection = copies.table.connect(Purpose::Admin).await?;
    if connection.is_pooled {
        return Err(refused(format!("cannot {ACTION} through a pooler; hint: connect to PostgreSQL directly")));
    }
    let copy = SQL.literal(&format!("postbox_reconcile_{}", uuid::Uuid::now_v7().simple()));
    // Decoding stops at the flushed position, and a commit with a transaction id flushes those before it.
    let create = format!(
        "SET synchronous_commit = local; SELECT pg_logical_emit_message(true, 'postbox_flush', ''); COMMIT;
         SELECT pg_copy_logical_replication_slot({}, {copy}, true)",
        SQL.literal(&slot.name)
    );
    let hint = "connect as a role with REPLICATION, and leave one of max_replication_slots free";
    connection
        .query(ACTION, create)
        .await
        .map_err(|error| connection.blame(error, &format!("slot {}", slot.name), hint))?;
    let declare = format!(
        "BEGIN; DECLARE unsent NO SCROLL CURSOR FOR SELECT data
         FROM pg_logical_slot_peek_binary_changes({copy}, NULL, NULL, 'proto_version', '1', 'publication_names', {})",
        SQL.literal(&SQL.identifier(publication))
    );
    connection.query(ACTION, declare).await?;
    Ok(connection)
}
