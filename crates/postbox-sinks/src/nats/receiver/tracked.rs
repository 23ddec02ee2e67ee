//! The NATS reader that keeps a position in the consumer's database.
//!
//! It normally pulls from the durable consumer. Messages that were delivered to an earlier connection are read straight
//! from the stream, because JetStream would deliver new messages before them. Reading from the stream also gets past a
//! header that the client cannot parse.
//!
//! A position has the last `sequence` number that was read. Messages up to `begun` were skipped on purpose, and gaps
//! (messages that were removed unread) have been reported up to `checked`. With `is_moved`, as after `postbox seek`, the
//! durable consumer is not at the position yet. A stream `is_read_whole` if all of its messages match the subject.
//! "Group" means the durable consumer.

use super::durable::{Begin, Durable, Info};
use super::position::Position;
use super::stream::{State, Stored};
use crate::positions::{self, GROUP_CHANGED};
use crate::receive::{BATCH_BYTES, Fetched, Opening, Reader};
use async_trait::async_trait;

/// The most messages of a batch that is read straight from the stream, where each takes a round trip.
const SINGLE_READS_MAX: usize = 200;

pub(super) struct TrackedReader {
    durable: Durable,
    position: Position,
    opening: Opening,
    state: State,
    /// The messages after `start`, up to and including `end`, are read from the stream.
    missed: std::ops::Range<u64>,
    /// The last delivery number. If the next one does not follow it, a message went elsewhere or the consumer was replaced.
    last_delivery: u64,
    /// Whether the next fetch looks for removed messages, if it finds no new one. If the stream also has other subjects,
    /// every such fetch does.
    is_check_due: bool,
}

impl TrackedReader {
    /// Compares the position with the stream, and adds the gaps to `opening`. `info` describes the durable consumer, if it
    /// exists. Nothing changes in the broker until `start`.
    pub(super) async fn open(
        durable: Durable,
        info: Option<Info>,
        state: State,
        mut position: Position,
        mut opening: Opening,
    ) -> Result<TrackedReader, String> {
        // `resume` starts over, and returns a gap, if the stream was created again.
        opening.gaps.extend(position.resume(&state));

        // A stream that was restored from a backup reuses sequence numbers. The message at our number is then newer than
        // the one that we read. `time + 1` finds the last message that is not newer.
        let is_reused =
            position.sequence >= state.first && durable.stream.time_of(position.sequence).await? > Some(position.time);
        if is_reused || state.last < position.sequence {
            let last_kept = durable.stream.sequence_before(position.time + 1, &state).await?;
            opening.gaps.push(position.rewind_to(last_kept, &state));
        }
        // Unread messages before the stream's first one have been removed.
        opening.gaps.extend(position.skip(state.first - 1, &state));

        // If acknowledgements remove messages and there are other subjects, holes are normal, and `skip` reports none. The
        // missing consumer is then the only sign of a loss.
        let has_lost_consumer = info.is_none() && durable.subscription.position.is_some();
        let may_hide_loss = !state.keeps_acknowledged && !state.is_read_whole;
        if has_lost_consumer && may_hide_loss && position.checked < state.last {
            let gap = "the durable consumer was deleted, and the stream may keep no messages without it";
            opening.gaps.push(gap.into());
            position.checked = state.last;
        }

        // The durable consumer also advances over other subjects, so it is ahead only if it is past one of our messages.
        // If the server does not say how far the consumer is, assume the worst case, which is the stream's end.
        let done_through = info.map_or(0, |info| info.done_through().unwrap_or(state.last));
        if done_through > position.sequence && !position.is_moved {
            let next = durable.stream.next_after(position.sequence).await?;
            opening.is_group_ahead = next.is_some_and(|next| next.sequence <= done_through);
        }

        Ok(TrackedReader { durable, position, opening, state, missed: 0..0, last_delivery: 0, is_check_due: true })
    }

    async fn read_missed(&mut self) -> Result<Vec<Stored>, String> {
        let count_max = self.durable.subscription.batch_max.min(SINGLE_READS_MAX);
        let mut batch = Vec::new();
        let mut bytes = 0;

        while !self.missed.is_empty() && batch.len() < count_max && bytes < BATCH_BYTES {
            let next = self.durable.stream.next_after(self.missed.start).await?;
            let Some(stored) = next.filter(|next| next.sequence <= self.missed.end) else {
                self.missed = 0..0;
                break;
            };

            self.missed.start = stored.sequence;
            // A direct read has no subject for its acknowledgement, so `reply_for` builds one.
            self.durable.unacknowledged.push(self.durable.reply_for(&stored, self.last_delivery));
            bytes += stored.message.bytes();
            batch.push(stored);
        }

        self.refresh_state().await?;
        Ok(batch)
    }

    async fn pull(&mut self) -> Result<Vec<Stored>, String> {
        let mut batch = Vec::new();
        for delivery in self.durable.pull_batch().await? {
            self.last_delivery += 1;
            if delivery.number != self.last_delivery {
                return Err(GROUP_CHANGED.into());
            }

            self.durable.unacknowledged.push(delivery.reply);
            batch.push(delivery.stored);
        }

        // Only the stream's current state tells whether a hole in the sequence numbers is a gap.
        let is_consecutive =
            batch.iter().zip(self.position.checked + 1..).all(|(stored, expected)| stored.sequence == expected);
        if !is_consecutive {
            self.refresh_state().await?;
        }
        Ok(batch)
    }

