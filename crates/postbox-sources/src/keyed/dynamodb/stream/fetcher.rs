//! The task that polls the shards and discovers new ones. It runs at most one round of requests ahead of the reader.

use super::ReadError;
use super::checkpoint::{Checkpoint, Position, Step};
use super::shards::{self, CONCURRENT_SHARDS, Entry, RECORDS_MAX, Shards};
use crate::keyed::dynamodb::client::Aws;
use crate::keyed::now;
use futures_util::future::try_join_all;
use postbox_engine::SourceMeter;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// After a shard ends, its children can take a moment to appear. The pause between listings then doubles from the
/// first value to the second.
const LISTING_PAUSE_MIN: Duration = Duration::from_millis(250);
const LISTING_PAUSE_MAX: Duration = Duration::from_secs(30);
/// A shard that has more to read is polled this many times as often as an idle one.
const BUSY_FACTOR: u32 = 5;

pub(super) type Fetched = Result<Vec<Entry>, ReadError>;

pub(super) struct Fetcher {
    aws: Aws,
    meter: Arc<SourceMeter>,
    checkpoint: Checkpoint,
    /// The next poll of each shard that is being read.
    polls: HashMap<String, NextPoll>,
    /// The shards that get no more records, as of the last listing.
    closed: HashSet<String>,
    next_listing: Instant,
    listing_pause: Duration,
}

struct NextPoll {
    /// `None` if the shard needs a new iterator.
    iterator: Option<String>,
    at: Instant,
}

/// A readable shard, as a candidate for one round of requests.
struct ShardPoll<'a> {
    shard: &'a String,
    position: &'a Position,
    iterator: Option<String>,
    at: Instant,
}

impl Fetcher {
    pub(super) fn new(aws: Aws, checkpoint: Checkpoint, meter: Arc<SourceMeter>) -> Fetcher {
        let polls = HashMap::new();
        let closed = HashSet::new();
        let next_listing = Instant::now();
        Fetcher { aws, meter, checkpoint, polls, closed, next_listing, listing_pause: LISTING_PAUSE_MAX }
    }

    /// Runs until an error, which is the last result.
    pub(super) async fn run(mut self, results: mpsc::Sender<Fetched>) {
        // Reserving room first keeps the task from fetching until the reader has taken the previous result.
        while let Ok(slot) = results.reserve().await {
            match self.next().await {
                Ok(entries) if entries.is_empty() => {}
                Ok(entries) => {
                    for entry in &entries {
                        self.advance(&entry.step);
                    }
                    slot.send(Ok(entries));
                }
                Err(error) => return slot.send(Err(error)),
            }
        }
    }

    /// Applies a step to the task's own checkpoint, which runs ahead of the reader's. The end of a shard also brings
    /// the next listing forward, to find the shard's children.
    fn advance(&mut self, step: &Step) {
        self.checkpoint.apply(step);
        if let Step::Finished { shard, .. } = step {
            self.polls.remove(shard);
            self.listing_pause = LISTING_PAUSE_MIN;
            self.next_listing = self.next_listing.min(Instant::now() + LISTING_PAUSE_MIN);
        }
    }

    /// One round of requests: a page of the scan if there is one, else a listing if it is due, else a poll.
    async fn next(&mut self) -> Fetched {
        if let Some(scan) = &self.checkpoint.scan {
            return scan.next(&self.aws).await;
        }

        if self.next_listing <= Instant::now() {
            let listing = shards::list(&self.aws, &self.checkpoint.arn).await?;
            self.closed = listing.shards.iter().filter(|shard| shard.closed).map(|shard| shard.id.clone()).collect();
            self.next_listing = Instant::now() + self.listing_pause;
            self.listing_pause = (2 * self.listing_pause).min(LISTING_PAUSE_MAX);
            return Ok(vec![Entry::step(Step::Listed(listing))]);
        }

        match self.checkpoint.loss(now()) {
            Some(reason) => Err(ReadError::Lost(reason)),
            None => self.poll().await,
        }
    }

    /// Polls the shards that have been due the longest, or waits until there is something to do.
    async fn poll(&mut self) -> Fetched {
        let started = Instant::now();
        let mut due = Vec::new();
        for (shard, position) in self.checkpoint.readable() {
            let next = self.polls.entry(shard.clone()).or_insert(NextPoll { iterator: None, at: started });
            due.push(ShardPoll { shard, position, iterator: next.iterator.clone(), at: next.at });
        }
        due.sort_by_key(|poll| poll.at);

        let wake = due.first().map_or(self.next_listing, |poll| self.next_listing.min(poll.at));
        let due_count = due.partition_point(|poll| poll.at <= started);
        due.truncate(due_count.min(CONCURRENT_SHARDS));
        if due.is_empty() {
            sleep_until(wake).await;
            return Ok(Vec::new());
        }

        let shards = Shards { aws: &self.aws, checkpoint: &self.checkpoint };
        let reads = due.iter().map(|poll| shards.read((poll.shard, poll.position), poll.iterator.clone(), RECORDS_MAX));
        let reads = Vec::from_iter(reads);
        let results = try_join_all(reads).await?;
        self.meter.polls.observe([started.elapsed().as_micros() as u64]);

        let mut entries = Vec::new();
        for (ShardPoll { shard, .. }, records) in due.into_iter().zip(results) {
            // A closed shard is read quickly even if a response is empty, because its children wait for its end.
            let is_busy = !records.entries.is_empty() || self.closed.contains(shard);
            let pause = self.aws.options.poll_interval / if is_busy { BUSY_FACTOR } else { 1 };
            self.polls.insert(shard.clone(), NextPoll { iterator: records.iterator, at: started + pause });
            entries.extend(records.entries);
        }
        Ok(entries)
    }
}
