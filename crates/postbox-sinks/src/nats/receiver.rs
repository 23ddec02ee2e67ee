//! Reads a subject for `postbox receive`, with a durable pull consumer.
//!
//! The [`TrackedReader`] keeps a position in the consumer's database, so it can rewind and report gaps. It must be able to
//! query the stream. Otherwise the [`UntrackedReader`] relies on the durable consumer alone.
//!
//! The receiver is the process that moves messages from the broker into the consumer's database. A position is the last
//! sequence number that was read. A gap reports messages that may have been missed, and a repeat is one that was read
//! before.

mod durable;
mod position;
mod stream;
mod tracked;
mod untracked;

use super::connection::Servers;
use super::message::validate_subject;
use crate::connector::Diagnosis;
use crate::link::Endpoint;
use crate::positions;
use crate::receive::{Incoming, Log, Move, Opening, Reader, Receiver, Start, Subscription, Target};
use crate::reloading::Reloading;
use async_trait::async_trait;
use durable::{Durable, Info};
use position::Position;
use std::time::Duration;
use stream::{State, Stream};
use tracked::TrackedReader;
use untracked::UntrackedReader;

#[async_trait]
impl Receiver for Reloading<Servers> {
    fn validate_topic(&self, subject: &str) -> Result<(), String> {
        let tokens = Vec::from_iter(subject.split('.'));
        let is_wildcard = |n: usize| tokens[n] == "*" || (tokens[n] == ">" && n + 1 == tokens.len());

        // Apart from its wildcards, a filter follows the rules for a subject.
        let literal_tokens = Vec::from_iter((0..tokens.len()).map(|n| if is_wildcard(n) { "any" } else { tokens[n] }));
        validate_subject(&literal_tokens.join("."))
    }

    /// A JetStream stream can be read again from an earlier message, as `postbox seek` requires.
    fn log(&self) -> Option<&dyn Log> {
        Some(self)
    }

    async fn open(&self, subscription: &Subscription) -> Result<Box<dyn Reader>, String> {
        let mut durable = Box::pin(self.durable(subscription)).await?;
        let stored: Option<Position> = positions::parse(subscription)?;
        // `query_problem` says why the stream cannot be queried, such as a missing permission. The untracked reader would
        // ignore a stored position, so it is a fallback only if there is none.
        if stored.is_none() && durable.stream.query_problem().await?.is_some() {
            return Ok(Box::new(UntrackedReader::new(durable)));
        }

        let info = durable.info().await?;
        let state = durable.stream.state().await?;

        let mut opening = Opening::default();
        // A mark on the durable consumer shows that some database has stored a position, but this one has none.
        if stored.is_none() && info.as_ref().is_some_and(Info::is_follower) {
            opening.gaps.push(positions::unrecorded_gap(subscription));
        }

        match stored.or_else(|| adopt(info.as_ref(), &state, subscription.start)) {
            Some(position) => Ok(Box::new(TrackedReader::open(durable, info, state, position, opening).await?)),
            None => Ok(Box::new(UntrackedReader::new(durable))),
        }
    }

    async fn diagnose(&self, subscription: &Subscription) -> Result<Vec<Diagnosis>, String> {
        let mut durable = Box::pin(self.durable(subscription)).await?;
        let verb = if durable.info().await?.is_some() { "uses" } else { "will create" };

        let mut lines = vec![Diagnosis::passed(format!("the receiver {verb} the durable consumer {}", durable.path()))];
        if let Some(hint) = durable.stream.query_problem().await? {
            lines.push(Diagnosis::warning(format!(
                "the receiver cannot rewind, report removed messages, or pass a header that is not UTF-8; hint: \
                 {hint}"
            )));
        }
        Ok(lines)
    }
}

/// The first position of a consumer that has stored none. `None` until its durable consumer reports where it began.
fn adopt(info: Option<&Info>, state: &State, start: Start) -> Option<Position> {
    let sequence = match (info, start) {
        // Every message of the stream matches the subject, so any that was removed after this number is a gap.
        (Some(info), _) if state.is_read_whole && info.delivered.consumer_seq > 0 => info.done_through()?,
        // Otherwise the messages that are already removed do not count as a gap.
        (Some(info), _) if state.last > 0 => info.done_through()?.max(state.first - 1),
        (None, Start::Oldest) => state.first - 1,
        (None, Start::Now) => state.last,
        // The durable consumer exists, but the stream has never had a message.
        _ => 0,
    };

    let mut position = Position::after(sequence, state);
    // An existing durable consumer need not be moved to a position that was taken from it.
    position.is_moved = false;
    Some(position)
}

#[async_trait]
impl Log for Reloading<Servers> {
    async fn locate(&self, subscription: &Subscription, target: Target, allows_repeats: bool) -> Result<Move, String> {
        let mut durable = Box::pin(self.durable(subscription)).await?;
        if let Some(hint) = durable.stream.query_problem().await? {
            return Err(format!("the receiver cannot keep a position in the stream; hint: {hint}"));
        }

        let state = durable.stream.state().await?;
        if !state.keeps_acknowledged {
            return Err("the stream keeps no acknowledged messages; hint: to skip the others, purge them".into());
        }

        let to = match target {
            Target::Start => state.first - 1,
            Target::End => state.last,
            Target::Time(millis) => {
                let nanos = (millis.max(0) as u64).saturating_mul(1_000_000);
                durable.stream.sequence_before(nanos, &state).await?
            }
        };

        // `postbox seek` is the remedy for a damaged position, so one counts as absent here. So does the position in a
        // stream that has since been deleted and created again.
        let stored: Option<Position> = positions::parse(subscription).unwrap_or_default();
        let stored = stored.filter(|stored| stored.belongs_to(&state));
        let from = match &stored {
            Some(stored) => Some(stored.sequence),
            None => durable.info().await?.and_then(|info| info.done_through()),
        };

        let furthest_read = stored.as_ref().map(Position::furthest).or(from).unwrap_or(0);
        let mut position = Position::after(to, &state);
        // Messages up to `furthest` count as read before. `allows_repeats` makes those after the target count as never read.
        position.furthest = Some(if allows_repeats { furthest_read.min(to) } else { furthest_read });

        let preview = vec![positions::preview("continues after message", from, to)];
        Ok(Move { position: positions::to_text(&position), preview })
    }

    async fn retention(&self, subscription: &Subscription) -> Result<Option<Duration>, String> {
        let stream = Box::pin(self.durable(subscription)).await?.stream;
        let state = stream.state().await?;
        Ok(state.keeps_acknowledged.then_some(state.age_max.unwrap_or(Duration::MAX)))
    }

    async fn recent(&self, subscription: &Subscription, count: usize) -> Result<Vec<Incoming>, String> {
        let stream = Box::pin(self.durable(subscription)).await?.stream;
        if stream.query_problem().await?.is_some() {
            return Ok(Vec::new());
        }
        let Some(last) = stream.last().await? else { return Ok(Vec::new()) };

        // Other subjects share the sequence numbers, so this range may have fewer than `count` matching messages.
        let mut after = last.sequence.saturating_sub(count as u64);
        let mut messages = Vec::new();
        while let Some(next) = stream.next_after(after).await?.filter(|next| next.sequence <= last.sequence) {
            after = next.sequence;
            messages.push(next.message);
        }
        Ok(messages)
    }
}

impl Reloading<Servers> {
    async fn durable(&self, subscription: &Subscription) -> Result<Durable, String> {
        let stream = Stream::find(self.open_connection().await?, &subscription.topic).await?;
        Ok(Durable::new(stream, subscription))
    }
}
