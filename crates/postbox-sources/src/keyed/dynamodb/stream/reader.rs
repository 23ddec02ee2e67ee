//! Hands out the fetcher's results one event at a time, and keeps the checkpoint after the last one.

use super::checkpoint::Checkpoint;
use super::fetcher::{Fetched, Fetcher};
use super::shards::Entry;
use crate::keyed::dynamodb::client::Aws;
use crate::keyed::dynamodb::item;
use crate::keyed::{Feed, ReadError, Written};
use async_trait::async_trait;
use postbox_engine::{SourceError, SourceErrorKind, SourceMeter};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use uuid::Uuid;

pub(crate) struct Reader {
    checkpoint: Checkpoint,
    results: mpsc::Receiver<Fetched>,
    entries: VecDeque<Entry>,
    /// The fetcher, which is aborted when the reader is dropped.
    _task: JoinSet<()>,
}

impl Reader {
    pub(crate) fn start(aws: &Aws, checkpoint: Checkpoint, meter: Arc<SourceMeter>) -> Reader {
        let (sender, results) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(Fetcher::new(aws.clone(), checkpoint.clone(), meter).run(sender));
        Reader { checkpoint, results, entries: VecDeque::new(), _task: task }
    }
}

#[async_trait]
impl Feed for Reader {
    async fn wait(&mut self) -> Result<(), ReadError> {
        if self.entries.is_empty() {
            let stopped = || SourceError::new(SourceErrorKind::Disconnected, "the reader has stopped");
            let fetched = self.results.recv().await.ok_or_else(stopped)?;
            self.entries = fetched?.into();
        }
        Ok(())
    }

    fn take(&mut self, number: &mut dyn FnMut(Uuid) -> i64) -> Option<Written> {
        loop {
            let Entry { step, item, time } = self.entries.pop_front()?;
            self.checkpoint.apply(&step);
            // An entry without an item, such as a deletion or a listing of shards, only advances the checkpoint.
            if let Some(item) = item {
                let id = number(item::event_id(&item));
                return Some(item::parse(&item, id, time));
            }
        }
    }

    fn checkpoint(&self) -> String {
        self.checkpoint.encode()
    }
}
