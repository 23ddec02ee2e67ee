//! Decides where a stream continues, and how many of its entries were deleted unread.
//!
//! Ids are not consecutive, but Redis counts the entries that it has added. Each of them is behind the position, still ahead,
//! or lost. The number ahead is known at the stream's end, and when trimming has passed the position.
//!
//! A gap reports entries that the consumer may have missed, and a repeat is an entry that it has read before. `State` comes
//! from `XINFO STREAM`: `added` is that count, and `deleted` the highest id that `XDEL` has removed. Both need Redis 7.

use super::stream::{Entry, State};
use crate::receive::{Opening, Start};
use crate::redis::reply::Id;
use serde::{Deserialize, Serialize};

/// A reader's position, which the consumer's database stores as JSON.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Position {
    /// Reading continues after this id.
    pub(super) last: Id,
    /// The highest id that was reached. It is above `last` while entries are read again.
    pub(super) highest: Id,
    /// A hash of the entry `highest`. It identifies the stream, which has no id of its own.
    pub(super) digest: Option<u64>,
    /// The number of entries up to `highest`, plus those that were reported as lost.
    pub(super) counted: u64,
    /// If false, `counted` may be too low, until the number of entries ahead is next known.
    pub(super) is_count_exact: bool,
    /// How often the stream was created again, which lets a producer repeat its ids.
    pub(super) generation: u64,
    /// The position was set anew, as by `postbox seek`, and the group has not been moved to it yet.
    pub(super) is_moved: bool,
    /// The stream's last id at the time of that move.
    #[serde(default)]
    pub(super) end_when_moved: Id,
    /// An entry up to this id is a repeat. Defaults to `highest`.
    pub(super) furthest: Option<Id>,
    /// The group that has the stream's marker. After a consumer was renamed, this is the group of its old name.
    pub(super) marked_group: Option<String>,
}

impl Position {
    pub(super) fn after(id: Id, counted: Option<u64>, state: &State) -> Position {
        Position {
            last: id,
            highest: id,
            counted: counted.unwrap_or(0),
            is_count_exact: counted.is_some(),
            is_moved: true,
            end_when_moved: state.last,
            ..Position::default()
        }
    }

    /// Entries that were deleted earlier count as behind the position, so they are not reported as lost.
    pub(super) fn at_start(state: &State) -> Position {
        Position::after(Id::default(), state.added.map(|added| added.saturating_sub(state.length)), state)
    }

    pub(super) fn at_end(state: &State) -> Position {
        Position::after(state.last, state.added, state)
    }

    /// The position of a consumer that has stored none.
    pub(super) fn adopt(state: &State, start: Start) -> Position {
        match &state.group {
            Some(group) if group.last >= state.last => Position::at_end(state),
            // This group has read nothing. `Resume` means that the consumer has, so earlier deletions may then be losses.
            Some(group) if group.last == Id::default() && start != Start::Resume => Position::at_start(state),
            // The group's own count of read entries can be too low after deletions.
            Some(group) => Position { is_count_exact: false, ..Position::after(group.last, group.read, state) },
            None if start == Start::Now => Position::at_end(state),
            None => Position::at_start(state),
        }
    }

    pub(super) fn furthest(&self) -> Id {
        self.furthest.unwrap_or(self.highest)
    }

    /// The name of a member of the group, which marks the stream as the one that this position belongs to.
    pub(super) fn member(&self) -> String {
        format!("postbox-stream-{}", self.generation)
    }

    /// Whether the stream has had fewer entries than were read, as after a failover.
    pub(super) fn is_beyond(&self, state: &State) -> bool {
        let has_fewer_entries = self.is_count_exact && state.added.is_some_and(|added| added < self.counted);
        state.last < self.highest || has_fewer_entries
    }

    /// Whether the entry `highest` has other content, or is missing although nothing has deleted it.
    fn is_contradicted(&self, state: &State, digest: Option<u64>) -> bool {
        if self.is_beyond(state) {
            return true;
        }

        let is_below = |id: Option<Id>| id.is_some_and(|id| id < self.highest);
        match (self.digest, digest) {
            (Some(stored), Some(found)) => stored != found,
            // Trimming would have removed the older entries too, and `XDEL` would have raised `deleted`.
            (Some(_), None) => is_below(state.first) && is_below(state.deleted),
            (None, _) => false,
        }
    }

    /// Whether the ids alone show that this is the stream that was read, or in which the position was placed.
    fn recognises(&self, state: &State) -> bool {
        let reaches_back_to = |id: Id| state.first.is_some_and(|first| first <= id);
        let end = self.end_when_moved;

        // After a move, `highest` need not be an entry, so the stream's end at that time is the evidence. The id zero means
        // that the stream had never had an entry.
        let matches_move = reaches_back_to(end) || end == state.last || end == Id::default();
        reaches_back_to(self.highest) || (self.is_moved && matches_move)
    }

