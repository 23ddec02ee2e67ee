//! `postbox receive`: runs the configuration's receivers, and none of its streams.

use super::relay;
use crate::config::Settings;
use crate::failure::Failure;
use crate::service::Service;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Reads the topics of each table [receive.NAME], stores their messages in the consumer's database, and then acknowledges
them. Workers apply them with postbox.take and postbox.complete. Run `postbox migrate` first.

One receiver per consumer is active, and the others stand by. `postbox relay` also runs the receivers of its configuration.

Examples:
  postbox receive
  postbox receive billing --config /etc/postbox.toml")]
pub(crate) struct Args {
    /// Only these consumers
    #[arg(value_name = "CONSUMER")]
    consumers: Vec<String>,
}

pub(crate) fn run(settings: &Settings, args: &Args) -> Result<(), Failure> {
    let service = Service::new(&settings.only_receivers(&args.consumers)?);
    relay::run(&service, &relay::Args::default())
}
