//! On MySQL, a large event's headers and payload are uploaded in pieces, which the server joins. While `max_allowed_packet`
//! forbids that, the event is dead.

use super::event::QueueEvent;
use crate::database::queue::Queue;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::SourceError;
use uuid::Uuid;

const ACTION: &str = "join a large event";
pub(super) const PIECE_BYTES: usize = 512 << 10;
/// What a packet needs for a row's other columns.
const RESERVE_BYTES: usize = 512 << 10;
/// A statement takes several times its size in memory, so a larger event goes in pieces.
const ROW_BYTES_MAX: usize = 24 << 20;

/// `packet_bytes` is the server's `max_allowed_packet`.
pub(super) fn fits_into_statement(event: &QueueEvent, packet_bytes: usize) -> bool {
    statement_bytes(event) < packet_bytes.min(ROW_BYTES_MAX)
}

/// An upper bound for the size of the statement that inserts the event. Base64 adds a third, and a quote is doubled.
fn statement_bytes(event: &QueueEvent) -> usize {
    const OTHER_BYTES: usize = 16 << 10;

    let texts = [&event.topic, &event.event_type, &event.aggregate_type, &event.content_type, &event.headers];
    let text_bytes: usize =
        texts.into_iter().chain(&event.aggregate_id).map(|text| text.len() + text.matches('\'').count()).sum();
    let payload_bytes = event.payload.as_ref().map_or(0, Vec::len).div_ceil(3) * 4;
    text_bytes + payload_bytes + OTHER_BYTES
}

/// The rows in `queue_piece` of one event.
pub(super) struct Pieces {
    pub(super) consumer: String,
    pub(super) event_id: Uuid,
    /// The size of the headers and the payload together.
    pub(super) bytes: usize,
}

impl Pieces {
    /// The condition for the event's rows, in `queue_piece` as well as in `queue`.
    pub(super) fn key_sql(&self, queue: &Queue) -> String {
        let ours = queue.consumers_sql(Some(&self.consumer));
        let event_id = queue.uuid_sql(self.event_id);
        format!("{ours} AND event_id = {event_id}")
    }

    pub(super) fn delete_sql(&self, queue: &Queue) -> String {
        let schema = &queue.schema;
        let key = self.key_sql(queue);
        format!("DELETE FROM {schema}.queue_piece WHERE {key}")
    }

    /// The statements that join the pieces into the event's `headers` and `payload`, and then delete them.
    /// `packet_bytes` is the server's `max_allowed_packet`. The error says that the event is too large for it.
    pub(super) fn join_sql(&self, queue: &Queue, packet_bytes: usize) -> Result<String, String> {
        let needed = self.bytes + RESERVE_BYTES;
        if needed > packet_bytes {
            return Err(format!(
                "event {} has {} bytes, which the server cannot send to a worker; hint: raise max_allowed_packet to {}M, \
                 restart the workers, and retry the event",
                self.event_id,
                self.bytes,
                needed.div_ceil(1 << 20)
            ));
        }

        let schema = &queue.schema;
        let key = self.key_sql(queue);
        let joined = |part: &str| {
            let piece = |n| {
                format!("(SELECT bytes FROM {schema}.queue_piece WHERE {key} AND part = '{part}' AND number = {n})")
            };
            // Concatenates the pieces 0, 1, .. with one subquery each. The range may go beyond the last piece, and
            // concat_ws() skips those NULLs. Unlike group_concat(), it cannot cut its result.
            format!("concat_ws(_binary '', {})", join((0..=self.bytes / PIECE_BYTES).map(piece), ", "))
        };

        Ok(format!(
            "UPDATE {schema}.queue
             SET headers = {headers}, payload = IF(payload IS NULL, NULL, {payload}), is_in_pieces = FALSE
             WHERE {key} AND EXISTS (SELECT 1 FROM {schema}.queue_piece WHERE {key});
             {delete_pieces}",
            headers = joined("headers"),
            payload = joined("payload"),
            delete_pieces = self.delete_sql(queue),
        ))
    }
}

impl Queue {
    /// Whether the table `queue_piece` exists.
    pub(crate) fn has_pieces(&self) -> bool {
        self.dialect == Dialect::MySql
    }

    /// Joins the pieces of the events among `rows` before their retry. `rows` has the form `TABLE WHERE ..`.
    pub(crate) async fn join_pieces(&self, rows: &str) -> Result<(), SourceError> {
        let schema = &self.schema;
        let find_pieces = format!(
            "SELECT consumer, hex(event_id) AS event_hex, sum(length(bytes)) AS event_bytes, @@max_allowed_packet AS packet_bytes
             FROM {schema}.queue_piece
             WHERE (consumer, event_id) IN (SELECT consumer, event_id FROM {rows} AND state <> 'early')
             GROUP BY consumer, event_id"
        );

        for row in self.query(ACTION, find_pieces).await? {
            let pieces = Pieces {
                consumer: row.text("consumer"),
                event_id: row.text("event_hex").parse().expect("the column holds a UUID"),
                bytes: row.int("event_bytes")? as usize,
            };
            let packet_bytes = row.int("packet_bytes")? as usize;

            let join = pieces.join_sql(self, packet_bytes).map_err(refused)?;
            let name = self.dialect.literal(&pieces.consumer);
            self.query(ACTION, format!("BEGIN; CALL {schema}.queue_lock({name}); {join}; COMMIT")).await?;
        }
        Ok(())
    }

    /// Deletes the pieces of events that have expired or were erased.
    pub(crate) fn delete_orphans_sql(&self, consumer: &str) -> String {
        format!(
            "DELETE FROM {schema}.queue_piece
             WHERE {ours}
               AND NOT EXISTS (SELECT 1 FROM {schema}.queue e WHERE e.{ours} AND e.event_id = queue_piece.event_id)",
            schema = self.schema,
            ours = self.consumers_sql(Some(consumer)),
        )
    }
}
