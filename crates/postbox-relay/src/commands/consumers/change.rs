//! The subcommands of `postbox consumers` that change something. Each prints a preview, and asks for confirmation.
//!
//! A `Membership` is the connection to one database's list of consumers. A *backfill* copies past events from the outbox
//! into one consumer's queue. A *take-back* lets the relay fill the queues directly again, after it has delivered to a
//! broker.

use super::{Add, Backfill, Change, Past, Remove, Rename, Selected, Set, TakeBack};
use crate::commands::progress;
use crate::failure::Failure;
use crate::service::{Membership, Service};
use crate::{console, identity};
use postbox_queue::internal::advice::{lateness, shell_quote};
use postbox_queue::internal::{BackfillRequest, Lists, RenameRequest, StoredConsumer};
use postbox_sources::acts::{Moment, Selection};

/// Ends the hint for events that would come after newer ones.
pub(in crate::commands) fn start_again(consumer: &str) -> String {
    format!("apply all events again with `postbox consumers rebuild {}`", shell_quote(consumer))
}

impl Change {
    pub(super) async fn open<'a>(&self, service: &'a Service, consumers: &[&str]) -> Result<Membership<'a>, Failure> {
        Ok(service.membership(self.source.as_deref(), consumers, identity::operator(), self.why.clone()).await?)
    }

    /// Returns false for a dry run.
    pub(super) async fn is_approved(&self, membership: &mut Membership<'_>, preview: &str) -> Result<bool, Failure> {
        let preview = membership.database.label(preview);
        if self.dry_run {
            console::notice(&preview);
            console::notice("dry run: nothing was changed");
            return Ok(false);
        }

        self.confirm.ask(&preview)?;
        // The server may have closed the connection during the prompt.
        membership.editor.reconnect().await?;
        Ok(true)
    }
}

impl Selected {
    fn lists(self) -> Lists {
        Lists { types: self.types, topics: self.topics.iter().map(|topic| topic.trim().to_owned()).collect() }
    }
}

/// The rule for events that would come after newer ones: they need the operator's consent. `otherwise` ends the hint.
pub(in crate::commands) fn require_order(
    consumer: &str,
    late: usize,
    allows_late: bool,
    otherwise: &str,
) -> Result<(), Failure> {
    if late > 0 && !allows_late {
        return Err(Failure::failed(format!("nothing was changed: {}", lateness(consumer, late)))
            .remedy(format!("if its handlers tolerate that, add --allow-late; otherwise {otherwise}")));
    } else if late > 0 {
        console::warning(&lateness(consumer, late));
    }
    Ok(())
}

pub(super) async fn add(service: &Service, Add { name, selected, past, change }: Add) -> Result<(), Failure> {
    let added = selected.lists();
    let mut membership = change.open(service, &[&name]).await?;
    let (options, after) = membership.editor.plan_add(&name, &added).await?;

    if after.types.is_empty() && !added.types.is_empty() || after.topics.is_empty() && !added.topics.is_empty() {
        console::warning(&format!(
            "consumer {name} keeps {after}, because this command only adds; hint: `postbox consumers set` limits it"
        ));
    }

    let preview = format!("add: consumer {name} gets {after} from now on");
    if past.since.is_some() {
        // The backfill declares the consumer itself, before it copies the events.
        console::notice(&preview);
        let request = BackfillRequest { declaration: Some(options), ..past.request(name) };
        return run_backfill(membership, &request, &past, &change).await;
    }

    if change.is_approved(&mut membership, &preview).await? {
        membership.editor.add(&name, &options).await?;
        console::notice("done: its queue keeps these events for its workers");
    }
    Ok(())
}

pub(super) async fn backfill(
    service: &Service,
    Backfill { name, ignored, past, change }: Backfill,
) -> Result<(), Failure> {
    let membership = change.open(service, &[&name]).await?;
    let request = BackfillRequest { only_ignored: ignored, ..past.request(name) };

    run_backfill(membership, &request, &past, &change).await
}

impl Past {
    fn request(&self, consumer: String) -> BackfillRequest {
        BackfillRequest {
            consumer,
            declaration: None,
            selection: Selection { stream: self.stream.clone(), since: self.since, ..Selection::default() },
            // Events whose ids may have expired from the inbox are left out, with a warning.
            allows_repeats: false,
            allows_late: self.allow_late,
            only_ignored: false,
            reads_archive: false,
            rebuilds: false,
        }
    }
}

pub(super) fn require_past(membership: &Membership<'_>, since: Option<Moment>) -> Result<(), Failure> {
    // The database's time, in microseconds.
    let now = membership.editor.roster.now;

    if since.is_some_and(|since| since.micros(now) > now) {
        return Err(Failure::usage("--since is in the future").remedy("check its time zone"));
    }
    Ok(())
}

