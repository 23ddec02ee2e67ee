//! `postbox retire`: deletes the progress of a stream that is no longer needed.

use super::confirm::Confirm;
use crate::console;
use crate::failure::Failure;
use crate::service::Service;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
A renamed or removed stream keeps its progress in case it returns. Until you retire it, retention keeps every event that
the stream has not delivered, and its replication slot retains WAL. A slot that postbox created is dropped.

Examples:
  postbox retire old-billing")]
pub(crate) struct Args {
    /// The stream's name, as in `postbox status`
    stream: String,
    #[command(flatten)]
    confirm: Confirm,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    let stream = &args.stream;
    let plan = service.plan_retire(stream).await?;

    let about = if plan.pending_is_estimate { "about " } else { "" };
    let consequence = match &plan.slot {
        None => "retention will no longer wait for it".into(),
        Some(slot) if slot.created_by_postbox => {
            format!("replication slot {} will be dropped, with any further events in it", slot.name)
        }
        Some(slot) => format!(
            "replication slot {0} stays, because postbox did not create it. Unless something else reads it, it retains \
             WAL until you run SELECT pg_drop_replication_slot('{0}')",
            slot.name
        ),
    };

    // `label` prefixes a message with the source's name if the configuration has named sources.
    let database = plan.database;
    args.confirm.ask(&database.label(&format!(
        "Stream {stream} has {about}{} events pending, which it will never deliver. Its progress will be deleted, and \
         {consequence}.",
        plan.pending
    )))?;

    service.retire(plan).await?;
    console::notice(&database.label(&format!("stream {stream} is retired")));
    Ok(())
}
