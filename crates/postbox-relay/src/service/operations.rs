//! Retry, discard and replay: validates the request, counts the affected events, and applies the operation.
//!
//! A retry sends failed events again, a discard gives them up, and a replay resends published ones. An `Act` is such an
//! operation as the database's `Admin` takes it.

use super::error::Error;
use super::search::{self, FAILED_STATES};
use super::sources::Service;
use super::timers::DELAYED;
use crate::config::{Database, show_duration};
use crate::escape;
use postbox_queue::internal::REUSED_ID;
use postbox_sources::acts::{Act, Counts, Done, INCLUDED_RETRY, Moment, Selection, Verb};
use postbox_sources::admin::{Admin, ErrorMatch, Filter, Progress};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// The search for later events can scan much of the outbox, and must not hold up a retry during an incident.
const OVERTAKEN_TIMEOUT: Duration = Duration::from_secs(3);
/// The log of admin operations keeps this many characters of an error filter.
const LOGGED_ERROR_CHARS_MAX: usize = 200;

pub(crate) struct OperationRequest {
    pub(crate) verb: Verb,
    pub(crate) selection: Selection,
    /// Its timeout applies only to the preview.
    pub(crate) filter: Filter,
    /// The id of a group of dead events, to which the selection is narrowed.
    pub(crate) group: Option<String>,
    /// The group's events at the time of a preview. Those that have joined it since are left alone.
    pub(crate) counted: Option<BTreeSet<Uuid>>,
    /// Replay only: the target stream, if it is not the one that published the events.
    pub(crate) to: Option<String>,
    /// Replay only: events per second.
    pub(crate) rate: Option<f64>,
    /// Replay only: read the events from the archive.
    pub(crate) from_archive: bool,
    /// The operator and the reason, for the log of admin operations.
    pub(crate) operator: String,
    pub(crate) reason: Option<String>,
}

/// A validated operation and its preview. Nothing has been changed yet.
pub(crate) struct OperationPlan<'a> {
    pub(crate) database: Database<'a>,
    /// The events that the operation would change, by state.
    pub(crate) affected: Counts,
    /// The selected events in other states.
    pub(crate) unaffected: Counts,
    /// The target of a replay, if its routes ignore some events. The preview warns that it counts those events too.
    pub(crate) ignoring_stream: Option<String>,
    /// The ids of a group's events. `None` if the request names no group.
    pub(crate) group_events: Option<Vec<Uuid>>,
    admin: Arc<dyn Admin>,
    act: Act,
    filter: Filter,
}

/// The events of a retry that later events of their aggregate have, or may have, overtaken.
#[derive(Default)]
pub(crate) struct Overtaken {
    pub(crate) events: u64,
    /// False if the source could not tell, so that all dead and discarded events count.
    is_checked: bool,
}

impl Overtaken {
    pub(crate) fn warning(&self) -> Option<String> {
        let events = match self.events {
            0 => return None,
            1 => "1 event".to_owned(),
            count => format!("{count} events"),
        };
        let condition = if self.is_checked { "" } else { ", if discarded or ever dead under dead = \"skip\"" };

        Some(format!(
            "warning: {events} may arrive after later events of the same aggregate{condition}; \
             hint: if consumers rely on order, publish the aggregate's current state instead"
        ))
    }
}

impl Service {
    pub(crate) async fn plan_operation(
        &self,
        request: OperationRequest,
        progress: Progress<'_>,
    ) -> Result<OperationPlan<'_>, Error> {
        let OperationRequest {
            verb,
            mut selection,
            mut filter,
            group,
            counted,
            to,
            rate,
            from_archive,
            operator,
            reason,
        } = request;

        let named_events = selection.events.clone();
        Box::pin(self.narrow_to_group(group.as_deref(), &mut selection, &mut filter)).await?;
        validate(verb, &selection, &filter)?;

        // The log describes a group by its title, and not by its ids.
        let is_group = selection.events != named_events;
        if let Some(counted) = counted {
            keep_counted(&mut selection, &counted);
        }
        let group_events = is_group.then(|| selection.events.clone());
        let logged = Selection { events: named_events, ..selection.clone() };
        let words = describe(&logged, &filter) + if from_archive { " --archive" } else { "" };

