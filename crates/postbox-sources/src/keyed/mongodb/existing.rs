//! Reads the documents that precede a stream's start. Their commit order is unknown, so they are sorted by their time,
//! their sequence number and their `_id`.

use super::checkpoint::{Checkpoint, Raw, Scan};
use super::client::Connection;
use super::error::Context;
use super::fields::{Field, Fields};
use crate::keyed::ReadError;
use mongodb::bson::{Bson, Document, RawDocument, RawDocumentBuf, doc};
use mongodb::options::Collation;
use mongodb::{ClientSession, SessionCursor};
use postbox_engine::SourceError;
use std::collections::BTreeSet;
use uuid::Uuid;

const ACTION: &str = "read the existing documents";
const SAMPLED_DOCUMENTS: i64 = 100;
/// The ends of the collection, as sort directions.
const OLDEST: i32 = 1;
pub(super) const NEWEST: i32 = -1;
const BATCH_DOCUMENTS: u32 = 2_000;
pub(super) const INTERRUPTED: &str =
    "the collection was dropped or renamed before all its existing documents were sent";

/// A document and its sort key.
pub(super) struct Existing(RawDocumentBuf);

/// A cursor over the documents that a scan has yet to read.
pub(super) struct Scanner {
    connection: Connection,
    collection: Uuid,
    session: ClientSession,
    cursor: SessionCursor<RawDocumentBuf>,
}

/// An expression for a document's sort key, `{time, seq, id}`. `fields` has the possible names of the time and of the
/// sequence number, and the first name with a value counts. The key is one subdocument, because sorting and comparing
/// subdocuments use the same order, whichever types their values have.
fn sort_key(fields: &[Vec<String>; 2], parses_times: bool) -> Document {
    let first_present = |names: &Vec<String>| {
        names.iter().rev().fold(Bson::Null, |other, name| doc! { "$ifNull": [format!("${name}"), other] }.into())
    };
    let [time, seq] = fields.each_ref().map(first_present);
    let time = if parses_times { parsed_time(time).into() } else { time };
    doc! { "$let": { "vars": {}, "in": { "time": time, "seq": seq, "id": "$_id" } } }
}

/// An expression that turns a date or an RFC 3339 text into `{date, rest}`. A BSON date ends at milliseconds, so `rest`
/// has the next six digits of a text's fraction. Any other value becomes `date` unchanged.
fn parsed_time(time: Bson) -> Document {
    let text = doc! { "$cond": [{ "$eq": [{ "$type": &time }, "string"] }, &time, ""] };
    // Captures the text up to the seconds (0), the digits of the fraction (1) and the offset (2).
    let parts = doc! { "$regexFind": { "input": text, "regex": r"^(.{19})(?:[.,]([0-9]+))?(.*)$" } };
    let part = |index: i32| doc! { "$arrayElemAt": ["$$parts.captures", index] };

    let seconds = doc! { "$convert": { "input": { "$concat": [part(0), part(2)] }, "to": "date", "onError": null } };
    let nanos = doc! { "$concat": [{ "$ifNull": [part(1), ""] }, "000000000"] };
    let date = doc! { "$add": [seconds, { "$toInt": { "$substrBytes": [&nanos, 0, 3] } }] };

    let key = doc! { "date": { "$ifNull": [date, time] }, "rest": { "$substrBytes": [nanos, 3, 6] } };
    doc! { "$let": { "vars": { "parts": parts }, "in": key } }
}

impl Connection {
    /// Plans a scan of the documents that exist now. `None` if there are none. `since` is the time of the oldest
    /// document to send, in microseconds since the Unix epoch, or `None` for all.
    pub(super) async fn plan_scan(&self, fields: &Fields, since: Option<i64>) -> Result<Option<Scan>, SourceError> {
        let sample = [self.sample(OLDEST).await?, self.sample(NEWEST).await?].concat();
        let sort_fields = [Field::CreatedAt, Field::AggregateSeq].map(|field| {
            let names = sample.iter().filter_map(|document| Some(fields.find(document, None).entry(field)?.0));
            BTreeSet::from_iter(names).into_iter().map(String::from).collect()
        });

        let group = doc! { "_id": null, "last": { "$max": sort_key(&sort_fields, true) }, "count": { "$sum": 1_i64 } };
        let mut session = self.session().await?;
        let mut cursor = self.aggregate(vec![doc! { "$group": group }], &mut session).await?;
        let Some(totals) = cursor.next(&mut session).await.transpose().context(ACTION)? else { return Ok(None) };

        let last = Raw(totals.get_document("last").context(ACTION)?.to_owned());
        let left = totals.get_i64("count").context(ACTION)?.unsigned_abs();
        Ok(Some(Scan { sort_fields, parses_times: true, after: None, last, left, since }))
    }

    /// Some documents from one end of the collection, `OLDEST` or `NEWEST`.
    pub(super) async fn sample(&self, end: i32) -> Result<Vec<RawDocumentBuf>, SourceError> {
        let mut session = self.session().await?;
        let request = self.outbox.find(doc! {}).sort(doc! { "$natural": end }).limit(SAMPLED_DOCUMENTS);
        let mut cursor = request.session(&mut session).await.context(ACTION)?;
        futures_util::TryStreamExt::try_collect(cursor.stream(&mut session)).await.context(ACTION)
    }

    /// Runs a pipeline on the outbox. Strings are compared by their bytes, whatever the collection's collation is.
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
        if let Some(after) = &scan.after {
            bounds.push(compare("$gt", after)?);
        }
        let pipeline = vec![
            doc! { "$project": { "_id": 0, "key": sort_key(&scan.sort_fields, scan.parses_times), "document": "$$ROOT" } },
            doc! { "$match": { "$expr": { "$and": bounds } } },
            doc! { "$sort": { "key": 1 } },
        ];

        let mut session = connection.session().await?;
        // The witness is the cluster time at which the stream started. The scan must see every document up to then.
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
