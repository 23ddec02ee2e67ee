//! Reads the documents that precede a stream's start. Their commit order is unknown, so they are sorted by their time
//! field, and then by `_id`.

use super::checkpoint::{Checkpoint, Raw, Scan};
use super::client::Connection;
use super::error::Context;
use super::fields::Fields;
use crate::keyed::ReadError;
use mongodb::bson::{Bson, Document, RawDocument, RawDocumentBuf, doc};
use mongodb::options::Collation;
use mongodb::{ClientSession, SessionCursor};
use postbox_engine::SourceError;
use uuid::Uuid;

const ACTION: &str = "read the existing documents";
const BATCH_DOCUMENTS: u32 = 2_000;
pub(super) const INTERRUPTED: &str =
    "the collection was dropped or renamed before all its existing documents were sent";

/// A document and its sort key.
pub(super) struct Existing(RawDocumentBuf);

pub(super) struct Scanner {
    connection: Connection,
    collection: Uuid,
    session: ClientSession,
    cursor: SessionCursor<RawDocumentBuf>,
}

/// Sorting and comparing such subdocuments use one order, whichever types their values have.
fn sort_key(time_field: Option<&str>) -> Document {
    let time = time_field.map_or(Bson::Null, |name| doc! { "$ifNull": [format!("${name}"), null] }.into());
    doc! { "$let": { "vars": {}, "in": { "time": time, "id": "$_id" } } }
}

impl Connection {
    /// Plans a scan of the documents that exist now. `None` if there are none.
    pub(super) async fn plan_scan(&self, fields: &Fields, since: Option<i64>) -> Result<Option<Scan>, SourceError> {
        let newest = self.newest(1).await?;
        let time_field = newest.first().and_then(|document| fields.time_field(document));
        let group =
            doc! { "_id": null, "last": { "$max": sort_key(time_field.as_deref()) }, "count": { "$sum": 1_i64 } };
        let mut session = self.session().await?;
        let mut cursor = self.aggregate(vec![doc! { "$group": group }], &mut session).await?;
        let Some(all) = cursor.next(&mut session).await.transpose().context(ACTION)? else { return Ok(None) };
        let last = Raw(all.get_document("last").context(ACTION)?.to_owned());
        let left = all.get_i64("count").context(ACTION)?.unsigned_abs();
        Ok(Some(Scan { time_field, after: None, last, left, since }))
    }

    pub(super) async fn newest(&self, count: i64) -> Result<Vec<RawDocumentBuf>, SourceError> {
        let cursor = self.outbox.find(doc! {}).sort(doc! { "$natural": -1 }).limit(count).await.context(ACTION)?;
        futures_util::TryStreamExt::try_collect(cursor).await.context(ACTION)
    }

    async fn aggregate(
        &self,
        pipeline: Vec<Document>,
        session: &mut ClientSession,
    ) -> Result<SessionCursor<RawDocumentBuf>, SourceError> {
        let request = self.outbox.aggregate(pipeline).allow_disk_use(true).batch_size(BATCH_DOCUMENTS);
        let request = request.collation(Collation::builder().locale("simple").build());
        Ok(request.session(session).await.context(ACTION)?.with_type())
    }
}

impl Scanner {
    pub(super) async fn open(
        connection: &Connection,
        checkpoint: &Checkpoint,
        scan: &Scan,
    ) -> Result<Scanner, SourceError> {
        let compare = |operator: &str, Raw(key): &Raw| {
            Document::try_from(&**key).context(ACTION).map(|key| doc! { operator: ["$key", { "$literal": key }] })
        };
        let mut bounds = vec![compare("$lte", &scan.last)?];
        bounds.extend(scan.after.as_ref().map(|after| compare("$gt", after)).transpose()?);
        let pipeline = vec![
            doc! { "$project": { "_id": 0, "key": sort_key(scan.time_field.as_deref()), "document": "$$ROOT" } },
            doc! { "$match": { "$expr": { "$and": bounds } } },
            doc! { "$sort": { "key": 1 } },
        ];
        let mut session = connection.session().await?;
        session.advance_operation_time(checkpoint.witness.into());
        let cursor = connection.aggregate(pipeline, &mut session).await?;
        Ok(Scanner { connection: connection.clone(), collection: checkpoint.collection, session, cursor })
    }

    pub(super) async fn next(&mut self) -> Result<Option<Existing>, ReadError> {
        let Some(found) = self.cursor.next(&mut self.session).await.transpose().context(ACTION)? else {
            // A scan of a missing collection also ends without an error.
            let is_same = self.connection.outbox_id().await? == Some(self.collection);
            return if is_same { Ok(None) } else { Err(ReadError::Lost(INTERRUPTED.into())) };
        };
        found.get_document("key").and(found.get_document("document")).context(ACTION)?;
        Ok(Some(Existing(found)))
    }
}

impl Existing {
    pub(super) fn bytes(&self) -> usize {
        self.0.as_bytes().len()
    }

    pub(super) fn key(&self) -> Raw {
        Raw(self.part("key").to_owned())
    }

    pub(super) fn document(&self) -> &RawDocument {
        self.part("document")
    }

    fn part(&self, name: &str) -> &RawDocument {
        self.0.get_document(name).expect("the scanner has checked both parts")
    }
}
