//! The MongoDB source and the inbox. The fixture has each collection's UUID, indexes and documents.
//!
//! An oplog cannot be restored. The test inserts the outbox's documents again in their order, and replaces the cluster
//! times and the resume token in the checkpoints with the new ones, encoded as 0.3.0 encodes them. This does not cover a
//! checkpoint in the middle of a scan of existing documents.
//!
//! `Fixture::delivers` asserts that the events that the old release stored keep their states, and are sent once and in
//! order.

use super::VERSION;
use crate::support::harness::Folder;
use crate::upgrade::fixture::Fixture;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::StreamExt;
use mongodb::bson::{self, Bson, DateTime, Document, Timestamp, doc};
use mongodb::{Client, Database};
use postbox::mongodb::Inbox;
use postbox_testkit::brokers::mongodb::{Mongod, url};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The documents after the stream's checkpoint, whose payloads are `pending` and `late`.
const UNREAD: usize = 2;

#[derive(Deserialize)]
struct Collection {
    uuid: Bson,
    indexes: Vec<Document>,
    documents: Vec<Document>,
}

async fn restore(url: &str) -> Database {
    let dump: BTreeMap<String, Collection> = serde_json::from_str(&VERSION.unzip("mongodb.json.gz")).unwrap();
    let database = Client::with_uri_str(url).await.unwrap().default_database().unwrap();
    for (name, collection) in &dump {
        create(&database, name, collection).await;
    }

    // A checkpoint recognizes its oplog by the time of a write to the state collection.
    let state = database.collection::<Document>("postbox_state");
    let mut session = database.client().start_session().await.unwrap();
    state.insert_one(doc! { "_id": "temporary" }).session(&mut session).await.unwrap();
    let witness = session.operation_time().unwrap();
    state.delete_many(doc! {}).await.unwrap();

    let token = Box::pin(restore_outbox(&database, &dump["outbox"].documents)).await;
    let items = dump["postbox_state"].documents.iter().map(|item| adopt(item.clone(), witness, &token));
    state.insert_many(items).await.unwrap();

    for mut record in dump["postbox_inbox"].documents.iter().cloned() {
        // The inbox's TTL index would otherwise delete the record once the fixture is old enough.
        record.insert("received_at", DateTime::now());
        database.collection("postbox_inbox").insert_one(record).await.unwrap();
    }
    database
}

/// Keeps the collection's UUID, as `mongorestore --preserveUUID` does. The checkpoints and the id of `late` depend on it.
async fn create(database: &Database, name: &str, collection: &Collection) {
    let namespace = format!("{}.$cmd", database.name());
    let operation = doc! { "op": "c", "ns": namespace, "ui": &collection.uuid, "o": { "create": name } };

    database.client().database("admin").run_command(doc! { "applyOps": [operation] }).await.unwrap();
    database.run_command(doc! { "createIndexes": name, "indexes": &collection.indexes }).await.unwrap();
}

/// Returns the resume token of the last document that 0.3.0 has read.
async fn restore_outbox(database: &Database, documents: &[Document]) -> String {
    let outbox = database.collection::<Document>("outbox");
    let changes = outbox.watch().await.unwrap();
    for document in documents {
        outbox.insert_one(document).await.unwrap();
    }

    let last_read = changes.skip(documents.len() - UNREAD - 1).next().await.unwrap().unwrap();
    BASE64_STANDARD.encode(bson::serialize_to_vec(&last_read.id).unwrap())
}

/// Fits an item of the state collection to this oplog and this machine's date.
fn adopt(mut item: Document, witness: Timestamp, token: &str) -> Document {
    if let Ok(stored) = item.get_str("checkpoint") {
        let mut checkpoint: Value = stored.parse().unwrap();
        for (pointer, new) in [
            ("/witness", json!([witness.time, witness.increment])),
            ("/position/at", json!([witness.time, witness.increment + 1])),
            ("/position/after", json!(token)),
        ] {
            if let Some(old) = checkpoint.pointer_mut(pointer) {
                *old = new;
            }
        }
        item.insert("checkpoint", checkpoint.to_string());
    }

    // Retention goes by `changed_at`, and must not remove the fixture's events.
    if item.contains_key("changed_at") {
        item.insert("changed_at", jiff::Timestamp::now().as_microsecond());
    }
    if item.get_str("state").is_ok_and(|state| state == "retry") {
        // The retry is due at once, whatever this machine's date is.
        item.insert("due_at", 0_i64);
    }
    item
}

async fn assert_inbox_remembers(database: &Database) {
    let inbox = Inbox::new(database, "billing");
    let mut session = database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();

    // The fixture's inbox already has `evt_1`, so it must count as a duplicate.
    assert!(!inbox.accept(&mut session, postbox::to_event_id("evt_1").unwrap()).await.unwrap());
    session.abort_transaction().await.unwrap();
}

#[test]
fn the_state_collection_and_the_inbox() {
    let runtime = tokio::runtime::Runtime::new().unwrap();

    // `applyOps` locks the whole server, so on the shared one it would stall the transactions of other tests.
    let server = Mongod::single_member(&[]).unwrap();

    let url = url(&[server.port], "upgrade");
    let database = runtime.block_on(restore(&url));
    let folder = Folder::new().env("DATABASE_URL", &url);

    // `delivers` uses this to add events to the fixture's aggregate `r`.
    let write = &|name: &str| {
        let event = doc! { "aggregate_type": "order", "aggregate_id": "r", "payload": format!("\"{name}\"") };
        runtime.block_on(database.collection("outbox").insert_one(event).into_future()).unwrap();
    };
    // `parts` are the arguments of `postbox migrate`. `source` is empty, because `[source]` needs no further keys.
    let parts = &["outbox", "inbox"];
    Fixture { version: VERSION, name: "mongodb", folder: &folder, source: "", parts, write }.delivers();
    runtime.block_on(assert_inbox_remembers(&database));
}