        // An operator who names a timer wants to cancel it. A wider selection includes timers only on request.
        if verb == Verb::Discard && !selection.events.is_empty() && selection.states.is_empty() {
            selection.states = [FAILED_STATES.as_slice(), &[DELAYED]].concat().into_iter().map(String::from).collect();
        }

        let database = self.database_of_operation(verb, &selection, &filter, to.as_ref()).await?;
        let archive = database.section.archive.clone().filter(|_| from_archive);
        if from_archive && archive.is_none() {
            let hint = "set it to the folder that the relays of this outbox archive into";
            return Err(Error::invalid(format!("{}.archive is not set", database.key()), hint));
        }

        let target = to.as_ref().or(selection.stream.as_ref());
        let ignoring_stream = self.settings.stream.iter().find(|(name, stream)| {
            verb == Verb::Replay && target.is_none_or(|target| target == *name) && stream.has_ignore_rule()
        });

        // Only the relay's own discard of expired dead events sets `unchanged`.
        let act = Act {
            verb,
            selection,
            words,
            to,
            rate,
            archive,
            unchanged: None,
            spares_dead: is_group,
            who: operator,
            why: reason,
        };
        let admin = self.admin(database)?;
        // These are the selected states, or else the operation's default states.
        let states = act.states();
        let mut counts = admin.count_where(&act, &filter, progress).await?;
        // Retrying a dead event also retries the failing events of its aggregate, even if their state was not selected.
        let included = counts.remove(INCLUDED_RETRY);
        filter.timeout = None;

        let (mut affected, unaffected): (Counts, Counts) =
            counts.into_iter().partition(|(state, _)| states.contains(state));
        affected.extend(included.map(|count| ("retry".into(), count)));