    async fn refresh_state(&mut self) -> Result<(), String> {
        self.state = self.durable.stream.state().await?;
        if !self.position.belongs_to(&self.state) || self.state.last < self.position.sequence {
            return Err(GROUP_CHANGED.into());
        }
        Ok(())
    }

    /// Moves an idle position to the stream's end, so that the expiry of other subjects leaves no gap.
    async fn skip_to_end(&mut self) -> Result<Option<String>, String> {
        self.refresh_state().await?;
        let last = self.state.last;
        if last <= self.position.checked || self.durable.stream.next_after(self.position.checked).await?.is_some() {
            return Ok(None);
        }

        // `skip` needs a state from after the search, because messages may have been removed in between.
        self.refresh_state().await?;
        Ok(self.position.skip(last, &self.state))
    }
}

#[async_trait]
impl Reader for TrackedReader {
    fn opening(&self) -> Opening {
        self.opening.clone()
    }

    async fn start(&mut self) -> Result<(), String> {
        let Position { sequence, begun, is_moved, .. } = self.position;

        // The consumer is replaced only if the stream keeps acknowledged messages. With interest or work-queue retention,
        // the stream could delete its messages together with the consumer, and a work queue allows no later start.
        let existing = self.durable.info().await?;
        let needs_new_consumer = existing.is_none() || is_moved || self.opening.is_group_ahead;
        if self.state.keeps_acknowledged && needs_new_consumer {
            self.durable.create(Begin::After(sequence), existing).await?;
        } else if existing.is_none() {
            // Start at the oldest message, unless the stream still has one that was skipped on purpose.
            let has_skipped = self.durable.stream.next_after(0).await?.is_some_and(|first| first.sequence <= begun);
            let begin = if has_skipped { Begin::After(sequence) } else { Begin::Oldest };
            self.durable.create(begin, None).await?;
        }
        self.position.is_moved = false;

        let info = self.durable.existing_info().await?;
        // Read again what was delivered but is either not stored or not acknowledged. The inbox drops the stored messages.
        // It lacks the ids of those up to `begun`, so they must stay unread.
        let acknowledged = if info.num_ack_pending == 0 { sequence } else { info.ack_floor.stream_seq.max(begun) };
        self.missed = acknowledged.min(sequence)..info.delivered.stream_seq;
        self.last_delivery = info.delivered.consumer_seq;

        // The mark lets a later reader notice that the database has lost its position.
        if self.durable.subscription.stores_position && !info.is_follower() {
            self.durable.mark_as_follower(info.config).await;
        }
        self.refresh_state().await
    }

    fn position(&self) -> Option<String> {
        Some(positions::to_text(&self.position))
    }

    fn can_rewind(&self) -> bool {
        // In the first case, acknowledged messages can be read again. In the second, their absence shows as a gap.
        self.state.keeps_acknowledged || self.state.is_read_whole
    }

    async fn fetch(&mut self) -> Result<Vec<Fetched>, String> {
        let messages = if self.missed.is_empty() { self.pull().await? } else { self.read_missed().await? };
        if messages.is_empty() {
            let is_check_due = std::mem::take(&mut self.is_check_due);
            if is_check_due || !self.state.is_read_whole {
                let gap = self.skip_to_end().await?;
                return Ok(Vec::from_iter(gap.map(Fetched::Gap)));
            }
        }

        let mut gaps = Vec::new();
        let mut batch = Vec::with_capacity(messages.len());
        for mut stored in messages {
            // A repeat carries its time in microseconds, so that the queue can tell whether the inbox may have forgotten it.
            let is_repeat = stored.sequence <= self.position.furthest();
            stored.message.repeat_of = is_repeat.then(|| positions::plausible_time(stored.time / 1_000));

            gaps.extend(self.position.skip(stored.sequence.saturating_sub(1), &self.state));
            self.position.advance(&stored);
            batch.push(Fetched::Message(stored.message));
        }

        // Purging one subject can leave thousands of holes, so a batch reports them as one gap.
        match &gaps[..] {
            [] => {}
            [only] => batch.push(Fetched::Gap(only.clone())),
            [first, ..] => batch.push(Fetched::Gap(format!("{first}, and others before {}", self.position.sequence))),
        }
        Ok(batch)
    }

    async fn acknowledge(&mut self) -> Result<(), String> {
        self.durable.acknowledge().await
    }

    async fn inspect(&mut self) -> Result<Option<u64>, String> {
        self.is_check_due = true;

        let info = self.durable.existing_info().await?;
        let stream = &self.durable.stream;
        // Either another stream now stores the subject, or another client has pulled from our durable consumer.
        if stream.current_name().await? != stream.name || info.delivered.consumer_seq > self.last_delivery {
            return Err(GROUP_CHANGED.into());
        }
        Ok(Some(info.num_pending))
    }
}
