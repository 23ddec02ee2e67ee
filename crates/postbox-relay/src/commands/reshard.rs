//! `postbox reshard`: changes a stream's number of shards while relays and writers keep running.
//!
//! A shard is a subset of the stream's aggregates, chosen by hash. Different relays can serve different shards.

use crate::console;
use crate::failure::Failure;
use crate::service::Service;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Running relays switch to the new shards within seconds. Writers are not affected, and each aggregate's events stay in
order. A multiple of the current number takes effect without waiting for the backlog.

Examples:
  postbox reshard main 4")]
pub(crate) struct Args {
    /// The stream's name, as in `postbox status`
    stream: String,
    /// The new number of shards, 1 to 256
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    shards: u16,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    let Args { stream, shards } = args;
    let before = service.reshard(stream, *shards, &mut console::notice).await?;

    let result = if before == *shards {
        format!("stream {stream} has {shards} shards already")
    } else {
        format!("stream {stream}: {before} shards before, {shards} now; its relays resume within seconds")
    };
    // `label` adds the name of the stream's source, if the configuration has named sources.
    console::notice(&service.settings.label(stream, &result));

    // A relay refuses a stream whose configured number of shards differs from the stored one.
    let configured = service.settings.stream.get(stream).and_then(|section| section.shards);
    if configured.is_some_and(|configured| configured != *shards) {
        console::notice(&format!(
            "set stream.{stream}.shards = {shards}, or remove the key, before you restart a relay"
        ));
    }
    Ok(())
}