        Ok(OperationPlan {
            database,
            affected,
            unaffected,
            ignoring_stream: ignoring_stream.map(|(name, _)| name.clone()),
            group_events,
            admin,
            act,
            filter,
        })
    }

    /// What the operator should know about the consumers that a planned replay reaches, or the events that a retry leaves out.
    pub(crate) async fn notes_on(&self, plan: &OperationPlan<'_>) -> Vec<String> {
        if let Some(count) = plan.unaffected.get(REUSED_ID) {
            return vec![format!(
                "events that are left out, because each came with the id of another event: {count}; hint: if one is no \
                 repeat, retry it by the id that `postbox events list` shows"
            )];
        }

        if plan.group_events.is_some() && plan.total() > 0 {
            return vec!["only this group of dead events is selected, even if its error matches other events".into()];
        }

        let Act { verb, selection, to, .. } = &plan.act;
        if *verb != Verb::Replay || plan.total() == 0 {
            return Vec::new();
        }

        let target = to.as_deref().or(selection.stream.as_deref());
        let mut streams = Vec::from_iter(self.settings.stream.keys().map(String::as_str));
        streams.retain(|name| plan.database.stream(name).is_some() && target.is_none_or(|target| target == *name));

        let since = selection.since.map_or(0, |since| since.micros(jiff::Timestamp::now().as_microsecond()));
        Box::pin(self.replay_notes(&streams, since)).await
    }

    /// Like [`OperationPlan::execute`] for the retry of one event of a consumer, which gets another payload.
    pub(crate) async fn correct(&self, plan: &OperationPlan<'_>, payload: &[u8]) -> Result<Done, Error> {
        let consumer = plan.act.selection.stream.as_ref().expect("the command requires a consumer");
        Ok(Box::pin(self.queue(plan.database)?.correct(&plan.act, consumer, payload)).await?)
    }

    /// `to` is the target of a replay.
    async fn database_of_operation(
        &self,
        verb: Verb,
        selection: &Selection,
        filter: &Filter,
        to: Option<&String>,
    ) -> Result<Database<'_>, Error> {
        let database = match selection.stream.as_ref().or(to) {
            Some(stream) => self.database_of_stream(stream).await?,
            None => self.single_database(verb, selection, filter).await?,
        };
        if !database.is_queue && selection.states.iter().any(|state| state == search::EARLY) {
            return Err(Error::invalid("only a consumer's queue has early events", "add --consumer"));
        }
        if let Some(to) = to
            && self.settings.stream.contains_key(to)
            && database.stream(to).is_none()
        {
            let problem = format!("stream {to} reads another database than these events are in; nothing was changed");
            return Err(Error::invalid(problem, "set --to to a stream of the same outbox"));
        }

        Ok(database)
    }

    /// An operation changes exactly one outbox or queue, and is recorded there.
    async fn single_database(&self, verb: Verb, selection: &Selection, filter: &Filter) -> Result<Database<'_>, Error> {
        let mut candidates = self.settings.stores();
        // A replay reads an outbox, so queues are candidates only if the configuration has no stream.
        candidates.retain(|database| !database.is_queue || verb != Verb::Replay || self.settings.stream.is_empty());

        // A retry of failed events neither loses nor repeats any, so the events themselves may say where it applies.
        let selects_failed = selection.states.iter().all(|state| FAILED_STATES.contains(&state.as_str()));
        // So may the ids of a discard.
        let names_events = verb == Verb::Discard && !selection.events.is_empty();

        if (verb == Verb::Retry && selects_failed || names_events) && candidates.len() > 1 {
            let affected = self.with_selected_events(verb, &candidates, selection, filter).await?;
            if affected.is_empty() {
                return Ok(candidates[0]); // its preview reports that no event matches
            }
            candidates = affected;
        }

        match candidates[..] {
            [only] => Ok(only),
            _ => Err(self.ambiguous_database()),
        }
    }

    /// The databases in which the selection has an event. The default states are `dead` and `retry`.
    ///
    /// A discard must not reach several consumers by accident, so it lists a queue once for each consumer.
    async fn with_selected_events<'a>(
        &self,
        verb: Verb,
        databases: &[Database<'a>],
        selection: &Selection,
        filter: &Filter,
    ) -> Result<Vec<Database<'a>>, Error> {
        let mut failed = selection.clone();
        if failed.states.is_empty() {
            failed.states = FAILED_STATES.map(String::from).into();
        }

        let mut affected = Vec::new();
        for &database in databases {
            let counts_consumers = verb == Verb::Discard && database.is_queue;
            let limit = if counts_consumers { failed.events.len() * database.consumers().count() + 1 } else { 1 };

            let listed = self.admin(database)?.list_where(&failed, filter, limit).await;
            let events = listed.map_err(|error| Error::from(error).in_database(database))?;
            let owners = BTreeSet::from_iter(events.iter().map(|event| &event.stream));
            affected.extend(owners.iter().map(|_| database));
        }
        Ok(affected)
    }

    fn ambiguous_database(&self) -> Error {
        let streams = Vec::from_iter(self.settings.stream.keys().cloned()).join(", ");
        let consumers = Vec::from_iter(self.settings.receive.keys().cloned()).join(", ");
        let choices = [("consumer", consumers), ("stream", streams)].into_iter().filter(|(_, names)| !names.is_empty());
        let choices = Vec::from_iter(choices.map(|(flag, names)| format!("--{flag} with one of {names}")));

        let problem = "the events could belong to more than one stream or consumer; nothing was changed";
        Error::invalid(problem, format!("add {}", choices.join(", or ")))
    }
}

