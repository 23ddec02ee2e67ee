//! Gives one consumer past events from the archive and the outbox, ahead of the newer events in its queue.
//!
//! The consumer is paused meanwhile, and keeps receiving. Its past events get ids from a reserved range, so all later
//! arrivals are queued behind them. An interrupted backfill leaves the consumer paused, and is safe to repeat.
//!
//! The preview and the backfill both read the history page by page, and keep only counts. So their memory does not grow with it.
//!
//! The horizon is the time up to which the inbox has deleted the consumer's ids, and so cannot recognize duplicates.
//! The roster is the database's list of consumers, and a declaration in it says which events a consumer wants.

use super::editor::RosterEditor;
use super::placement::{Place, Whereabouts};
use crate::error::RequestError;
use crate::receive::advice::shell_quote;
use crate::receive::direct::history::{History, is_listed};
use crate::receive::direct::past::Past;
use crate::receive::stream::Outbox;
use crate::receive::targets::Target;
use crate::roster::additions::Additions;
use crate::roster::consumer::StoredConsumer;
use crate::roster::declaration::{Declaration, DeclarerKind, Names, Options};
use crate::store::event::QueueEvent;
use crate::store::policy::Policy;
use crate::store::writer::Writer;
use postbox_db::internal::admin::Progress;
use postbox_db::internal::admin::acts::Selection;
use postbox_db::internal::admin::history::PastEvent;
use postbox_engine::failpoint::{self, Failpoint};
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;
use uuid::Uuid;

/// The aggregates for which missing events are counted. Beyond these, any applied event may have overtaken one.
const COUNTED_AGGREGATES_MAX: usize = 100_000;
pub(super) const STREAM_WAIT: Duration = Duration::from_secs(300);
pub(super) const STREAM_POLL: Duration = Duration::from_millis(200);

pub struct BackfillRequest {
    pub consumer: String,
    /// Declares the consumer first.
    pub declaration: Option<Vec<Options>>,
    /// The events to backfill. The selection's states are ignored.
    pub selection: Selection,
    /// Includes the events whose ids may have expired from the inbox.
    pub allows_repeats: bool,
    /// Lets the consumer apply an event after a newer one of its aggregate.
    pub allows_late: bool,
    /// Only the events that the consumer has ignored because of their type.
    pub only_ignored: bool,
    /// Reads the archive even if the selection has no `since`.
    pub reads_archive: bool,
    /// Also delivers the applied events, as repeats; see the module `rebuild`.
    pub rebuilds: bool,
}

#[derive(Default)]
pub struct BackfillPlan {
    /// The number of events that the consumer gets.
    pub missing: u64,
    /// How many of them are repeats.
    pub repeats: u64,
    /// The selected events that are left out, because the consumer has applied them.
    pub applied: u64,
    /// How many of the missing events are older than an event of their aggregate that it has already applied.
    pub late: usize,
    /// The events that are left out, because the inbox may have forgotten that they were applied.
    pub too_old: usize,
    /// Whether it has met an ignored event that the consumer wants, and that the request does not select.
    leaves_ignored: bool,
}

/// One pass over the history.
struct Pass<'a> {
    editor: &'a RosterEditor,
    request: &'a BackfillRequest,
    history: &'a History,
    target: &'a Target,
    additions: Additions,
    /// The types of the queued events. The consumer may want an unlisted one later, so those events need their places too.
    queued_types: Vec<String>,
    /// The time from which the inbox keeps ids, and the horizon.
    retained_from: i64,
    horizon: Option<i64>,
    remembers_all: OnceCell<bool>,

    plan: BackfillPlan,
    /// By aggregate, the missing events since its last applied one.
    missing: HashMap<u64, usize>,
    /// The missing events of further aggregates.
    uncounted: usize,
}

/// The queue into which a pass puts the events. The preview has none.
struct Placing {
    writer: Writer,
    reserved: Range<i64>,
    next_id: i64,
    /// Whether each lane of the previous page has an event from a backfill. Each page would otherwise read a long lane again.
    has_past: HashMap<Uuid, bool>,
}

