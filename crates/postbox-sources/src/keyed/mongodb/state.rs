//! The requests to the state collection. An item is a document whose `_id` is `{pk: PARTITION, sk: SORT_KEY}`.
//! `patience.wait` runs a request with a timeout, which doubles each time that it expires.

use super::client::{APP_NAME, Connection, Mongodb};
use super::error::{Context, DUPLICATE_KEY, code, failure};
use crate::keyed::items::{EachItem, Item, Items, Key, PAUSES_MS, Update, Value, Write, damaged, pause};
use async_trait::async_trait;
use futures_util::TryStreamExt;
use mongodb::ClientSession;
use mongodb::bson::spec::BinarySubtype;
use mongodb::bson::{Binary, Bson, Document, doc};
use mongodb::error::TRANSIENT_TRANSACTION_ERROR;
use mongodb::options::ReturnDocument;
use postbox_engine::{SourceError, SourceErrorKind};
use std::time::Duration;

/// Half of MongoDB's limit for a command.
const COMMAND_BYTES_MAX: usize = 8 << 20;
/// A transaction of postbox that is idle for this long has lost its process.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);
const READ: &str = "read postbox's state";
const WRITE: &str = "write postbox's state";

/// The `_id` of an item. MongoDB compares subdocuments field by field, so `pk` must stay before `sk`.
pub(super) fn id(key: &Key) -> Document {
    doc! { "pk": &key.partition, "sk": &key.sort }
}

/// A number that does not fit an `i64` is stored as text. A held row's ordering key, a `u64`, can be that large.
fn to_bson(value: &Value) -> Bson {
    match value {
        Value::Text(text) => text.into(),
        Value::Number(digits) => digits.parse().map_or_else(|_| digits.into(), Bson::Int64),
        Value::Bytes(bytes) => Binary { subtype: BinarySubtype::Generic, bytes: bytes.clone() }.into(),
    }
}

fn to_item(document: Document) -> Result<Item, SourceError> {
    let sort = document.get_document("_id").and_then(|id| id.get_str("sk")).map_err(|_| damaged("_id"))?.to_owned();
    let attribute = |(name, value)| match value {
        Bson::String(text) => Some((name, Value::Text(text))),
        Bson::Int64(number) => Some((name, Value::Number(number.to_string()))),
        Bson::Int32(number) => Some((name, Value::Number(number.to_string()))),
        Bson::Binary(binary) => Some((name, Value::Bytes(binary.bytes))),
        _ => None,
    };
    Ok(Item { sort, attributes: document.into_iter().filter_map(attribute).collect() })
}

/// An update in MongoDB's terms.
struct Statement {
    filter: Document,
    change: Document,
    /// Whether the conditions hold for a missing item.
    upsert: bool,
}

impl Statement {
    fn new(update: &Update) -> Statement {
        let mut filter = doc! { "_id": id(&update.key) };
        for (name, value) in &update.conditions {
            let expected = match value {
                Some(value) => to_bson(value),
                None => doc! { "$exists": false }.into(),
            };
            filter.insert(*name, expected);
        }

        let mut set = Document::new();
        let mut unset = Document::new();
        for (name, value) in &update.assignments {
            match value {
                Some(value) => set.insert(name, to_bson(value)),
                None => unset.insert(name, true),
            };
        }

        // An update that changes nothing would not conflict with a concurrent one, so it would not fence.
        let mut add = doc! { "writes": 1_i64 };
        add.extend(update.increments.iter().map(|(name, amount)| (name.to_string(), Bson::Int64(*amount))));

        let upsert = update.conditions.iter().all(|(_, value)| value.is_none());
        Statement { filter, change: doc! { "$set": set, "$unset": unset, "$inc": add }, upsert }
    }
}

#[async_trait]
impl Items for Mongodb {
    async fn get(&self, key: &Key) -> Result<Option<Item>, SourceError> {
        let connection = self.connect().await?;
        let mut session = connection.session().await?;
        let found =
            async { connection.state.find_one(doc! { "_id": id(key) }).session(&mut session).await.context(READ) };
        self.patience.wait(Box::pin(found)).await?.map(to_item).transpose()
    }