impl OperationPlan<'_> {
    /// The number of events that the operation would change.
    pub(crate) fn total(&self) -> u64 {
        self.affected.values().sum()
    }

    /// Ignores the configured `dead` policy, because an event may have died under another.
    pub(crate) async fn overtaken(&self) -> Overtaken {
        let candidates: u64 = ["dead", "discarded"].into_iter().filter_map(|state| self.affected.get(state)).sum();
        if self.act.verb != Verb::Retry || candidates == 0 {
            return Overtaken::default();
        }

        let mut filter = self.filter.clone();
        filter.timeout = Some(OVERTAKEN_TIMEOUT);
        let counted = self.admin.count_overtaken(&self.act, &filter).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "all dead and discarded events count as overtaken");
            None
        });

        Overtaken { events: counted.unwrap_or(candidates), is_checked: counted.is_some() }
    }

    /// Applies the operation to the events that match now, which may differ from the preview. A group gains no events.
    pub(crate) async fn execute(&self, progress: Progress<'_>) -> Result<Done, Error> {
        Ok(self.admin.apply_where(&self.act, &self.filter, progress).await?)
    }

    /// Like `execute`, for a task of its own.
    pub(crate) fn into_task(self) -> impl Future<Output = Result<Done, Error>> + use<> {
        let OperationPlan { admin, act, filter, .. } = self;
        async move { Ok(admin.apply_where(&act, &filter, &mut |_| ()).await?) }
    }
}

fn keep_counted(selection: &mut Selection, counted: &BTreeSet<Uuid>) {
    selection.events.retain(|event| counted.contains(event));

    // An empty list would select every event.
    if selection.events.is_empty() {
        selection.events.push(Uuid::nil());
    }
}

/// Only a retry may select all events, because it neither loses nor duplicates any.
fn validate(verb: Verb, selection: &Selection, filter: &Filter) -> Result<(), Error> {
    search::validate(selection, filter)?;
    if verb == Verb::Replay && filter.error.is_some() {
        return Err(Error::invalid("a published event has no error to search for", "omit the error filter"));
    }

    // A retry of an early event gives up the missing sequence numbers before it.
    let is_allowed = |state: &str| verb.states().contains(&state) || (verb, state) == (Verb::Retry, search::EARLY);
    if let Some(state) = selection.states.iter().find(|state| !is_allowed(state)) {
        let problem = format!("cannot {} events in the state {state}", verb.name());
        return Err(Error::invalid(problem, format!("use one of these states: {}", verb.states().join(", "))));
    }

    // A stream alone does not narrow the selection, because it still selects all of that stream's events.
    let selection_is_empty = Selection { stream: None, ..selection.clone() } == Selection::default();
    let filter_is_empty = filter.headers.is_empty() && filter.error.is_none();
    let selects_all = selection_is_empty && filter_is_empty;
    if selects_all && verb != Verb::Retry {
        let problem = format!("specify which events to {}; nothing was changed", verb.name());
        return Err(Error::invalid(
            problem,
            "list event ids, or add --type, --aggregate, --header, --since, --until or --state",
        ));
    }
    Ok(())
}

/// The selection as command-line arguments, for the log of admin operations.
pub(super) fn describe(selection: &Selection, filter: &Filter) -> String {
    const IDS_MAX: usize = 20;
    let Selection { events, event_type, aggregate, since, until, states, stream } = selection.clone();
    let mut words: Vec<String> = events.iter().take(IDS_MAX).map(ToString::to_string).collect();
    if events.len() > IDS_MAX {
        words.push(format!("and {} more", events.len() - IDS_MAX));
    }

    let time = |moment: Moment| match moment {
        Moment::Ago(age) => show_duration(age),
        Moment::At(0) => "all".into(),
        Moment::At(micros) => jiff::Timestamp::from_microsecond(micros).map(|t| t.to_string()).unwrap_or_default(),
    };
    let error_flag = if matches!(filter.error, Some(ErrorMatch::Pattern(_))) { "error-pattern" } else { "error" };
    let error = filter.error.as_ref().map(|error| escape::shortened(search::error_text(error), LOGGED_ERROR_CHARS_MAX));
    let filters = [
        ("type", event_type),
        ("aggregate", aggregate),
        ("since", since.map(time)),
        ("until", until.map(time)),
        ("state", (!states.is_empty()).then(|| states.join(","))),
        ("stream", stream),
        (error_flag, error.map(|text| format!("{text:?}"))),
    ];

    words.extend(filter.headers.iter().map(|(name, value)| format!("--header {name}={value}")));
    words.extend(filters.into_iter().filter_map(|(name, value)| Some(format!("--{name} {}", value?))));
    words.join(" ")
}
