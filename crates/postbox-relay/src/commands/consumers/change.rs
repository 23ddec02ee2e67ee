//! The subcommands of `postbox consumers` that change something. Each prints a preview, and asks for confirmation.
//!
//! A `Membership` is the connection to one database's list of consumers. A *backfill* copies past events from the outbox
//! into one consumer's queue. A *take-back* lets the relay fill the queues directly again, after it has delivered to a
//! broker.

use super::{Add, Backfill, Change, Past, Remove, Rename};
use crate::failure::Failure;
use crate::service::{BackfillRequest, Membership, Service};
use crate::{console, identity};
use postbox_sources::acts::Selection;
use postbox_sources::internal::queue::{Names, Options};

impl Change {
    async fn open<'a>(&self, service: &'a Service, consumers: &[&str]) -> Result<Membership<'a>, Failure> {
        Ok(service.membership(self.source.as_deref(), consumers, identity::operator(), self.why.clone()).await?)
    }

    /// Returns false for a dry run.
    async fn is_approved(&self, membership: &mut Membership<'_>, preview: &str) -> Result<bool, Failure> {
        let preview = membership.database.label(preview);
        if self.dry_run {
            console::notice(&preview);
            console::notice("dry run: nothing was changed");
            return Ok(false);
        }

        self.confirm.ask(&preview)?;
        // The server may have closed the connection during the prompt.
        membership.reconnect().await?;
        Ok(true)
    }
}

pub(super) async fn add(service: &Service, Add { name, types, topics, past, change }: Add) -> Result<(), Failure> {
    let topics = Vec::from_iter(topics.iter().map(|topic| topic.trim().to_owned()));
    let options = Options { event_types: Names::of(&types), topics: Names::of(&topics), ..Options::default() };

    let mut membership = change.open(service, &[&name]).await?;
    membership.plan_add(&name, &options).await?;

    if past.since.is_some() {
        // The backfill declares the consumer itself, before it copies the events.
        let request = BackfillRequest { declaration: Some(options), ..past.request(name) };
        return run_backfill(membership, &request, &past, &change).await;
    }

    let events = if types.is_empty() { "the events".into() } else { format!("the events of {}", types.join(", ")) };
    if change.is_approved(&mut membership, &format!("add: consumer {name} gets {events} from now on")).await? {
        membership.add(&name, &options).await?;
        console::notice("done: its queue fills until a worker takes the events");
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
            only_ignored: false,
        }
    }
}

async fn run_backfill(
    mut membership: Membership<'_>,
    request: &BackfillRequest,
    past: &Past,
    change: &Change,
) -> Result<(), Failure> {
    let name = &request.consumer;
    // The database's time, in microseconds.
    let now = membership.roster.now;
    if past.since.is_some_and(|since| since.micros(now) > now) {
        return Err(Failure::usage("--since is in the future").remedy("check its time zone"));
    }

    let plan = Box::pin(membership.plan_backfill(request)).await?;
    if let Some(warning) = plan.left_out(name) {
        console::warning(&warning);
    }

    // An event is late if the consumer has applied a newer one of its aggregate. That is expected of events that the
    // consumer has ignored because of their type.
    let allows_late = past.allow_late || request.only_ignored;
    if plan.late > 0 && !allows_late {
        return Err(Failure::failed(format!("nothing was changed: {}", plan.lateness(name))).remedy(
            "if its handlers tolerate that, add --allow-late; otherwise clear its data, and start it under a new name \
             with `postbox consumers add NAME --since TIME`",
        ));
    } else if plan.late > 0 {
        console::warning(&plan.lateness(name));
    }

    let preview = format!("backfill: consumer {name} gets {} past events, and is paused meanwhile", plan.missing.len());
    if change.is_approved(&mut membership, &preview).await? {
        let done = Box::pin(membership.backfill(request)).await?;
        // Workers may have applied newer events since the preview.
        if done.late > plan.late {
            console::warning(&done.lateness(name));
        }
        console::notice(&format!("done: queued {} events", done.missing.len()));
    }
    Ok(())
}

pub(super) async fn rename(service: &Service, Rename { old, new, change }: Rename) -> Result<(), Failure> {
    let mut membership = change.open(service, &[&old, &new]).await?;
    let events = membership.plan_rename(&old, &new).await?;

    let effect = if membership.existing(&new).is_ok() { "is merged into the existing consumer" } else { "becomes" };
    let preview = format!(
        "rename: consumer {old} {effect} {new}, with {events} queued events, its inbox and its position; the \
         stream waits while the inbox is copied"
    );
    if change.is_approved(&mut membership, &preview).await? {
        membership.rename(&old, &new).await?;
        console::notice(&format!("done: only workers with the name {new} get its events now"));
    }
    Ok(())
}

pub(super) async fn remove(service: &Service, Remove { name, change }: Remove) -> Result<(), Failure> {
    let mut membership = change.open(service, &[&name]).await?;
    let events = membership.plan_remove(&name).await?;

    let preview = format!("remove: consumer {name} gets no more events, and its {events} queued events are deleted");
    if change.is_approved(&mut membership, &preview).await? {
        membership.remove(&name).await?;
        console::notice("done: it comes back if a process declares it again");
    }
    Ok(())
}

pub(super) async fn take_back(service: &Service, change: Change) -> Result<(), Failure> {
    let mut membership = change.open(service, &[]).await?;
    let Some(lines) = membership.plan_take_back().await? else {
        console::notice("nothing to do: the stream already delivers to this database's consumers");
        return Ok(());
    };
    for line in &lines {
        console::notice(line);
    }

    let preview = "take back: a relay without a sink can then run the stream, and its broker gets no more events";
    if change.is_approved(&mut membership, preview).await? {
        membership.take_back(console::notice).await?;
        console::notice("done");
    }
    Ok(())
}
