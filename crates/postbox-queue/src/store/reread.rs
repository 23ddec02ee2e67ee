//! Hands undecodable messages back to the receiver after an operator has retried them. The receiver decodes each one
//! again, stores its event as usual, and then has the message deleted here.

use super::event::QueueEvent;
use super::writer::Writer;
use postbox_db::internal::sql::Row;
use postbox_engine::SourceError;

const ACTION: &str = "read retried messages";
/// The size of the messages that are read at once. Only a single message can exceed it.
const BATCH_BYTES: i64 = 4 << 20;

/// An undecodable message that an operator has retried.
pub(crate) struct Reread {
    /// Has the topic, headers and payload of the message.
    pub(crate) event: QueueEvent,
    /// Whether the payload exceeds `bytes_max`, and was therefore not read.
    pub(crate) is_too_large: bool,
    /// The row's id in the table `queue`.
    id: i64,
}

impl Writer {
    /// Some of the messages that wait to be decoded again, in the order of their arrival.
    pub(crate) async fn rereads(&self, bytes_max: usize) -> Result<Vec<Reread>, SourceError> {
        let lanes = self.next_reread_lanes().await?;
        if lanes.is_empty() {
            return Ok(Vec::new());
        }

        let queue = &self.queue;
        let read_messages = format!(
            "SELECT id, {event_id} AS event_id, topic, event_type, headers,
               CASE WHEN octet_length(payload) <= {bytes_max} THEN {payload} END AS body,
               octet_length(payload) AS body_bytes
             FROM {schema}.queue
             WHERE consumer = {name} AND lane IN ({lanes}) AND state = 'reread'
             ORDER BY id",
            event_id = queue.uuid_text_sql("event_id"),
            payload = queue.payload_sql(),
            schema = queue.schema,
            name = self.name(),
            lanes = lanes.join(", "),
        );
        let reread = |row: &Row| {
            Ok(Reread {
                id: row.int("id")?,
                event: QueueEvent {
                    event_id: row.text("event_id").parse().expect("the column holds a UUID"),
                    topic: row.text("topic"),
                    event_type: row.text("event_type"),
                    headers: row.text("headers"),
                    payload: queue.payload(row, "body"),
                    ..QueueEvent::default()
                },
                is_too_large: row.int("body_bytes")? as usize > bytes_max,
            })
        };
        self.query(ACTION, read_messages).await?.iter().map(reread).collect()
    }

    /// The lanes of the oldest messages that fit into a batch, as SQL values. A lane normally groups an aggregate's
    /// events, but an undecodable message has one of its own, whose key is its event id.
    async fn next_reread_lanes(&self) -> Result<Vec<String>, SourceError> {
        let read_sizes = format!(
            "SELECT id, {lane}, coalesce(octet_length(payload), 0) + octet_length(concat(headers))
             FROM {schema}.queue
             WHERE consumer = {name} AND state = 'reread'
             ORDER BY id
             LIMIT 1000",
            lane = self.queue.uuid_text_sql("lane"),
            schema = self.queue.schema,
            name = self.name(),
        );

        let mut lanes = Vec::new();
        let mut batch_bytes = 0;
        for row in self.query(ACTION, read_sizes).await? {
            let lane = row.text(1);
            let message_bytes = row.int(2)?;

            batch_bytes += message_bytes;
            if batch_bytes > BATCH_BYTES && !lanes.is_empty() {
                break;
            }
            if let Ok(lane) = lane.parse() {
                lanes.push(self.queue.uuid_sql(lane));
            }
        }
        Ok(lanes)
    }

    /// Deletes each message without an error, whose event is stored by now. One with an error returns to the state
    /// `skipped`, which is dead but blocks no other event.
    pub(crate) async fn finish_rereads(&self, outcomes: &[(&Reread, Option<&str>)]) -> Result<(), SourceError> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let name = self.name();

        let lock_receiver = format!("SELECT 1 FROM {schema}.queue_receiver WHERE consumer = {name} FOR UPDATE");
        let mut statements = vec![lock_receiver];
        for (Reread { event, id, .. }, error) in outcomes {
            let lane = queue.uuid_sql(event.event_id);
            let row = format!("consumer = {name} AND lane = {lane} AND id = {id} AND state = 'reread'");
            statements.push(match error.map(|error| queue.dialect.literal(error)) {
                None => format!("DELETE FROM {schema}.queue WHERE {row}"),
                Some(error) => format!(
                    "UPDATE {schema}.queue
                     SET state = 'skipped', error = {error}
                     WHERE {row}"
                ),
            });
        }

        self.transaction("replace retried messages", statements).await.map(drop)
    }
}
