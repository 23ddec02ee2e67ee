//! Which fields may be an event's id without being configured. Consumers drop the second of two events with one id, so a
//! guess needs a unique index. A stream keeps the choice that it has started with.

use super::checkpoint::Checkpoint;
use super::client::{Connection, Mongodb};
use super::document::Parser;
use super::error::Context;
use super::fields::Fields;
use crate::keyed::now;
use crate::keyed::state::lease;
use crate::shared::field_names as names;
use futures_util::TryStreamExt;
use mongodb::IndexModel;
use postbox_engine::SourceError;

const ACTION: &str = "list the indexes";

impl Checkpoint {
    /// Notes which field is the id under this configuration, and when that has changed.
    pub(super) fn with_ids_of(mut self, fields: &Fields) -> Checkpoint {
        let guessed = match &self.id_fields {
            Some(unique) => unique.first().map_or("_id", String::as_str),
            // A stream of an earlier release has no list and accepts any usual name, so no single field can be named.
            None => "",
        };
        let field = fields.configured_id().unwrap_or(guessed).to_owned();

        if self.id_field.as_ref().is_some_and(|earlier| *earlier != field) {
            self.ids_changed_at = Some(now());
        }
        self.id_field = Some(field);
        self
    }
}

impl Connection {
    /// The fields that have a usual name of an event id, and a unique index of their own on all documents.
    pub(super) async fn unique_id_fields(&self) -> Result<Vec<String>, SourceError> {
        if self.outbox_id().await?.is_none() {
            return Ok(Vec::new());
        }

        let indexes: Vec<IndexModel> =
            self.outbox.list_indexes().await.context(ACTION)?.try_collect().await.context(ACTION)?;
        let unique_field = |index: IndexModel| {
            let options = index.options?;
            let is_unique = options.unique? && options.partial_filter_expression.is_none() && index.keys.len() == 1;
            if !is_unique {
                return None;
            }
            index.keys.keys().next().filter(|name| names::is_event_id(name)).cloned()
        };
        Ok(indexes.into_iter().filter_map(unique_field).collect())
    }
}

impl Mongodb {
    /// The fields that a new stream may use as the event id. The list is copied from an existing stream, so that an
    /// event has one id in all streams. `None` if that stream is of an earlier release, which accepts any usual name.
    pub(super) async fn id_fields(&self) -> Result<Option<Vec<String>>, SourceError> {
        match lease::all(self).await?.first() {
            Some(stored) => Ok(Checkpoint::decode(&stored.checkpoint)?.id_fields),
            None => self.connect().await?.unique_id_fields().await.map(Some),
        }
    }

    /// Reads today's collection as its streams do.
    pub(super) async fn parser(&self) -> Result<Parser, SourceError> {
        let collection = self.connect().await?.outbox_id().await?.unwrap_or_default();
        Ok(Parser::new(&self.fields, collection, self.id_fields().await?))
    }
}