    async fn get_all(&self, keys: &[Key]) -> Result<Vec<Item>, SourceError> {
        let mut found = Vec::new();
        let mut keep = |item| {
            found.push(item);
            Ok(())
        };

        let request = self.connect().await?.find(doc! { "$in": Vec::from_iter(keys.iter().map(id)) }, &mut keep);
        self.patience.wait(Box::pin(request)).await?;
        Ok(found)
    }

    async fn query(&self, partition: &str, range: Option<[String; 2]>, each: EachItem<'_>) -> Result<(), SourceError> {
        let [first, last] = range.map_or([Bson::MinKey, Bson::MaxKey], |range| range.map(Bson::String));
        let ids = doc! { "$gte": { "pk": partition, "sk": first }, "$lte": { "pk": partition, "sk": last } };
        self.patience.wait(Box::pin(self.connect().await?.find(ids, each))).await
    }

    async fn update(&self, update: Update) -> Result<Option<Item>, SourceError> {
        let connection = self.connect().await?;
        let mut session = connection.session().await?;
        let own_session = session.id().clone();

        let Statement { filter, change, upsert } = Statement::new(&update);
        let request = connection.state.find_one_and_update(filter, change).upsert(upsert);
        let request = request.return_document(ReturnDocument::After).session(&mut session);
        let update = async {
            Ok::<_, SourceError>(connection.past_abandoned_transactions(&own_session, request.into_future()).await)
        };
        let updated = self.patience.wait(Box::pin(update)).await?;
        connection.remember_write_time(&session);

        match updated {
            Err(error) if code(&error) == Some(DUPLICATE_KEY) => Ok(None), // the item exists, and fails a condition
            updated => updated.context(WRITE)?.map(to_item).transpose(),
        }
    }

    async fn transact(&self, writes: Vec<Write>) -> Result<bool, SourceError> {
        // An update of one document is atomic without a transaction.
        if let [Write::Update(only)] = &writes[..] {
            return Ok(self.update(only.clone()).await?.is_some());
        }

        let connection = self.connect().await?;
        let mut session = connection.session().await?;
        let own_session = session.id().clone();

        let attempts = async {
            for millis in PAUSES_MS {
                pause(millis).await;
                match connection.try_transaction(&mut session, &writes).await {
                    // Only a conflict that the server has reported is retried. A network error has no code.
                    Err(error) if error.contains_label(TRANSIENT_TRANSACTION_ERROR) && code(&error).is_some() => {}
                    result => return result.map_err(|error| failure(WRITE, error)),
                }
            }
            Err(self.contended("transaction"))
        };

        let applied =
            self.patience.wait(connection.past_abandoned_transactions(&own_session, Box::pin(attempts))).await;
        connection.remember_write_time(&session);
        applied
    }

    fn contended(&self, operation: &str) -> SourceError {
        let problem = format!("a {operation} on postbox's state in MongoDB met conflicting writes; hint: try again");
        SourceError::new(SourceErrorKind::Unavailable, problem)
    }
}

impl Connection {
    /// Passes each item whose `_id` matches `ids` to `each`, in key order.
    async fn find(&self, ids: Document, each: EachItem<'_>) -> Result<(), SourceError> {
        let mut session = self.session().await?;
        let request = self.state.find(doc! { "_id": ids }).sort(doc! { "_id": 1 });
        let mut cursor = request.session(&mut session).await.context(READ)?;
        while let Some(document) = cursor.next(&mut session).await {
            each(to_item(document.context(READ)?)?)?;
        }
        Ok(())
    }

    /// Commits the writes if all their conditions hold, and otherwise aborts. Returns whether it committed.
    async fn try_transaction(&self, session: &mut ClientSession, writes: &[Write]) -> mongodb::error::Result<bool> {
        session.start_transaction().await?;
        match self.apply(session, writes).await {
            Ok(true) => session.commit_transaction().await.map(|()| true),
            failed => session.abort_transaction().await.and(failed),
        }
    }

