//! `postbox events retry`, `discard` and `replay`: previews the operation, asks for confirmation, and reports the result.

use super::selection::SelectionArgs;
use super::{correction, replay};
use crate::commands::confirm::Confirm;
use crate::commands::output::{Format, print, print_json};
use crate::failure::Failure;
use crate::service::{OperationPlan, OperationRequest, Service, parse_rate};
use crate::{console, identity};
use postbox_db::internal::admin::scan::NOT_REPLAYABLE;
use postbox_sources::acts::{Counts, Done, PIECE, Verb};
use serde_json::json;
use std::path::PathBuf;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ChangeArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    confirm: Confirm,
    /// Count the events and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// The reason to record in `postbox events log`
    #[arg(long, value_name = "TEXT")]
    why: Option<String>,
    #[command(flatten)]
    format: Format,
}

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ReplayOptions {
    /// Send to this existing stream instead of the one that published the events
    #[arg(long, value_name = "STREAM")]
    to: Option<String>,
    /// Read the events from the archive (source.archive)
    #[arg(long)]
    archive: bool,
    /// Limit the rate. Events that become due during an outage are sent at once after it
    #[arg(long, value_name = "N/s", value_parser = parse_rate)]
    rate: Option<f64>,
    /// With --consumer: also apply the events that its inbox has forgotten, perhaps for the second time
    #[arg(long)]
    allow_repeats: bool,
    /// With --consumer or --archive: deliver to consumers' queues even after newer events of the same aggregates
    #[arg(long)]
    allow_late: bool,
}

impl ReplayOptions {
    /// Whether the replay is refused if it would reach consumers after their newer events.
    pub(crate) fn protects_order(&self) -> bool {
        self.archive && !self.allow_late
    }
}

/// `payload` is the file with which a retry corrects an event.
pub(super) async fn run(
    service: &Service,
    verb: Verb,
    args: ChangeArgs,
    replay: ReplayOptions,
    payload: Option<PathBuf>,
) -> Result<(), Failure> {
    let request = OperationRequest {
        verb,
        selection: args.selection.selection(service).await?,
        filter: args.selection.filter(),
        group: None,
        counted: None,
        to: replay.to,
        rate: replay.rate,
        from_archive: replay.archive,
        operator: identity::operator(),
        reason: args.why,
    };
    // A replay that names one consumer goes straight into its queue.
    if let Some(backfill) = replay::for_one_consumer(service, &request, replay.allow_repeats, replay.allow_late)? {
        // `None` asks for a dry run.
        let confirm = (!args.dry_run).then_some(args.confirm);
        return Box::pin(replay::run(service, &backfill, request.reason, confirm, args.format.json)).await;
    }
    if !replay.allow_late {
        replay::require_one_consumer(service, &request)?;
    }

    let payload = match payload {
        Some(file) => Some(Box::pin(correction::prepare(service, &request, &file)).await?),
        None => None,
    };

    let plan = service.plan_operation(request, &mut |n| report_progress("counted", n, None)).await?;
    let total = plan.total();

    let preview = preview(verb, &plan);
    for note in service.notes_on(&plan).await {
        console::notice(&note);
    }
    if payload.is_some() && total > 0 {
        console::notice(correction::NOTE);
    }

    // A retried event is overtaken if a later event of its aggregate was delivered before it.
    let overtaken = plan.overtaken().await;
    if let Some(warning) = overtaken.warning() {
        console::notice(&warning);
    }

    let executes = total > 0 && !args.dry_run;
    let mut done = Done::default();
    if executes {
        args.confirm.ask(&preview)?;
        done = match &payload {
            Some(payload) => service.correct(&plan, payload).await?,
            None => plan.execute(&mut |n| report_progress("done", n, Some(total))).await?,
        };
    }
    // The counted events may have changed state meanwhile. `done.record`, the id in `postbox events log`, is then 0.
    let is_plan_outdated = executes && done.events == 0;

    if args.format.json {
        print_json(&json!({
            "verb": verb.name(),
            "source": plan.database.name,
            "meant": plan.affected,
            "others": plan.unaffected,
            "overtaken": overtaken.events,
            "changed": done.events,
            "record": (done.record > 0).then_some(done.record),
        }))?;
    } else if done.record > 0 {
        let summary = format!("done: {}, record {} in postbox events log\n", events(done.events), done.record);
        print(&plan.database.label(&summary))?;
    } else if !is_plan_outdated {
        print(&format!("{preview}\n"))?;
    }

    conclude(&plan, is_plan_outdated)
}

/// Finding nothing to change gives exit code 3 (`unwell`), also in a dry run.
fn conclude(plan: &OperationPlan<'_>, is_plan_outdated: bool) -> Result<(), Failure> {
    let problem = match plan.total() {
        0 if plan.unaffected.is_empty() => "no matching event".into(),
        0 => format!("no matching event; the selection has {} in other states", by_state(&plan.unaffected)),
        _ if is_plan_outdated => "nothing was changed: the counted events are in other states by now".into(),
        _ => return Ok(()),
    };
    Err(Failure::unwell(problem).remedy(
        "`postbox events list` shows each event's state, and --state selects other states; a new timer can be \
         changed only after a relay has read it, so start one if none runs",
    ))
}

fn preview(verb: Verb, plan: &OperationPlan<'_>) -> String {
    // `affected` counts the events that would change, by state, and `unaffected` the selected events in other states.
    // `label` adds the source's name if the configuration has named sources.
    let mut preview = plan.database.label(&format!("{}: {}", verb.name(), by_state(&plan.affected)));
    if let Some(skipped) = plan.unaffected.get("skipped") {
        preview += &format!("; excluding {} from before the stream began (see --state skipped)", events(*skipped));
    }
    // These MongoDB documents may have been published, but cannot be sent again safely. Their counts are upper bounds,
    // because they are not narrowed by id, type, aggregate or header.
    for (state, count) in plan.unaffected.iter().filter(|(state, _)| NOT_REPLAYABLE.contains(&state.as_str())) {
        preview += &format!("; excluding up to {} ({state})", events(*count));
    }
    if let Some(stream) = &plan.ignoring_stream {
        preview += &format!("; events that the routes of {stream} ignore are counted but not sent (see --type)");
    }
    preview
}

/// For example "3 events (2 dead, 1 retry)".
fn by_state(counts: &Counts) -> String {
    let parts: Vec<String> = counts.iter().map(|(state, n)| format!("{n} {state}")).collect();
    if parts.is_empty() { events(0) } else { format!("{} ({})", events(counts.values().sum()), parts.join(", ")) }
}

pub(super) fn events(count: u64) -> String {
    format!("{count} {}", if count == 1 { "event" } else { "events" })
}

/// Stays silent below `PIECE` events, the batch size of one transaction, which takes only a fraction of a second.
fn report_progress(step: &str, count: u64, total: Option<u64>) {
    if count >= PIECE as u64 {
        let total = total.map(|total| format!(" of {total}")).unwrap_or_default();
        console::notice(&format!("{step}: {count}{total}"));
    }
}
