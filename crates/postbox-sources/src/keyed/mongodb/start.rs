//! Where a new stream starts. The origin is a checkpoint that `postbox migrate` stores while the outbox collection is
//! empty, so the change stream has every event after it in commit order. Without an origin, or with the setting
//! `begin`, a stream starts at the present and first scans the existing documents.

use super::checkpoint::Checkpoint;
use super::client::Mongodb;
use super::existing::NEWEST;
use crate::admin::acts::Moment;
use crate::keyed::items::{Items, Key, Update, text};
use crate::keyed::state::lease;
use crate::keyed::{ReadError, now};
use postbox_engine::SourceError;
use std::time::Duration;

impl Mongodb {
    /// The origin's key in the state collection. No outbox has `#` in its name, so no stream uses this partition.
    fn origin_key(&self) -> Key {
        Key { partition: "#origin".into(), sort: self.fields.collection.clone() }
    }

    /// The stored origin. `None` if there is none, or if it belongs to an earlier collection with the same name.
    ///
    /// An origin that the oplog no longer reaches is still returned until a stream has run. The first streams then stop
    /// with a lost position, instead of silently missing events that were inserted and deleted since. Once a stream has
    /// run, a lost origin gives `None`.
    pub(super) async fn origin(&self) -> Result<Option<Checkpoint>, SourceError> {
        let Some(item) = self.get(&self.origin_key()).await? else { return Ok(None) };
        let origin = Checkpoint::decode(&item.required::<String>("checkpoint")?)?;
        let connection = self.connect().await?;
        if origin.collection != connection.existing_outbox_id().await? {
            return Ok(None);
        }

        // The count is not needed. `unread` fails with `Lost` if the change stream cannot continue from the origin.
        match connection.unread(&origin, 1).await {
            Ok(_) => Ok(Some(origin)),
            Err(ReadError::Lost(_)) => {
                // A lease has epoch 0 until a relay first takes it, or `recover` or another admin command starts an
                // epoch.
                let no_stream_has_run = lease::all(self).await?.iter().all(|stored| stored.epoch == 0);
                Ok(no_stream_has_run.then_some(origin))
            }
            Err(ReadError::Failed(error)) => Err(error),
        }
    }

    /// Stores the present as the origin, if the collection is empty. Keeps an earlier origin, because events may have
    /// been inserted and deleted since.
    pub(super) async fn store_origin(&self) -> Result<(), SourceError> {
        if self.origin().await?.is_some() {
            return Ok(());
        }

        let connection = self.connect().await?;
        // The checkpoint comes before the test for documents, so that an insert between them is not missed.
        let origin = connection.checkpoint_now().await?;
        if connection.sample(NEWEST).await?.is_empty() {
            let store_origin = Update::new(self.origin_key()).set("checkpoint", text(origin.encode()));
            self.update(store_origin).await?;
        }
        Ok(())
    }

    /// The checkpoint of a new stream. `begin` is the age of the oldest document to send: `None` sends all documents,
    /// and zero (`begin = "now"`) sends only later inserts.
    pub(super) async fn first_checkpoint(&self, begin: Option<Duration>) -> Result<Checkpoint, SourceError> {
        // The fields that may serve as the event id without being configured. The `ids` module chooses them.
        let id_fields = self.id_fields().await?;
        if begin.is_none()
            && let Some(origin) = self.origin().await?
        {
            return Ok(Checkpoint { id_fields, ..origin });
        }

        let connection = self.connect().await?;
        // Rounds the microseconds down to a whole millisecond, which is the precision of a document's time.
        let since = begin.map(|age| Moment::Ago(age).micros(now()) / 1_000 * 1_000);
        let mut start = Checkpoint { begin: since, id_fields, ..connection.checkpoint_now().await? };
        if begin != Some(Duration::ZERO) {
            tracing::info!("the new stream starts with the existing documents, and does not send deleted ones");
            start.scan = connection.plan_scan(&self.fields, since).await?;
        }
        Ok(start)
    }
}