/// An event that the consumer wants.
struct Wanted {
    event: QueueEvent,
    /// A hash of its aggregate.
    key: u64,
    written_at: i64,
    /// Whether the consumer lists its type. Otherwise it only keeps its place, if it is queued.
    is_listed: bool,
    /// Whether the request asks for it.
    is_requested: bool,
    /// Whether it is requested, and the stream has published it.
    is_selected: bool,
}

/// What a page has for the queue, in its order.
enum Step {
    Add(Box<QueueEvent>, u64),
    Keep { place: Place, key: u64, must_move: bool },
}

impl BackfillPlan {
    /// The warning about the events that are too old.
    pub fn left_out(&self, consumer: &str) -> Option<String> {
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

impl RosterEditor {
    /// The consumer as it is after the request's declaration.
    pub fn consumer_after(&self, request: &BackfillRequest) -> Result<StoredConsumer, RequestError> {
        let roster = &self.roster;
        let name = &request.consumer;

        let mut consumer = match request.declaration {
            Some(_) => roster.get(name).cloned().unwrap_or_else(|| StoredConsumer::new(name)),
            None => self.existing(name)?.clone(),
        };
        let declare = |options| Declaration::new(DeclarerKind::Sql, options, roster.now);
        consumer.declarations.extend(request.declaration.iter().flatten().cloned().map(declare));
        consumer.wants_all_types |=
            request.declaration.iter().flatten().any(|options| options.event_types == Names::All);

        if consumer.is_retired() {
            return Err(RequestError::invalid(
                format!("consumer {name} was removed"),
                "use `postbox consumers add` with --since",
            ));
        }
        Ok(consumer)
    }

    /// `target` is the consumer as it is after the request's declaration. `progress` gets the number of missing events so far.
    pub async fn plan_backfill(
        &self,
        request: &BackfillRequest,
        outbox: &Outbox,
        target: &Target,
        progress: Progress<'_>,
    ) -> Result<BackfillPlan, RequestError> {
        Box::pin(self.pass(request, outbox, target, None, progress)).await
    }

    /// Returns what it has done, which may differ from the preview. `words` describes the request's selection for the log
    /// of admin operations.
    pub async fn backfill(
        &self,
        request: &BackfillRequest,
        outbox: &Outbox,
        target: &Target,
        words: &str,
        progress: Progress<'_>,
    ) -> Result<BackfillPlan, RequestError> {
        let name = &request.consumer;

        // The pause and the reservation precede the declaration, which lets new events arrive. Those are then queued behind
        // the reserved ids, and no worker takes them early.
        self.link.create(name).await?;
        self.pause(name).await?;
        self.mark_backfill(name, true).await?;

        // A consumer that has not started receives already. The declaration answers its question, so that it can inherit.
        let is_new = self.roster.get(name).is_some_and(|consumer| consumer.is_new);
        if let Some(options) = request.declaration.as_ref().filter(|_| is_new) {
            self.add(name, options).await?;
        }
        self.link.inherit_all(name).await?;

        let reserved = self.link.reserve_ids(name).await?;
        if let Some(options) = request.declaration.as_ref().filter(|_| !is_new) {
            self.add(name, options).await?;
        }
        failpoint::pass(Failpoint::Acting)?;

        wait_for_stream(outbox).await?;
        self.link.wait_for_handlers(name).await?;

        let policy = Policy { guard: Some(self.link.queue.is_stopped_sql(name)), ..target.policy.clone() };
        let writer = Writer::open(&self.link, name, &policy).await?;
        let placing = Placing { writer, next_id: reserved.start, reserved, has_past: HashMap::new() };
        let plan = Box::pin(self.pass(request, outbox, target, Some(placing), progress)).await?;

        // Workers may have applied newer events between the preview and the pause.
        if plan.late > 0 && !request.allows_late {
            let problem =
                format!("consumer {name} stays paused, because it has applied newer events since the preview");
            return Err(RequestError::refused(problem, "repeat the command, which says how to go on"));
        }

        // The warnings about the ignored events that remain rely on samples, which this backfill may have taken.
        if plan.leaves_ignored {
            self.link.adopt_shared(name, target.policy.event_types.as_deref()).await?;
        }

        let kind = if request.rebuilds { "rebuild" } else { "backfill" };
        let selection = format!("{kind} from stream {} {words}", outbox.stream.name);
        let selection = selection.trim_end().to_owned() + if request.allows_repeats { " --allow-repeats" } else { "" };
        self.link.record(self.record("replay", name, &selection, plan.missing)).await?;
        self.mark_backfill(name, false).await?;
        self.resume(name).await?;
        Ok(plan)
    }

    pub(super) async fn mark_backfill(&self, name: &str, is_backfilling: bool) -> Result<(), RequestError> {
        self.link.query("change the consumer", self.link.queue.mark_backfill_sql(name, is_backfilling)).await?;
        Ok(())
    }

    async fn pass(
        &self,
        request: &BackfillRequest,
        outbox: &Outbox,
        target: &Target,
        mut placing: Option<Placing>,
        progress: Progress<'_>,
    ) -> Result<BackfillPlan, RequestError> {
        let name = &target.name;
        let history = History::open(outbox).await?;
        let archive = outbox.archive.clone().filter(|_| request.reads_archive || request.selection.since.is_some());
        let mut past = Past::open(&history, &request.selection, archive, self.roster.now).await?;

        let mut pass = Pass {
            editor: self,
            request,
            history: &history,
            target,
            additions: self.link.confirm_additions(name, &target.policy.additions).await?,
            queued_types: self.link.queued_types(name).await?,
            retained_from: self.link.memory(name).await?.retained_from,
            horizon: self.link.horizon(name).await?,
            remembers_all: OnceCell::new(),
            plan: BackfillPlan::default(),
            missing: HashMap::new(),
            uncounted: 0,
        };

        // The next page is read while this one is stored.
        let mut page = past.next_page().await?;
        while !page.is_empty() {
            let (next, taken) = tokio::join!(Box::pin(past.next_page()), Box::pin(pass.take(page, placing.as_mut())));
            taken?;

            progress(pass.plan.missing);
            page = next?;
        }

        if self.roster.get(name).is_some_and(|consumer| consumer.is_unordered) {
            pass.plan.late = 0;
        }
        Ok(pass.plan)
    }
}

impl Pass<'_> {
    async fn take(&mut self, page: Vec<PastEvent>, placing: Option<&mut Placing>) -> Result<(), RequestError> {
        let wanted = self.wanted(&page)?;
        let events = Vec::from_iter(wanted.iter().map(|wanted| &wanted.event));
        let rebuilds = self.request.rebuilds;
        let found = self.editor.link.whereabouts(&self.target.name, &events, rebuilds).await?;

        let mut steps = Vec::new();
        for wanted in wanted {
            let is_repeat = match found.get(&wanted.event.event_id) {
                Some(Whereabouts::Queued(place)) => {
                    steps.extend(self.keep(*place, &wanted));
                    continue;
                }
                Some(Whereabouts::Unplaced) => continue,
                _ if !wanted.is_listed => continue,
                // The stream may not have recorded an event as published that the consumer has applied.
                Some(Whereabouts::Applied) if rebuilds && wanted.is_requested => true,
                Some(Whereabouts::Applied) => {
                    self.plan.applied += u64::from(wanted.is_selected);
                    self.count_applied(wanted.key);
                    continue;
                }
                Some(Whereabouts::Ignored) if !wanted.is_selected => {
                    self.plan.leaves_ignored = true;
                    continue;
                }
                Some(Whereabouts::Ignored) => false,
                None if !wanted.is_selected || self.request.only_ignored => continue,
                None if rebuilds => self.may_be_forgotten(&wanted).await?,
                None if !self.request.allows_repeats && self.may_be_forgotten(&wanted).await? => {
                    self.plan.too_old += 1;
                    continue;
                }
                None => false,
            };

            self.plan.missing += 1;
            self.plan.repeats += u64::from(is_repeat);
            self.count_unapplied(wanted.key);
            steps.push(Step::Add(Box::new(QueueEvent { is_repeat, ..wanted.event }), wanted.key));
        }

        match placing {
            Some(placing) => self.place(steps, placing).await,
            None => Ok(()),
        }
    }

    /// The step for an event that is in the queue. `None` if its lane has gone on without it, and it stays where it is.
    fn keep(&mut self, place: Place, wanted: &Wanted) -> Option<Step> {
        let is_rebuilt = self.request.rebuilds && wanted.is_requested;
        if place.is_passed && !is_rebuilt {
            return None;
        }

        // An unfinished backfill has queued the event, which is late just as if it were still missing.
        if place.is_past && wanted.is_listed {
            self.count_unapplied(wanted.key);
        }

        // The backfill delivers an inherited event as if it were missing, as its preview may have said.
        let is_inherited = place.is_kept && !place.is_past && wanted.is_selected && !self.request.only_ignored;
        self.plan.missing += u64::from(is_inherited);

        Some(Step::Keep { place, key: wanted.key, must_move: is_inherited || is_rebuilt })
    }

    fn wanted(&self, page: &[PastEvent]) -> Result<Vec<Wanted>, RequestError> {
        let now = self.editor.roster.now;
        let selection = &self.request.selection;

        let mut wanted = Vec::new();
        for PastEvent { event, is_published, .. } in page {
            let is_listed = is_listed(self.target, event);
            if !is_listed && self.queued_types.iter().all(|name| name != event.event_type()) {
                continue;
            }

            // A writer can set any time.
            let written_at = event.created_at().clamp(0, now);
            let is_requested = is_listed
                && selection.since.is_none_or(|since| written_at >= since.micros(now))
                && selection.until.is_none_or(|until| written_at < until.micros(now))
                && selection.has_names(event.event_type(), event.aggregate_type(), event.aggregate_id())
                && (selection.events.is_empty() || selection.events.contains(&Uuid::from_bytes(event.event_id())));
            let is_selected = is_requested && *is_published;

            match self.history.decode(event, self.target) {
                Ok(Some(decoded)) => wanted.push(Wanted {
                    event: decoded,
                    key: event.key(),
                    written_at,
                    is_listed,
                    is_requested,
                    is_selected,
                }),
                Err(error) if is_selected => return Err(error.into()),
                Ok(None) | Err(_) => {}
            }
        }
        Ok(wanted)
    }

    /// Deletions by an operator or an older schema record no horizon. Without one, this checks whether the inbox has lost
    /// ids, and then uses the start of its retention. That check reads the whole inbox, so it runs only if an event is
    /// that old.
    async fn may_be_forgotten(&self, Wanted { event, written_at, .. }: &Wanted) -> Result<bool, RequestError> {
        let applicable_at = self.additions.wanted_since(&event.topic, &event.event_type).max(*written_at);

        Ok(match self.horizon {
            Some(horizon) => applicable_at <= horizon,
            None if applicable_at > self.retained_from => false,
            None => !*self.remembers_all.get_or_try_init(|| self.editor.link.remembers_all(&self.target.name)).await?,
        })
    }

    fn count_unapplied(&mut self, key: u64) {
        if self.missing.len() < COUNTED_AGGREGATES_MAX || self.missing.contains_key(&key) {
            *self.missing.entry(key).or_default() += 1;
        } else {
            self.uncounted += 1;
        }
    }

    fn count_applied(&mut self, key: u64) {
        self.plan.late += self.missing.remove(&key).unwrap_or_else(|| std::mem::take(&mut self.uncounted));
    }

    /// A queued event moves to its place in the history if its lane has an event from a backfill. That includes an interrupted
    /// one, so repeating the command restores the order. So does an event that has arrived since the reservation, because a
    /// missing one may follow it. Any other lane keeps the order that it has.
    async fn place(&self, steps: Vec<Step>, placing: &mut Placing) -> Result<(), RequestError> {
        let link = &self.editor.link;
        let name = &self.target.name;

        // Each lane with its aggregate's hash.
        let unmarked = HashMap::<Uuid, u64>::from_iter(steps.iter().filter_map(|step| match step {
            Step::Keep { place, key, .. } if !place.is_past => Some((place.lane, *key)),
            _ => None,
        }));
        let unread = Vec::from_iter(unmarked.keys().copied().filter(|lane| !placing.has_past.contains_key(lane)));

        let mut lanes_with_past = link.lanes_with_past(name, &unread).await?;
        lanes_with_past.extend(placing.has_past.drain().filter_map(|(lane, has_past)| has_past.then_some(lane)));

        let mut added = Vec::new();
        let mut moves = Vec::new();
        let mut changed = HashSet::new();
        for step in steps {
            let id = placing.next_id;
            placing.next_id += 1;

            match step {
                Step::Add(event, key) => {
                    changed.insert(key);
                    added.push(QueueEvent { past_id: Some(id), ..*event });
                }
                // With sequence order, the events' own numbers decide.
                Step::Keep { .. } if self.target.policy.requires_sequence => {}
                Step::Keep { place, key, must_move } => {
                    let is_changed = place.is_past || changed.contains(&key) || lanes_with_past.contains(&place.lane);
                    if must_move || is_changed || place.id >= placing.reserved.end {
                        changed.insert(key);
                        moves.push((place, id));
                    }
                }
            }
        }

        // A lane that this page may have given its first such event is read again.
        for (lane, key) in unmarked {
            let has_past = lanes_with_past.contains(&lane);
            if has_past || !changed.contains(&key) {
                placing.has_past.insert(lane, has_past);
            }
        }

        if !added.is_empty() && !Box::pin(placing.writer.store(None, None, &added)).await? {
            let problem = format!("consumer {name} was resumed or changed during its backfill, which is incomplete");
            return Err(RequestError::refused(problem, "repeat the command"));
        }
        failpoint::pass(Failpoint::Acting)?;

        if !self.target.settings.is_fed_by_streams() {
            moves.extend(self.find_displaced(&added).await?);
        }
        Ok(link.renumber(name, &moves, self.request.rebuilds).await?)
    }

    /// A receiver may have stored some of these events just before the backfill, which has then dropped them as duplicates.
    async fn find_displaced(&self, added: &[QueueEvent]) -> Result<Vec<(Place, i64)>, RequestError> {
        let found = self.editor.link.whereabouts(&self.target.name, &Vec::from_iter(added), false).await?;

        let displaced = |event: &QueueEvent| match found.get(&event.event_id)? {
            Whereabouts::Queued(place)
                if !place.is_past && !place.is_passed && !self.target.policy.requires_sequence =>
            {
                Some((*place, event.past_id?))
            }
            _ => None,
        };
        Ok(added.iter().filter_map(displaced).collect())
    }
}

/// Waits until the events from before this call are settled. A relay may have delivered some to the other consumers
/// only, and not yet recorded them as published. A shard without an owner needs no wait, because its next relay sends
/// them again.
async fn wait_for_stream(outbox: &Outbox) -> Result<(), RequestError> {
    let stream = outbox.stream.name.as_str();
    let admin = (outbox.open_admin)()?;
    let began = Instant::now();

    while began.elapsed() < STREAM_WAIT {
        let waited = began.elapsed();
        let shards = admin.poll_status().await?;
        let mut owned = shards.iter().filter(|shard| shard.stream == stream && shard.owner.is_some());

        // An event that is older than the wait was written before it began.
        let is_behind = owned.any(|shard| shard.oldest_pending.is_some_and(|age| age >= waited));
        let is_paused = admin.pauses().await?.iter().any(|pause| pause.stream == stream);
        // A paused stream never catches up. Within one lease, its relay has seen the pause or lost the lease.
        let has_stopped = is_paused && waited > outbox.stream.lease;
        if !is_behind || has_stopped {
            return Ok(());
        }
        tokio::time::sleep(STREAM_POLL).await;
    }

    let problem = format!("stream {stream} is behind, so the consumer stays paused");
    Err(RequestError::refused(problem, "repeat the command once `postbox status` shows no lag"))
}