    /// Sends the writes within the open transaction. Returns whether all conditions held.
    async fn apply(&self, session: &mut ClientSession, writes: &[Write]) -> mongodb::error::Result<bool> {
        let mut deleted = Vec::new();
        let mut updates = Vec::new();
        let mut bytes = 0;
        for write in writes {
            match write {
                Write::Delete(key) => deleted.push(id(key)),
                Write::DeleteLease { key, epoch } => {
                    let request = self.state.delete_one(doc! { "_id": id(key), "epoch": epoch });
                    if request.session(&mut *session).await?.deleted_count != 1 {
                        return Ok(false);
                    }
                }
                Write::Update(update) => {
                    let Statement { filter, change, upsert } = Statement::new(update);
                    updates.push(doc! { "q": filter, "u": change, "upsert": upsert });
                    bytes += write.bytes();
                }
            }

            if bytes > COMMAND_BYTES_MAX {
                bytes = 0;
                if !self.update_all(session, std::mem::take(&mut updates)).await? {
                    return Ok(false);
                }
            }
        }

        if !deleted.is_empty() {
            self.state.delete_many(doc! { "_id": { "$in": deleted } }).session(&mut *session).await?;
        }
        Ok(updates.is_empty() || self.update_all(session, updates).await?)
    }

    /// Whether each update found or created its document. The driver's bulk write would need MongoDB 8.
    async fn update_all(&self, session: &mut ClientSession, updates: Vec<Document>) -> mongodb::error::Result<bool> {
        let count = updates.len();
        let command = doc! { "update": self.state.name(), "updates": updates };
        let reply = self.database.run_command(command).session(session).await?;

        let first_error = reply.get_array("writeErrors").ok().and_then(|errors| errors.first()?.as_document());
        if let Some(error) = first_error {
            return Err(std::io::Error::other(error.get_str("errmsg").unwrap_or("a write failed").to_owned()).into());
        }
        Ok(reply.get_i32("n")? as usize == count)
    }

    /// Runs a write and, for as long as it waits, aborts the idle transactions of other postbox sessions. MongoDB keeps
    /// the transaction of a killed relay open for a minute, and the write would otherwise wait for it.
    async fn past_abandoned_transactions<T>(
        &self,
        own_session: &Document,
        mut write: impl Future<Output = T> + Unpin,
    ) -> T {
        let clean_up = async {
            loop {
                tokio::time::sleep(ABANDONED_AFTER).await;
                if let Err(error) = self.abort_abandoned_transactions(own_session).await {
                    tracing::debug!(%error, "could not look for abandoned transactions");
                }
            }
        };

        tokio::select! {
            result = &mut write => result,
            never = Box::pin(clean_up) => never,
        }
    }

    /// Kills postbox's sessions, except `own_session`, whose transaction has been idle for `ABANDONED_AFTER`. A user
    /// needs no privilege for its own sessions. Aborting the transaction of a relay that is only slow is safe.
    async fn abort_abandoned_transactions(&self, own_session: &Document) -> mongodb::error::Result<()> {
        let admin = self.database.client().database("admin");
        let idle = doc! { "$gte": ABANDONED_AFTER.as_micros() as i64 };
        let pipeline = [
            doc! { "$currentOp": { "idleSessions": true, "localOps": true } },
            doc! { "$match": { "type": "idleSession", "appName": APP_NAME, "transaction.timeInactiveMicros": idle } },
            doc! { "$project": { "id": "$lsid.id" } },
            doc! { "$match": { "id": { "$ne": own_session.get("id") } } },
        ];
        let request = admin.aggregate(pipeline).read_concern(mongodb::options::ReadConcern::local());
        let sessions: Vec<Document> = request.await?.try_collect().await?;

        // An empty list would end all sessions of the user.
        if !sessions.is_empty() {
            admin.run_command(doc! { "killSessions": sessions }).await?;
        }
        Ok(())
    }
}
