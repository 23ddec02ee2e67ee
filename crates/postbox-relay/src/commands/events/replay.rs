//! `postbox events replay --consumer`: puts the events straight into one consumer's queue, as a backfill does.
//!
//! The consumer's inbox has the ids of the events that it has received, and those events are skipped. The ids expire, so
//! older events might be applied twice. They are left out unless `allows_repeats` is set.

use super::change::events;
use crate::commands::confirm::Confirm;
use crate::commands::consumers::change::{require_order, start_again};
use crate::commands::output::{print, print_json};
use crate::commands::progress;
use crate::failure::Failure;
use crate::service::{OperationRequest, Service};
use crate::{console, identity};
use postbox_queue::internal::BackfillRequest;
use postbox_sources::acts::{Selection, Verb};
use postbox_sources::admin::Filter;
use serde_json::json;

/// `None` unless the request is a replay that names a consumer, with `--consumer` or `--to`.
pub(super) fn for_one_consumer(
    service: &Service,
    request: &OperationRequest,
    allows_repeats: bool,
    allows_late: bool,
) -> Result<Option<BackfillRequest>, Failure> {
    let settings = &service.settings;
    let mut selection = request.selection.clone();

    let is_replay = request.verb == Verb::Replay && !settings.stream.is_empty();
    // `--consumer` is an alias of `--stream`, so the name arrives as the selection's stream. It must not remain a filter.
    let target = request.to.clone().or_else(|| selection.stream.take());
    let consumer = match target.filter(|name| is_replay && settings.receive.contains_key(name)) {
        Some(consumer) => consumer,
        None if allows_repeats => {
            return Err(Failure::usage("--allow-repeats applies to one consumer; nothing was changed")
                .remedy("add --consumer with a name from `postbox consumers`"));
        }
        None => return Ok(None),
    };

    let has_filter = request.filter != Filter::default() || !selection.states.is_empty();
    if has_filter || request.rate.is_some() {
        return Err(Failure::usage("a replay to one consumer takes no --header, --error, --state or --rate")
            .remedy("select by event id, --type, --aggregate, --since or --until; or replay to the whole stream"));
    }

    let selects_everything = Selection { stream: None, ..selection.clone() } == Selection::default();
    if selects_everything {
        return Err(Failure::usage("specify which events to replay; nothing was changed")
            .remedy("list event ids, or add --type, --aggregate, --since or --until"));
    }

    // The consumer is already declared. `only_ignored` would limit the replay to events that it has ignored for their type.
    Ok(Some(BackfillRequest {
        rebuilds: false,
        consumer,
        declaration: None,
        selection,
        allows_repeats,
        allows_late,
        only_ignored: false,
        reads_archive: request.from_archive,
    }))
}

/// Each consumer of a stream gets its replay. From the archive, that includes events from before the consumer began.
pub(super) fn require_one_consumer(service: &Service, request: &OperationRequest) -> Result<(), Failure> {
    let settings = &service.settings;
    let is_target =
        |stream: &&String| request.to.as_ref().or(request.selection.stream.as_ref()).is_none_or(|it| it == *stream);
    let has_consumers = !settings.receive.is_empty();

    match settings.stream.keys().filter(is_target).find(|stream| settings.fills_queues(stream)) {
        Some(stream) if request.from_archive && has_consumers => Err(Failure::failed(format!(
            "nothing was changed: every consumer of stream {stream} would get the archived events that it lacks, after its \
             newer ones"
        ))
        .remedy("add --consumer NAME to reach one consumer, in order; if all handlers tolerate it, add --allow-late")),
        _ => Ok(()),
    }
}

/// Without `confirm`, it is a dry run.
pub(super) async fn run(
    service: &Service,
    request: &BackfillRequest,
    why: Option<String>,
    confirm: Option<Confirm>,
    is_json: bool,
) -> Result<(), Failure> {
    let name = &request.consumer;
    let mut membership = service.membership(None, &[name], identity::operator(), why).await?;
    let plan = Box::pin(membership.plan_backfill(request, &mut progress::reporter("counted events", None))).await?;

    let mut warnings = Vec::from_iter(plan.left_out(name));
    require_order(name, plan.late, request.allows_late, &start_again(name))?;
    if request.allows_repeats {
        // The notes say how far back the inbox has forgotten events. Without `--since`, the replay reaches back to 1970.
        let since = request.selection.since.map_or(0, |since| since.micros(membership.editor.roster.now));
        warnings.extend(service.repeat_notes(name, since, true).await);
    }
    for warning in &warnings {
        console::warning(warning);
    }

    let total = plan.missing;
    let mut summary = format!("replay: consumer {name} gets {} that its inbox does not have", events(total));
    let mut changed = 0;

    // This also runs without events, so that it resumes the consumer after an interrupted replay.
    if let Some(confirm) = confirm {
        confirm.ask(&format!("{summary}, and is paused meanwhile"))?;
        // The server may have closed the connection during the prompt.
        membership.editor.reconnect().await?;

        changed = Box::pin(membership.backfill(request, &mut progress::reporter("queued events", Some(total))))
            .await?
            .missing;
        summary = format!("done: queued {}", events(changed));
    }

    if is_json {
        // As in an ordinary replay, `meant` counts the affected events by state, and `others` those left out.
        return print_json(&json!({
            "verb": Verb::Replay.name(),
            "source": membership.database.name,
            "meant": { "published": total },
            "others": { "forgotten": plan.too_old },
            "changed": changed,
            "record": null,
        }));
    }
    print(&membership.database.label(&format!("{summary}\n")))
}
