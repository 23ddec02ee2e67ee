//! `postbox consumers rebuild`: previews the rebuild, stops the consumer, and lets the operator empty its tables.

use super::Rebuild;
use super::change::require_past;
use crate::commands::progress;
use crate::console;
use crate::failure::Failure;
use crate::service::Service;
use postbox_queue::internal::advice::shell_quote;
use postbox_queue::internal::{BackfillRequest, Options};
use postbox_sources::acts::Selection;

pub(super) async fn run(
    service: &Service,
    Rebuild { name, since, allow_repeats, change }: Rebuild,
) -> Result<(), Failure> {
    let mut membership = change.open(service, &[&name]).await?;
    require_past(&membership, Some(since))?;

    let is_removed = membership.editor.existing(&name)?.is_removed();
    let request = BackfillRequest {
        consumer: name.clone(),
        declaration: is_removed.then(|| vec![Options::default()]),
        selection: Selection { since: Some(since), ..Selection::default() },
        allows_repeats: allow_repeats,
        allows_late: true,
        only_ignored: false,
        reads_archive: false,
        rebuilds: true,
    };

    membership.editor.require_rebuildable(&request).await?;
    let plan = Box::pin(membership.plan_backfill(&request, &mut progress::reporter("counted events", None))).await?;

    if change.confirm.yes && !change.dry_run {
        membership.editor.require_paused(&name).await?;
    }
    if membership.editor.existing(&name)?.broker().is_some() {
        console::warning(
            "only the events of this configuration's outbox come again, and none that other services have published",
        );
    }

    let preview = format!(
        "rebuild: consumer {name} gets {} past events, and is paused meanwhile; for the {} that it has applied before, \
         its handlers publish nothing, and those without a transaction are not called",
        plan.missing, plan.repeats
    );
    if !change.is_approved(&mut membership, &preview).await? {
        return Ok(());
    }

    let was_stopped = membership.editor.stop_for_rebuild(&name).await?;
    let notice = match change.confirm.yes {
        true => format!("consumer {name} is paused, and no handler runs; --yes says that its tables are empty"),
        false => format!("consumer {name} is paused, and no handler runs; empty its tables now, and then continue"),
    };
    let answer = change.confirm.ask(&notice);

    // The server may have closed the connection during the prompt.
    membership.editor.reconnect().await?;

    if answer.is_err() {
        if !was_stopped {
            membership.editor.cancel_rebuild(&name).await?;
        }

        let hint = format!(
            "repeat the command; only if its tables are untouched, run `postbox resume {}`",
            shell_quote(&name)
        );
        return Err(Failure::failed(format!("consumer {name} is paused, and was not rebuilt")).remedy(hint));
    }

    let done =
        Box::pin(membership.backfill(&request, &mut progress::reporter("queued events", Some(plan.missing)))).await?;
    console::notice(&format!("done: queued {} events", done.missing));
    Ok(())
}
