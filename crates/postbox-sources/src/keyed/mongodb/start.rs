//! Where a new stream starts. `postbox migrate` stores the origin of an empty outbox, from which the change stream has every
//! event in commit order. Without an origin, the stream scans the existing documents.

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
    fn origin_key(&self) -> Key {
        Key { partition: "#origin".into(), sort: self.fields.collection.clone() }
    }

    /// The stored origin, if it is that of the current collection. One that the oplog has lost counts until a stream has run,
    /// so that the first streams report the loss.
    pub(super) async fn origin(&self) -> Result<Option<Checkpoint>, SourceError> {
        let Some(item) = self.get(&self.origin_key()).await? else { return Ok(None) };
        let origin = Checkpoint::decode(&item.required::<String>("checkpoint")?)?;
        let connection = self.connect().await?;
        if origin.collection != connection.existing_outbox_id().await? {
            return Ok(None);
        }

        match connection.unread(&origin, 1).await {
            Ok(_) => Ok(Some(origin)),
            Err(ReadError::Lost(_)) => {
                let no_stream_has_run = lease::all(self).await?.iter().all(|stored| stored.epoch == 0);
                Ok(no_stream_has_run.then_some(origin))
            }
            Err(ReadError::Failed(error)) => Err(error),
        }
    }

    /// Keeps an earlier origin, because events may have been inserted and deleted since.
    pub(super) async fn store_origin(&self) -> Result<(), SourceError> {
        if self.origin().await?.is_some() {
            return Ok(());
        }

        let connection = self.connect().await?;
        let origin = connection.checkpoint_now().await?;
        if connection.sample(NEWEST).await?.is_empty() {
            let store_origin = Update::new(self.origin_key()).set("checkpoint", text(origin.encode()));
            self.update(store_origin).await?;
        }
        Ok(())
    }

    /// The checkpoint of a new stream. `begin` is the age of the oldest document to send.
    pub(super) async fn first_checkpoint(&self, begin: Option<Duration>) -> Result<Checkpoint, SourceError> {
        let id_fields = self.id_fields().await?;
        if begin.is_none()
            && let Some(origin) = self.origin().await?
        {
            return Ok(Checkpoint { id_fields, ..origin });
        }

        let connection = self.connect().await?;
        // Documents have their time in milliseconds.
        let since = begin.map(|age| Moment::Ago(age).micros(now()) / 1_000 * 1_000);
        let mut start = Checkpoint { begin: since, id_fields, ..connection.checkpoint_now().await? };
        if begin != Some(Duration::ZERO) {
            tracing::info!("the new stream starts with the existing documents, and does not send deleted ones");
            start.scan = connection.plan_scan(&self.fields, since).await?;
        }
        Ok(start)
    }
}
