//! `postbox recover`: restarts a stream that has lost its position in a change log.

use super::confirm::Confirm;
use super::events::selection::moment;
use crate::console;
use crate::failure::Failure;
use crate::service::Service;
use postbox_sources::acts::Moment;
use postbox_sources::admin::Resend;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
For the sources `wal`, `mongodb` and `dynamodb`, when a relay's error asks for `postbox recover`.
The command first explains which events can be recovered and which cannot. By default, every row
that still exists is sent again, with the same event id as before.

Examples:
  postbox recover main
  postbox recover main --since 6h --yes")]
pub(crate) struct Args {
    /// The stream's name, as in `postbox status`
    stream: String,
    /// Send only the rows written at or after: 2h (ago), or 2026-12-17T09:00:00Z
    #[arg(long, value_name = "TIME", value_parser = moment)]
    since: Option<Moment>,
    /// Send no existing row, and continue with new events
    #[arg(long, conflicts_with = "since")]
    no_resend: bool,
    #[command(flatten)]
    confirm: Confirm,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    let stream = &args.stream;
    let resend = if args.no_resend { Resend::Nothing } else { args.since.map_or(Resend::All, Resend::Since) };
    let Some(plan) = service.plan_recovery(stream, resend).await? else {
        console::notice(&format!("nothing to do: stream {stream} has not lost its position"));
        return Ok(());
    };

    // The plan is the explanation for the operator. `label` adds the source's name, if the configuration has named sources.
    for line in service.settings.label(stream, &plan).lines() {
        console::notice(line);
    }
    args.confirm.ask("This cannot be undone.")?;

    service.recover(stream, resend).await?;
    let summary = format!("done: stream {stream} continues as soon as a relay runs");
    console::notice(&service.settings.label(stream, &summary));
    Ok(())
}
