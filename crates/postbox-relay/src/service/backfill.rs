//! Gives one consumer past events from the outbox, ahead of the newer events in its queue.
//!
//! The consumer is paused meanwhile, and keeps receiving. Its past events get ids from a reserved range, so all later
//! arrivals are queued behind them. An interrupted backfill leaves the consumer paused, and is safe to repeat.
//!
//! The horizon is the time up to which the inbox has deleted the consumer's ids, and so cannot recognize duplicates.
//!
//! The roster is the database's list of consumers, and a declaration in it says which events a consumer wants.
//! `self.link` is the connection to the queue's database. A `Receipt` here says what became of an event that arrived there.

use super::error::Error;
use super::membership::Membership;
use super::operations::describe;
use crate::config::{MAIN_STREAM, Provenance};
use crate::receive::advice::shell_quote;
use crate::receive::{Entry, History, Target, count_late, keeps_ids, store_history};
use postbox_sources::acts::{Moment, Selection};
use postbox_sources::admin::Filter;
use postbox_sources::internal::queue::{Additions, Declaration, DeclarerKind, Options, Receipt, StoredConsumer};
use std::collections::HashSet;
use std::time::{Duration, Instant};
use uuid::Uuid;

const STREAM_WAIT: Duration = Duration::from_secs(300);
const STREAM_POLL: Duration = Duration::from_millis(200);

pub(crate) struct BackfillRequest {
    pub(crate) consumer: String,
    /// Declares the consumer first.
    pub(crate) declaration: Option<Vec<Options>>,
    /// The events to backfill. The selection's states are ignored.
    pub(crate) selection: Selection,
    /// Includes the events whose ids may have expired from the inbox.
    pub(crate) allows_repeats: bool,
    /// Only the events that the consumer has ignored because of their type.
    pub(crate) only_ignored: bool,
}

#[derive(Default)]
pub(crate) struct BackfillPlan {
    /// The events that the consumer gets.
    pub(crate) missing: HashSet<Uuid>,
    /// How many of them are older than an event of their aggregate that it has already applied.
    pub(crate) late: usize,
    /// The events that are left out, because the inbox may have forgotten that they were applied.
    pub(crate) too_old: usize,
    /// The missing and the queued events, in their order.
    ordered: Vec<Entry>,
}

impl BackfillPlan {
    /// The warning about the events that are too old.
    pub(crate) fn left_out(&self, consumer: &str) -> Option<String> {
        (self.too_old > 0).then(|| {
            format!(
                "{} events are left out, because the inbox no longer knows whether they were applied; hint: to apply \
                 them, perhaps for the second time, select them in `postbox events replay` with --consumer {} \
                 --allow-repeats",
                self.too_old,
                shell_quote(consumer)
            )
        })
    }
}

