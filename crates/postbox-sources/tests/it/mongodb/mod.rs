//! Fixtures for the tests of the MongoDB source, which run on real replica sets.

mod position;
mod suite;

use crate::change_log::{DEADLINE, WINDOW, config};
use mongodb::bson::{DateTime, Document, doc};
use mongodb::{Client, Collection, Database};
use postbox_engine::{Group, Source};
use postbox_sources::admin::Admin;
use postbox_sources::internal::SourceOptions;
use postbox_sources::internal::mongodb::MongodbOptions;
use postbox_sources::{BoxSource, Databases, Location, SourceConfig};
use postbox_testkit::brokers::mongodb::shared_database;
use std::sync::Arc;
use tokio::time::timeout;

/// A migrated database.
struct Shop {
    url: String,
    database: Database,
}

fn options(url: &str) -> Box<dyn SourceOptions> {
    let location = Location { url: url.into(), listen_url: None, password: None, schema: "postbox".into() };
    MongodbOptions::default().source(&location).unwrap()
}

impl Shop {
    async fn new() -> Shop {
        Shop::at(shared_database().unwrap()).await
    }

    /// A collection that postbox has not seen empty, so that a new stream scans it.
    async fn without_origin() -> Shop {
        let shop = Shop::new().await;
        shop.database.collection::<Document>("postbox_state").delete_many(doc! {}).await.unwrap();
        shop
    }

    async fn at(url: String) -> Shop {
        let database = Client::with_uri_str(url.split('?').next().unwrap()).await.unwrap().default_database().unwrap();
        let shop = Shop { url, database };
        shop.admin().migrate("outbox").await.unwrap();
        shop
    }

    fn admin(&self) -> Arc<dyn Admin> {
        options(&self.url).admin().unwrap()
    }

    fn outbox(&self) -> Collection<Document> {
        self.database.collection("outbox")
    }

    fn source(&self, config: &SourceConfig) -> BoxSource {
        options(&self.url).group(&mut Databases::default(), config, 32 << 20).unwrap().source(0, 1, WINDOW)
    }

    async fn acquired(&self) -> BoxSource {
        let source = self.source(&config());
        timeout(DEADLINE, source.acquire()).await.unwrap().unwrap();
        source
    }

    /// Inserts one document for each name such as `a1`: the aggregate `a`, and the payload 1.
    async fn write(&self, names: &str) {
        let document =
            |name: &str| doc! { "aggregateId": &name[..1], "payload": &name[1..], "created_at": DateTime::now() };
        self.outbox().insert_many(names.split(' ').map(document)).await.unwrap();
    }
}
