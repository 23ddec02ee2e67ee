//! Publishes events in a MongoDB transaction, and applies received events once. Both need a replica set.
//!
//! MongoDB does not make a transaction wait for a concurrent one. It fails it with a transient error instead, which
//! [`Error::into_driver_error`] passes to the driver's retry loop.

use crate::event::Availability;
use crate::{Event, EventError, EventId, PAYLOAD_BYTES_MAX};
use mongodb::bson::spec::BinarySubtype;
use mongodb::bson::{Binary, Bson, DateTime, Document, doc};
use mongodb::error::ErrorKind;
use mongodb::{ClientSession, Database};

/// The collection that the relay reads.
///
/// ```no_run
/// use mongodb::bson::doc;
///
/// # async fn place(client: mongodb::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let shop = client.database("shop");
/// let outbox = postbox::mongodb::Outbox::new(&shop);
/// let mut session = client.start_session().await?;
/// session.start_transaction().await?;
/// shop.collection("orders").insert_one(doc! { "_id": 42, "total": 10 }).session(&mut session).await?;
/// let event = postbox::Event::new("order", "42", "order.placed").json_text(r#"{"total": 10}"#);
/// outbox.publish(&mut session, &event).await?;
/// session.commit_transaction().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Outbox {
    database: Database,
    collection: String,
    payload_bytes_max: usize,
}

impl Outbox {
    /// The collection `outbox` in this database.
    pub fn new(database: &Database) -> Outbox {
        Outbox { database: database.clone(), collection: "outbox".into(), payload_bytes_max: PAYLOAD_BYTES_MAX }
    }

    /// Uses another collection.
    pub fn collection(self, name: impl Into<String>) -> Outbox {
        Outbox { collection: name.into(), ..self }
    }

    /// Replaces the limit [`PAYLOAD_BYTES_MAX`].
    pub fn payload_bytes_max(self, bytes: usize) -> Outbox {
        Outbox { payload_bytes_max: bytes, ..self }
    }

    /// Inserts the event in the session's transaction. A delay counts from this call, by this host's clock.
    /// [`Event::ordered`] has no effect, because events are always delivered in commit order.
    ///
    /// # Errors
    /// The event is invalid, the session is not in a transaction, or the insert fails. The first two leave the session
    /// as it was.
    pub async fn publish(&self, session: &mut ClientSession, event: &Event) -> Result<EventId, Error> {
        self.publish_all(session, std::slice::from_ref(event)).await.map(|()| event.id)
    }

    /// Inserts the events in this order, with one command.
    ///
    /// # Errors
    /// See [`Outbox::publish`].
    pub async fn publish_all(&self, session: &mut ClientSession, events: &[Event]) -> Result<(), Error> {
        let documents: Vec<Document> = events.iter().map(|event| self.document(event)).collect::<Result<_, _>>()?;
        require_transaction(session).await?;

        if !documents.is_empty() {
            self.database.collection::<Document>(&self.collection).insert_many(documents).session(session).await?;
        }
        Ok(())
    }

    fn document(&self, event: &Event) -> Result<Document, EventError> {
        event.check(self.payload_bytes_max)?;

        let now = DateTime::now();
        let Availability { micros, is_relative } = event.availability()?;
        // `micros` is a delay or a time since the Unix epoch, and is never negative. BSON has only milliseconds, so it is
        // rounded up to keep the event from becoming due early.
        let start = if is_relative { now.timestamp_millis() } else { 0 };
        let available =
            micros.map(|micros| DateTime::from_millis(start + micros.unsigned_abs().div_ceil(1_000) as i64));

        let binary = event.payload_binary.clone().map(|bytes| Binary { subtype: BinarySubtype::Generic, bytes }.into());
        let fields = [
            ("_id", Some(Bson::from(event.id.to_string()))),
            ("aggregate_type", Some(Bson::from(&event.aggregate_type))),
            ("aggregate_id", Some(Bson::from(&event.aggregate_id))),
            ("aggregate_seq", event.aggregate_seq.map(Bson::Int64)),
            ("event_type", Some(Bson::from(&event.event_type))),
            ("schema_version", Some(Bson::Int32(event.schema_version))),
            ("payload", event.payload.as_ref().map(Bson::from).or(binary)),
            ("content_type", event.content_type.as_ref().map(Bson::from)),
            ("headers", Some(event.headers_json().into())),
            ("destination", event.destination.as_ref().map(Bson::from)),
            ("created_at", Some(now.into())),
            ("available_at", available.map(Bson::DateTime)),
        ];
        Ok(fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect())
    }
}

/// The ids of the events that a consumer has applied. `postbox migrate inbox` makes them expire after 30 days.
#[derive(Clone, Debug)]
pub struct Inbox {
    database: Database,
    collection: String,
    consumer: String,
}

impl Inbox {
    /// The consumer's part of the collection `postbox_inbox` in this database.
    pub fn new(database: &Database, consumer: impl Into<String>) -> Inbox {
        Inbox { database: database.clone(), collection: "postbox_inbox".into(), consumer: consumer.into() }
    }

    /// Uses another collection.
    pub fn collection(self, name: impl Into<String>) -> Inbox {
        Inbox { collection: name.into(), ..self }
    }

    /// Records the event in the session's transaction. Returns true if it is new, and false for a duplicate, which the
    /// caller must skip.
    ///
    /// # Errors
    /// The session is not in a transaction, or the write fails, for example because a concurrent transaction has the same
    /// event.
    pub async fn accept(&self, session: &mut ClientSession, event_id: EventId) -> Result<bool, Error> {
        require_transaction(session).await?;

        let inbox = self.database.collection::<Document>(&self.collection);
        // This is an upsert because an insert's duplicate key error would abort the caller's transaction.
        let id = doc! { "_id": { "consumer": &self.consumer, "event_id": event_id.to_string() } };
        let upsert = inbox.update_one(id, doc! { "$setOnInsert": { "received_at": DateTime::now() } }).upsert(true);
        let result = upsert.session(session).await?;
        Ok(result.upserted_id.is_some())
    }
}

/// The driver hides a session's state, but it refuses to start a second transaction. Neither call reaches the server.
async fn require_transaction(session: &mut ClientSession) -> Result<(), Error> {
    match session.start_transaction().await {
        Err(error) if is_transaction_in_progress(&error) => Ok(()),
        Err(error) => Err(error.into()),
        Ok(()) => {
            session.abort_transaction().await?;
            Err(Error::NoTransaction)
        }
    }
}

/// The driver has one error kind for all invalid transaction states, so only the text identifies this one.
fn is_transaction_in_progress(error: &mongodb::error::Error) -> bool {
    matches!(&*error.kind, ErrorKind::Transaction { message, .. } if message.contains("in progress"))
}

/// An event was not published or accepted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The event is invalid.
    #[error(transparent)]
    Event(#[from] EventError),
    /// The write would be committed without the caller's own.
    #[error("the session is not in a transaction; hint: call `start_transaction` first")]
    NoTransaction,
    /// The driver's error.
    #[error(transparent)]
    Database(#[from] mongodb::error::Error),
}

impl Error {
    /// The error to return from a callback of `start_transaction().and_run(..)`. A driver's error keeps its labels, so that
    /// the transaction is retried after a conflict. Any other becomes a custom error.
    pub fn into_driver_error(self) -> mongodb::error::Error {
        match self {
            Error::Database(error) => error,
            other => mongodb::error::Error::custom(other),
        }
    }
}
