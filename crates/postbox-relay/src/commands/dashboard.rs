//! `postbox dashboard`: serves the dashboard and its API without a relay.

use crate::config::{Listen, Settings};
use crate::console::Console;
use crate::dashboard::Dashboard;
use crate::failure::Failure;
use crate::signals::Signals;
use std::sync::Arc;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Reads the tables, so it works whether or not a relay is running. The [dashboard] table configures it. An address other
than loopback needs dashboard.token.

Examples:
  postbox dashboard
  postbox dashboard --payloads
  POSTBOX__DASHBOARD__TOKEN=$(openssl rand -hex 24) postbox dashboard --listen 0.0.0.0:7677")]
pub(crate) struct Args {
    /// The address to listen on, instead of dashboard.listen
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<std::net::SocketAddr>,
    /// Show payloads and whole errors, as dashboard.payloads does
    #[arg(long)]
    payloads: bool,
}

pub(crate) async fn run(settings: &Settings, args: &Args) -> Result<(), Failure> {
    let console = Console::new(settings)?;
    let mut signals = Signals::new()?;

    let mut section = settings.dashboard.clone().unwrap_or_default();
    // `listen = "off"` applies only to the relays that share the configuration file.
    section.listen = args.listen.map(Listen::At).or(section.listen.filter(|listen| *listen != Listen::Off));
    section.payloads |= args.payloads;

    // No relay runs in this process, so the list of its monitors is empty.
    let dashboard = Dashboard::start(settings, Some(&section), Arc::default())?;

    console.notice("Ctrl-C stops the dashboard");
    signals.next().await;
    drop(dashboard);
    Ok(())
}