    /// Compares the position with the stream, and moves it back if Redis has lost data or the group is behind. `digest` is
    /// the hash of the entry that the stream now has at `highest`. Deleting a stream also deletes its marker.
    pub(super) fn resume(&mut self, state: &State, digest: Option<u64>, has_marker: bool) -> Opening {
        let is_contradicted = self.is_contradicted(state, digest);
        let is_same_stream = has_marker || (!is_contradicted && self.recognises(state));

        let mut opening = Opening::default();
        let highest = self.highest;
        // Until the group has followed a move, its own position is outdated and must not undo the move.
        let group_position = state.group.as_ref().filter(|_| !self.is_moved).map_or(self.last, |group| group.last);

        if !is_same_stream {
            opening.gaps.push(format!("Redis has lost the group, and perhaps the stream, after entry {highest}"));
            *self = Position { generation: self.generation + 1, ..Position::at_start(state) };
        } else if is_contradicted {
            opening.gaps.push(format!("Redis has lost the end of the stream, which had been read up to {highest}"));
            let last = self.last.min(group_position).min(state.last);
            // If new entries have taken ids that were read before, nothing after `last` may count as a repeat.
            let are_ids_reused = digest.is_some() && digest != self.digest;
            let furthest = Some(self.furthest().min(if are_ids_reused { last } else { state.last }));
            *self = Position { generation: self.generation, furthest, ..Position::after(last, None, state) };
        } else {
            opening.is_group_ahead = group_position > highest;
            self.last = self.last.min(group_position);
        }
        opening
    }

    /// Advances over `entries`, which were read together with `state`. Returns a gap if other entries are missing.
    pub(super) fn advance_and_check(&mut self, state: &State, entries: &[Entry]) -> Option<String> {
        let highest = self.highest;
        let bound = if self.is_count_exact { "" } else { "at most " };
        let mut lost = 0;

        let is_trimmed_past_position = state.last > highest && state.first.is_none_or(|first| first > highest);
        if is_trimmed_past_position {
            // Every remaining entry is ahead of the position.
            lost += self.recount(state, state.length);
        }

        self.advance(entries);

        let is_at_end = entries.is_empty() || self.last == state.last;
        if is_at_end {
            let was_exact = self.is_count_exact;
            let missing = self.recount(state, 0);
            // If the count was too low, the difference may consist of entries that were read.
            if was_exact {
                lost += missing;
            }
        }

        (lost > 0).then(|| {
            format!("Redis has trimmed or deleted unread entries: {bound}{lost}, found after reading {highest}")
        })
    }

    pub(super) fn advance(&mut self, entries: &[Entry]) {
        let highest = self.highest;
        self.counted += entries.iter().filter(|entry| entry.id > highest).count() as u64;

        if let Some(entry) = entries.last() {
            self.furthest = Some(self.furthest().max(entry.id));
            self.last = entry.id;
            if entry.id >= highest {
                self.highest = entry.id;
                // An oversized entry arrives without its content, so it cannot be hashed.
                self.digest = entry.excessive_bytes().is_none().then(|| entry.digest());
            }
        }
    }

    /// Corrects `counted` from the number of entries ahead. Returns how many entries were neither counted nor ahead.
    fn recount(&mut self, state: &State, ahead: u64) -> u64 {
        self.is_count_exact = state.added.is_some();
        let Some(added) = state.added else { return 0 };

        let behind = added.saturating_sub(ahead);
        let missing = behind.saturating_sub(self.counted);
        self.counted = behind;
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stream has had the entries 1 to 9, of which 3 are read. Returns the gaps while the others are read one by one.
    fn gaps(remaining: &[u64]) -> Vec<String> {
        let stored = r#"{"last":[3,0],"highest":[3,0],"digest":1,"counted":3,"is_count_exact":true,"generation":0,
            "is_moved":false}"#;
        let mut position: Position = serde_json::from_str(stored).unwrap();
        let ids = Vec::from_iter(remaining.iter().map(|millis| Id(*millis, 0)));
        let state = State {
            first: ids.first().copied(),
            last: Id(9, 0),
            length: ids.len() as u64,
            added: Some(9),
            ..State::default()
        };

        let read = |_| {
            let next = ids.iter().find(|id| **id > position.last).map(|id| Entry { id: *id, fields: Vec::new() });
            position.advance_and_check(&state, next.as_slice())
        };
        (0..9).filter_map(read).collect()
    }

    #[test]
    fn any_deletion_gives_exactly_the_unread_entries() {
        // Each bit of `kept` says whether one of the nine entries remains.
        for kept in 0..1 << 9 {
            let remaining = Vec::from_iter((1..=9).filter(|n| kept >> (n - 1) & 1 == 1));
            let lost = (4..=9).filter(|n| !remaining.contains(n)).count();

            let gaps = gaps(&remaining);
            assert_eq!(gaps.len(), lost.min(1), "{remaining:?}");
            assert!(gaps.iter().all(|gap| gap.contains(&format!("entries: {lost},"))), "{remaining:?}: {gaps:?}");
        }
    }

    /// Digests are stored. With another hash function, an upgraded receiver would report that Redis has lost data.
    #[test]
    fn digests_never_change() {
        assert_eq!(Entry { id: Id(1, 0), fields: vec!["a".into(), "b".into()] }.digest(), 16_769_568_593_148_757_260);
    }
}
