//! A position in a DynamoDB stream, and the rules that decide which shards may be read. No I/O.
//!
//! All changes of one item are in one lineage of shards, so reading each parent to its end before its children keeps
//! them in order. All times are microseconds since the Unix epoch.

use super::scan::Scan;
use crate::keyed::items::damaged;
use postbox_engine::SourceError;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};

/// DynamoDB may trim a record after 24 hours.
const RETENTION: i64 = 24 * 3_600 * 1_000_000;

/// Stored as JSON in the stream's lease, so the names of the fields must not change.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Checkpoint {
    pub(crate) arn: String,
    /// When the shards were last listed, or zero before the first listing. A shard that is not known yet is newer.
    listed_at: i64,
    /// The stream gets no more records.
    disabled: bool,
    /// Events written before this time are skipped, because of the stream's `begin`.
    pub(crate) skip_before: Option<i64>,
    /// A scan that resends existing items. It precedes the shards.
    pub(crate) scan: Option<Scan>,
    shards: BTreeMap<String, Position>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Position {
    /// The sequence number of the last record read.
    #[serde(skip_serializing_if = "Option::is_none")]
    /// The sequence number of the last record read. `None` before the first record, and once the shard is finished.
    pub(super) after: Option<String>,
    /// No unread record is older than this. For a finished shard, the time when it was finished.
    time: i64,
    /// The shard that must be finished first.
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<String>,
    finished: bool,
}

/// The shards that `DescribeStream` has reported, from all its pages.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listing {
    pub(super) shards: Vec<Shard>,
    pub(super) disabled: bool,
    /// The time before the first request.
    pub(super) at: i64,
}

#[derive(Clone, Debug)]
pub(super) struct Shard {
    pub(super) id: String,
    pub(super) parent: Option<String>,
    pub(super) closed: bool,
}

/// One advance of a checkpoint.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Listed(Listing),
    Read {
        shard: String,
        sequence: String,
        time: i64,
    },
    Finished {
        shard: String,
        at: i64,
    },
    /// `None` ends the scan.
    Scanned(Option<Scan>),
}

impl Position {
    /// Whether records may have been trimmed without an error. An iterator at `TRIM_HORIZON` skips them silently.
    pub(super) fn may_be_trimmed(&self, now: i64) -> bool {
        self.after.is_none() && !self.finished && self.time < now - RETENTION
    }
}

impl Checkpoint {
    pub(crate) fn encode(&self) -> String {
        serde_json::to_string(self).expect("a checkpoint has only string keys")
    }

    pub(crate) fn decode(stored: &str) -> Result<Checkpoint, SourceError> {
        serde_json::from_str(stored).map_err(|error| damaged("checkpoint").caused_by(error))
    }

    /// The position before the oldest retained record.
    pub(crate) fn start(arn: String, listing: &Listing) -> Checkpoint {
        let mut checkpoint = Checkpoint { arn, ..Checkpoint::default() };
        checkpoint.merge(listing);
        checkpoint
    }

    /// A new position in the same stream. Finished shards and the `intact` ones keep their progress, and the others
    /// start at their oldest retained record.
    pub(super) fn restart(mut self, listing: &Listing, intact: &HashSet<String>) -> Checkpoint {
        self.shards.retain(|id, position| position.finished || intact.contains(id));
        // Makes `merge` treat the listing as the first, so that no new shard waits for a parent that has been trimmed.
        self.listed_at = 0;
        self.merge(listing);
        self
    }

    pub(super) fn apply(&mut self, step: &Step) {
        match step {
            Step::Listed(listing) => self.merge(listing),
            Step::Read { shard, sequence, time } => {
                let position = self.shards.entry(shard.clone()).or_default();
                position.after = Some(sequence.clone());
                position.time = *time;
            }
            Step::Finished { shard, at } => {
                let finished = Position { time: *at, finished: true, ..Position::default() };
                // The children can now be read. Their records are no older than the parent's last known time.
                let time = self.shards.insert(shard.clone(), finished).map_or(0, |before| before.time);
                for child in self.shards.values_mut().filter(|child| child.parent.as_ref() == Some(shard)) {
                    child.parent = None;
                    child.time = child.time.max(time);
                }
            }
            Step::Scanned(scan) => self.scan.clone_from(scan),
        }
    }