impl Membership<'_> {
    pub(crate) async fn plan_backfill(&self, request: &BackfillRequest) -> Result<BackfillPlan, Error> {
        let (stream, target) = self.target(request)?;
        self.find_missing(request, &self.service.history(&stream).await?, &target).await
    }

    /// Returns what it has done, which may differ from the preview.
    pub(crate) async fn backfill(&self, request: &BackfillRequest) -> Result<BackfillPlan, Error> {
        let name = &request.consumer;
        let (stream, target) = self.target(request)?;

        // The pause and the reservation precede the declaration, which lets new events arrive. Those are then queued behind
        // the reserved ids, and no worker takes them early.
        self.link.create(name).await?;
        self.pause(name).await?;
        let mut next_id = self.link.reserve_ids(name).await?;
        if let Some(options) = &request.declaration {
            self.add(name, options).await?;
        }

        self.wait_for_stream(&stream).await?;

        let history = self.service.history(&stream).await?;
        let plan = self.find_missing(request, &history, &target).await?;
        let mut rest = &plan.ordered[..];
        while !rest.is_empty() {
            let events = history.next_page(&mut rest, &target).await?;
            let missing = events.iter().filter(|event| plan.missing.contains(&event.event_id));
            store_history(&self.link, &target, &Vec::from_iter(missing.cloned())).await?;

            // Queued events are renumbered too, so that missing ones can go between them. With sequence order, the events'
            // own numbers decide.
            if !events.is_empty() && !target.policy.requires_sequence {
                self.link.reorder(name, &events, next_id).await?;
                next_id += events.len() as i64;
            }
        }

        let selection = format!("backfill from stream {stream} {}", describe(&request.selection, &Filter::default()));
        let selection = selection.trim_end().to_owned() + if request.allows_repeats { " --allow-repeats" } else { "" };
        self.link.record(self.record("replay", name, &selection, plan.missing.len() as u64)).await?;
        self.resume(name).await?;
        Ok(plan)
    }

    /// The stream to read, and the consumer as it is after the request's declaration.
    fn target(&self, request: &BackfillRequest) -> Result<(String, Target), Error> {
        let settings = &self.service.settings;
        let name = &request.consumer;

        let mut consumer = match request.declaration {
            Some(_) => self.roster.get(name).cloned().unwrap_or_else(|| StoredConsumer::new(name)),
            None => self.existing(name)?.clone(),
        };
        let declare = |options| Declaration::new(DeclarerKind::Sql, options, self.roster.now);
        consumer.declarations.extend(request.declaration.iter().flatten().cloned().map(declare));

        if consumer.is_retired() {
            return Err(Error::invalid(
                format!("consumer {name} was removed"),
                "use `postbox consumers add` with --since",
            ));
        }

        // Only a section in the file can name other streams. A subscriber gets its events from the main stream.
        let configured = settings.receive.get(name).filter(|section| section.provenance == Provenance::File);
        let mut streams = configured.map_or(vec![MAIN_STREAM], |section| settings.streams_reaching(section));
        streams.retain(|stream| request.selection.stream.as_ref().is_none_or(|only| only == stream));
        if streams.len() > 1 {
            let hint = format!("set --stream to one of: {}", streams.join(", "));
            return Err(Error::invalid(format!("consumer {name} gets several streams"), hint));
        }

        // `queue_beside` is the stream's own database, if that can have a queue.
        let shares_database =
            |stream: &str| settings.queue_beside(stream).is_some_and(|it| it.name == self.database.name);
        let is_readable = |stream: &&str| settings.queue_beside(stream).is_some_and(|it| it.is_own_outbox());
        let feeds_consumer = |stream: &&str| {
            configured.is_some() || shares_database(stream) && (consumer.gets(stream) || request.declaration.is_some())
        };
        // Without `keeps_ids`, the inbox may know events by other ids than the outbox, and would drop no duplicate.
        let Some(stream) = streams.pop().filter(is_readable).filter(feeds_consumer).filter(|_| keeps_ids(&consumer))
        else {
            return Err(Error::refused(
                format!("consumer {name} does not get its events unchanged from an outbox on PostgreSQL or MySQL here"),
                "pass the configuration that has its stream; otherwise use `postbox seek` for a broker, or `postbox \
                 events replay` without --consumer for another source",
            ));
        };

        // If a stream of its own database feeds the consumer directly, the stored declarations apply. Otherwise the file does.
        let mut target = match configured.filter(|section| !shares_database(stream) || !section.is_fed_by_streams()) {
            Some(section) => Target::new(name, section, &self.roster),
            None => Target::stored(settings, &consumer, stream, &self.roster)?,
        };
        target.policy.event_types = consumer.event_types();
        target.policy.additions = Additions::of(&consumer);
        Ok((stream.into(), target))
    }

    /// Waits until the events from before this call are settled. A relay may have delivered some to the other consumers
    /// only, and not yet recorded them as published. A shard without an owner needs no wait, because its next relay sends
    /// them again.
    async fn wait_for_stream(&self, stream: &str) -> Result<(), Error> {
        let settings = &self.service.settings;
        let admin = self.service.admin(settings.database_of(&settings.stream[stream]))?;
        let began = Instant::now();

        while began.elapsed() < STREAM_WAIT {
            let waited = began.elapsed();
            let shards = admin.poll_status().await?;
            let mut owned = shards.iter().filter(|shard| shard.stream == stream && shard.owner.is_some());

            // An event that is older than the wait was written before it began.
            let is_behind = owned.any(|shard| shard.oldest_pending.is_some_and(|age| age >= waited));
            let is_paused = admin.pauses().await?.iter().any(|pause| pause.stream == stream);
            // A paused stream never catches up. Within one lease, its relay has seen the pause or lost the lease.
            let has_stopped = is_paused && waited > settings.relay.lease;
            if !is_behind || has_stopped {
                return Ok(());
            }
            tokio::time::sleep(STREAM_POLL).await;
        }

        let problem = format!("stream {stream} is behind, so the consumer stays paused");
        Err(Error::refused(problem, "repeat the command once `postbox status` shows no lag"))
    }

    async fn find_missing(
        &self,
        request: &BackfillRequest,
        history: &History,
        target: &Target,
    ) -> Result<BackfillPlan, Error> {
        let name = &target.name;
        let since = request.selection.since.map(|since| Moment::At(since.micros(self.roster.now)));
        let selection = Selection { since, stream: None, ..request.selection.clone() };
        // The closure could filter further by topic and time, which a backfill does not need.
        let mut entries = Box::pin(history.list(target, &selection, |_, _| true)).await?;
        entries.retain(|entry| entry.is_listed);

        let receipts = self.link.receipts(name, &Vec::from_iter(entries.iter().map(|entry| entry.id))).await?;

        let horizon = if request.allows_repeats { None } else { self.horizon(name, &entries).await? };

        let mut plan = BackfillPlan::default();
        // An event without a receipt is one that the consumer has no record of.
        for entry in &entries {
            match receipts.get(&entry.id) {
                Some(Receipt::Applied | Receipt::Queued) => {}
                None if request.only_ignored => {}
                None if horizon.is_some_and(|horizon| entry.written_at.max(entry.wanted_since) <= horizon) => {
                    plan.too_old += 1;
                }
                None | Some(Receipt::Ignored) => {
                    plan.missing.insert(entry.id);
                }
            }
        }

        let is_missing = |entry: &Entry| plan.missing.contains(&entry.id);
        let has = |entry: &Entry, receipt: Receipt| receipts.get(&entry.id) == Some(&receipt);

        let compared = entries.iter().filter(|entry| is_missing(entry) || has(entry, Receipt::Applied));
        plan.late = count_late(compared.map(|entry| (entry.key, !is_missing(entry))));

        // An aggregate that lacks no event keeps the order that it has in the queue.
        let changed =
            HashSet::<u64>::from_iter(entries.iter().filter(|entry| is_missing(entry)).map(|entry| entry.key));
        entries.retain(|entry| is_missing(entry) || has(entry, Receipt::Queued) && changed.contains(&entry.key));
        plan.ordered = entries;
        Ok(plan)
    }

    /// Deletions by an operator or an older schema record no horizon. Without one, this checks whether the inbox has lost
    /// ids, and then uses the start of its retention. That check reads the whole inbox, so it runs only if an event is
    /// that old.
    async fn horizon(&self, name: &str, entries: &[Entry]) -> Result<Option<i64>, Error> {
        if let Some(horizon) = self.link.horizon(name).await? {
            return Ok(Some(horizon));
        }

        let retained_from = self.link.memory(name).await?.retained_from;
        let has_older = entries.iter().any(|entry| entry.written_at < retained_from);
        Ok((has_older && !self.link.remembers_all(name).await?).then_some(retained_from))
    }
}