async fn run_backfill(
    mut membership: Membership<'_>,
    request: &BackfillRequest,
    past: &Past,
    change: &Change,
) -> Result<(), Failure> {
    let name = &request.consumer;
    require_past(&membership, past.since)?;

    let plan = Box::pin(membership.plan_backfill(request, &mut progress::reporter("counted events", None))).await?;
    if let Some(warning) = plan.left_out(name) {
        console::warning(&warning);
    }

    if plan.applied > 0 && membership.editor.roster.get(name).is_some_and(StoredConsumer::is_removed) {
        let problem = format!(
            "consumer {name} was removed, but its inbox remains, and has {} of these events as applied",
            plan.applied
        );
        return Err(Failure::failed(format!("nothing was changed: {problem}")).remedy(start_again(name)));
    } else if plan.applied > 0 && !request.only_ignored {
        console::notice(&format!(
            "{} events are left out, because {name} has applied them; hint: {}",
            plan.applied,
            start_again(name)
        ));
    }

    require_order(name, plan.late, request.allows_late, &start_again(name))?;

    let preview = format!("backfill: consumer {name} gets {} past events, and is paused meanwhile", plan.missing);
    if change.is_approved(&mut membership, &preview).await? {
        let done = Box::pin(membership.backfill(request, &mut progress::reporter("queued events", Some(plan.missing))))
            .await?;
        console::notice(&format!("done: queued {} events", done.missing));
    }
    Ok(())
}

pub(super) async fn rename(service: &Service, Rename { old, new, allow_late, change }: Rename) -> Result<(), Failure> {
    let names = Vec::from_iter(std::iter::once(&old).chain(&new).map(String::as_str));
    let mut membership = change.open(service, &names).await?;

    let request = RenameRequest { old: old.clone(), new: new.iter().cloned().collect(), allows_late: allow_late };
    let plan = Box::pin(membership.editor.plan_rename(&request)).await?;

    let otherwise =
        "look at the queued events with `postbox events list --state pending`, and correct their aggregates";
    for (name, late) in &plan.late {
        require_order(name, *late, allow_late, otherwise)?;
    }

    let from = plan.from.join(" and ");
    let to = plan.to.join(" and ");
    let events = plan.events;

    let preview = if plan.is_done() {
        format!("rename: consumer {old} has become {to} already; if that command was interrupted, this one finishes it")
    } else if plan.is_split() {
        format!(
            "split: consumer {old} becomes {to}; each gets its inbox, its position, and those of its queued events ({events}) \
             that have that name's types; the stream waits while the inbox is copied"
        )
    } else if plan.is_undo() {
        format!(
            "undo the split: consumers {from} become {to} again, with their queued events ({events}) and their inboxes; the \
             stream waits while the inboxes are copied"
        )
    } else {
        let effect =
            if membership.editor.existing(&to).is_ok() { "is merged into the existing consumer" } else { "becomes" };
        format!(
            "rename: consumer {old} {effect} {to}, with its queued events ({events}), its inbox and its position; the \
             handlers of {old} will not run for those events; the stream waits while the inbox is copied"
        )
    };

    if change.is_approved(&mut membership, &preview).await? {
        Box::pin(membership.editor.rename(&request)).await?;
        console::notice(&format!("done: only workers with the name {} get its events now", plan.to.join(" or ")));
    }
    Ok(())
}

pub(super) async fn set(service: &Service, Set { name, selected, change }: Set) -> Result<(), Failure> {
    let membership = change.open(service, &[&name]).await?;
    set_lists(membership, &name, &selected.lists(), &change).await
}

async fn set_lists(mut membership: Membership<'_>, name: &str, lists: &Lists, change: &Change) -> Result<(), Failure> {
    let plan = membership.editor.plan_set(name, lists).await?;

    let preview = format!("consumer {name} {plan}; {} stored events will not be applied", plan.given_up);
    if change.is_approved(&mut membership, &preview).await? {
        membership.editor.set(name, lists, &plan).await?;
        console::notice("done: the list is changed; a process that starts later adds its own types and topics again");
    }
    Ok(())
}

pub(super) async fn remove(service: &Service, Remove { name, selected, change }: Remove) -> Result<(), Failure> {
    let mut membership = change.open(service, &[&name]).await?;

    let removed = selected.lists();
    if removed != Lists::default() {
        let kept = membership.editor.without(&name, &removed).await?;
        return set_lists(membership, &name, &kept, &change).await;
    }

    let events = membership.editor.plan_remove(&name).await?;

    let preview = format!("remove: consumer {name} gets no more events, and its {events} queued events are deleted");
    if change.is_approved(&mut membership, &preview).await? {
        membership.editor.remove(&name).await?;
        console::notice("done: it comes back if a process declares it again");
    }
    Ok(())
}

pub(super) async fn take_back(service: &Service, TakeBack { allow_late, change }: TakeBack) -> Result<(), Failure> {
    let mut membership = change.open(service, &[]).await?;
    let Some(plan) = membership.plan_take_back().await? else {
        console::notice(
            "nothing to do: the stream already delivers to this database's consumers; hint: if one lacks events, see \
             `postbox consumers backfill --help`",
        );
        return Ok(());
    };
    for line in &plan.lines {
        console::notice(line);
    }
    for (name, late) in &plan.late {
        require_order(name, *late, allow_late, &start_again(name))?;
    }

    let preview = "take back: a relay without a sink can then run the stream, and its broker gets no more events";
    if change.is_approved(&mut membership, preview).await? {
        membership.take_back(console::notice).await?;
        console::notice("done");
    }
    Ok(())
}
