//! The libraries' inbox collection: its expiry, and its content for `postbox reconcile`.

use super::client::{Connection, Mongodb};
use super::error::Context;
use crate::admin::inbox::{Inbox, InboxUse};
use async_trait::async_trait;
use futures_util::TryStreamExt;
use mongodb::IndexModel;
use mongodb::bson::{Bson, Document, doc};
use mongodb::options::IndexOptions;
use postbox_engine::SourceError;
use std::time::Duration;
use uuid::Uuid;

const RETENTION: Duration = Duration::from_secs(30 * 24 * 3_600);
/// Stands for the retention of an inbox without a TTL index: about 100 years.
const FOREVER: Duration = RETENTION.saturating_mul(100 * 12);
const ACTION: &str = "read the inbox";

impl Connection {
    /// How long the inbox keeps an id. `None` without a TTL index.
    async fn inbox_retention(&self) -> Result<Option<Duration>, SourceError> {
        let indexes: Vec<IndexModel> =
            self.inbox.list_indexes().await.context(ACTION)?.try_collect().await.context(ACTION)?;
        Ok(indexes.into_iter().find_map(|index| index.options?.expire_after))
    }

    /// Creates the inbox's TTL index, unless it has one. Returns whether it did.
    pub(super) async fn expire_inbox(&self) -> Result<bool, SourceError> {
        if self.inbox_retention().await?.is_some() {
            return Ok(false);
        }

        let options = IndexOptions::builder().expire_after(RETENTION).build();
        let index = IndexModel::builder().keys(doc! { "received_at": 1 }).options(options).build();
        self.inbox.create_index(index).await.context("create the inbox's index").map(|_| true)
    }
}

#[async_trait]
impl Inbox for Mongodb {
    async fn received(&self, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError> {
        let ids = Vec::from_iter(events.iter().map(|id| doc! { "consumer": consumer, "event_id": id.to_string() }));
        let cursor = self.connect().await?.inbox.find(doc! { "_id": { "$in": ids } }).await.context(ACTION)?;
        let found: Vec<Document> = cursor.try_collect().await.context(ACTION)?;

        let event_id = |row: &Document| row.get_document("_id").ok()?.get_str("event_id").ok()?.parse::<Uuid>().ok();
        Ok(found.iter().filter_map(event_id).collect())
    }

    async fn describe(&self, consumer: &str) -> Result<InboxUse, SourceError> {
        let connection = self.connect().await?;
        // `MinKey` and `MaxKey` sort before and after every value, so the range covers all ids of this consumer.
        let [first, last] = [Bson::MinKey, Bson::MaxKey].map(|id| doc! { "consumer": consumer, "event_id": id });
        let any = connection.inbox.find_one(doc! { "_id": { "$gte": first, "$lte": last } }).await.context(ACTION)?;

        let retention = if any.is_some() { connection.inbox_retention().await? } else { Some(RETENTION) };
        Ok(InboxUse { has_ids: any.is_some(), has_positions: false, retention: retention.unwrap_or(FOREVER) })
    }
}
