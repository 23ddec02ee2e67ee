//! The keys and reads of one stream's items.

use crate::keyed::Outbox;
use crate::keyed::items::{Item, Key};
use postbox_engine::SourceError;
use std::collections::HashMap;
use std::sync::Arc;

/// One stream's state: its lease, held rows and admin operations. `state` has a table of their keys.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) outbox: Arc<dyn Outbox>,
    pub(crate) stream: String,
}

impl Store {
    pub(crate) fn new(outbox: &Arc<dyn Outbox>, stream: &str) -> Store {
        Store { outbox: outbox.clone(), stream: stream.into() }
    }

    /// The partition of all the stream's items except its lease.
    fn partition(&self) -> String {
        format!("{}#{}", self.outbox.name(), self.stream)
    }

    pub(crate) fn lease_key(&self) -> Key {
        Key { partition: self.outbox.name().into(), sort: self.stream.clone() }
    }

    /// The key of any other item of the stream.
    pub(crate) fn key(&self, sort: String) -> Key {
        Key { partition: self.partition(), sort }
    }

    /// The existing items with these sort keys, which must be distinct.
    pub(crate) async fn get_all(&self, sorts: &[String]) -> Result<HashMap<String, Item>, SourceError> {
        let keys = Vec::from_iter(sorts.iter().map(|sort| self.key(sort.clone())));
        let items = self.outbox.get_all(&keys).await?;
        Ok(items.into_iter().map(|item| (item.sort.clone(), item)).collect())
    }

    /// Passes the stream's items to `each`, in the order of their sort keys. The range includes both ends.
    pub(crate) async fn query(
        &self,
        range: [String; 2],
        mut each: impl FnMut(Item) -> Result<(), SourceError> + Send,
    ) -> Result<(), SourceError> {
        self.outbox.query(&self.partition(), Some(range), &mut each).await
    }
}