    /// Adds the shards that are new in the listing. Known shards keep their position.
    pub(super) fn merge(&mut self, listing: &Listing) {
        let listed: HashSet<&String> = listing.shards.iter().map(|shard| &shard.id).collect();
        let is_first = self.listed_at == 0;
        let time = if is_first { listing.at } else { self.listed_at };

        for shard in &listing.shards {
            // In the first listing, an unlisted parent has been trimmed. Later, it may just be missing from one listing.
            let must_wait = |parent: &String| match self.shards.get(parent) {
                Some(position) => !position.finished,
                None => !is_first || listed.contains(parent),
            };
            let parent = shard.parent.clone().filter(must_wait);
            self.shards.entry(shard.id.clone()).or_insert(Position { time, parent, ..Position::default() });
        }

        // A finished shard is forgotten once it is unlisted and older than the retention.
        self.shards.retain(|id, shard| !shard.finished || listed.contains(id) || shard.time > listing.at - RETENTION);
        self.listed_at = listing.at;
        self.disabled = listing.disabled;
    }

    /// The unfinished shards that wait for no parent.
    pub(super) fn readable(&self) -> impl Iterator<Item = (&String, &Position)> {
        self.shards.iter().filter(|(_, position)| !position.finished && position.parent.is_none())
    }

    /// Why reading cannot continue, as far as the listing shows.
    pub(super) fn loss(&self, now: i64) -> Option<String> {
        if self.disabled && self.scan.is_none() && self.shards.values().all(|position| position.finished) {
            return Some(format!("{} was disabled, and has been read to its end", self.arn));
        }

        // A shard has waited for longer than the retention for a parent that no listing has shown.
        let overdue = self.shards.values().filter(|position| position.may_be_trimmed(now));
        let gone = overdue.filter_map(|child| child.parent.as_ref()).find(|id| !self.shards.contains_key(*id))?;
        Some(format!("shard {gone} was trimmed before it was read"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = RETENTION / 24;

    /// Each shard is `ID` or `PARENT>ID`.
    fn listing(hour: i64, shards: &str) -> Listing {
        let shard = |text: &str| {
            let (parent, id) = text.split_once('>').map_or((None, text), |(parent, id)| (Some(parent.into()), id));
            Shard { id: id.into(), parent, closed: false }
        };
        Listing { shards: shards.split(' ').map(shard).collect(), disabled: false, at: hour * HOUR }
    }

    fn readable(checkpoint: &Checkpoint) -> Vec<&str> {
        checkpoint.readable().map(|(id, _)| id.as_str()).collect()
    }

    fn finish(checkpoint: &mut Checkpoint, shard: &str, hour: i64) {
        checkpoint.apply(&Step::Finished { shard: shard.into(), at: hour * HOUR });
    }

    #[test]
    fn a_child_waits_for_a_parent_that_one_listing_omits() {
        let mut checkpoint = Checkpoint::start(String::new(), &listing(1, "trimmed>a"));
        finish(&mut checkpoint, "a", 2);
        checkpoint.merge(&listing(2, "b>c"));
        assert!(readable(&checkpoint).is_empty() && checkpoint.loss(2 * HOUR).is_none());
        checkpoint.merge(&listing(2, "trimmed>a a>b b>c"));
        assert_eq!(readable(&checkpoint), ["b"]);
        finish(&mut checkpoint, "b", 2);
        assert_eq!(readable(&checkpoint), ["c"]);
    }

    #[test]
    fn a_trimmed_generation_is_a_loss() {
        let mut checkpoint = Checkpoint::start(String::new(), &listing(1, "a"));
        finish(&mut checkpoint, "a", 1);
        checkpoint.merge(&listing(40, "b>c"));
        assert_eq!(checkpoint.loss(40 * HOUR).unwrap(), "shard b was trimmed before it was read");
        let restarted = checkpoint.restart(&listing(40, "b>c"), &HashSet::new());
        assert_eq!((readable(&restarted), restarted.loss(40 * HOUR)), (vec!["c"], None));
        assert_eq!(restarted.shards.len(), 1, "a finished shard is forgotten once it is trimmed");
    }

    #[test]
    fn a_child_is_no_older_than_its_parents_last_record() {
        let mut checkpoint = Checkpoint::start(String::new(), &listing(1, "a"));
        checkpoint.merge(&listing(24, "a a>b"));
        assert!(checkpoint.shards["b"].may_be_trimmed(26 * HOUR));
        checkpoint.apply(&Step::Read { shard: "a".into(), sequence: "1".into(), time: 5 * HOUR });
        finish(&mut checkpoint, "a", 26);
        assert_eq!([26, 30].map(|hour| checkpoint.shards["b"].may_be_trimmed(hour * HOUR)), [false, true]);
    }
}
