//! Parses the command line and dispatches to a command. Each command's module defines its own arguments and help.
//!
//! With `[tenants]`, each tenant has an outbox of its own, so a command may run once for each. `postbox run` starts this
//! binary again as its relay and as its application's launcher, and `run_role` tells those processes apart.

mod help;

use crate::commands::run::Role;
use crate::commands::scope::Scoped;
use crate::commands::tenants::Reach;
use crate::commands::{
    allow_sink, check, completions, config, consumers, dashboard, events, import, init, man, pause, publish, rebase,
    receive, reconcile, recover, register, relay, repair, reset_copy, reshard, retire, run, schedules, schema, seek,
    setup, status, tenants, trace, verify,
};
use crate::config::{LogFormat, Settings, log_format};
use crate::console;
use crate::failure::Failure;
use crate::service::{ErrorKind, Service, with_stored_consumers};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use std::path::PathBuf;
use std::process::ExitCode;

const AFTER_HELP: &str = "\
Configuration comes from postbox.toml in the working directory, or from the file that --config or POSTBOX_CONFIG names.
Variables of the form POSTBOX__SECTION__KEY override it. DATABASE_URL applies if no key names the database.
`postbox config default` lists all keys.

Exit codes:
  0    Success. For `relay`: stopped by a signal or, with --once, nothing is left to deliver.
  1    The command failed, or its result could not be printed. See stderr.
  2    The command line or the configuration is invalid. Nothing was changed.
  3    `check` found a problem outside the configuration, `trace` or `events` found no matching event,
       `schema check` found an incompatible change, a check of `verify` failed, `reconcile` found missing events,
       or `relay --once` left events undelivered.
  4    `verify` could not verify a check, or `reconcile` some events.
  128+ Ended immediately by a second Ctrl-C (130), a second SIGTERM (143), or a closed terminal (129).
       The next relay resends the events that were in flight.
Once `run` has started its application, it exits with the application's code.

Examples:
  postbox run --setup -- python app.py
  postbox relay --demo     # generate orders and print their events
  postbox check            # verify the database and the sinks
  DATABASE_URL=postgres://me@db/shop postbox setup";

/// Delivers committed events from your database to your handlers and brokers
#[derive(Debug, Parser)]
#[command(name = "postbox", version, after_help = AFTER_HELP, disable_help_subcommand = true, max_term_width = 120)]
#[command(long_version = env!("RELAY_LONG_VERSION"))] // set by build.rs
pub struct Cli {
    /// Configuration file
    #[arg(long, global = true, value_name = "FILE", display_order = 100)]
    config: Option<PathBuf>,
    #[command(flatten)]
    selection: tenants::Selection,
    /// Set by `postbox run` in the processes that it starts
    #[arg(long, hide = true)]
    run_role: Option<Role>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Run the relay beside an application, as one unit
    Run(run::Args),
    /// Run the relay until a signal stops it
    Relay(relay::Args),
    /// Move messages from a broker into a queue in the consumer's database
    Receive(receive::Args),
    /// Generate a starter project with a service, schema, relay configuration, alerts and runbook
    Init(init::InitArgs),
    /// Translate another relay's configuration into a postbox.toml
    #[command(subcommand)]
    Import(import::Command),
    /// Install or upgrade the outbox, the queue and the other parts of the schema
    #[command(visible_alias = "migrate")]
    Setup(setup::Args),
    /// Write one event in its own transaction
    Publish(publish::Args),
    /// Show each stream's and consumer's lag and its pending, failing and dead events
    Status(status::Args),
    /// Test the configuration, databases and sinks, and explain how to fix each problem
    Check(check::Args),
    /// Show when an event was written, published, received and applied
    Trace(trace::Args),
    /// List, inspect, retry, discard, replay or erase events
    #[command(subcommand)]
    Events(events::Command),
    /// List, add, rename or remove the consumers that the database stores
    Consumers(consumers::Args),
    /// List, add or remove the schedules, by which the relay publishes events at regular times
    Schedules(Scoped<schedules::Args>),
    /// Stop a stream's deliveries, or a consumer's workers, until it is resumed
    #[command(after_help = pause::PAUSE_HELP)]
    Pause(Scoped<pause::Args>),
    /// Continue a paused stream or consumer
    #[command(after_help = pause::RESUME_HELP)]
    Resume(Scoped<pause::Args>),
    /// Move a consumer to a time, or to the start or the end of its topics
    Seek(Scoped<seek::Args>),
    /// Serve the web dashboard and its JSON API, without a relay
    Dashboard(dashboard::Args),
    /// Test the delivery guarantees on your own database and broker, in a scratch schema
    Verify(verify::Args),
    /// Find the published events that the destination does not have, and resend them
    Reconcile(Scoped<reconcile::Args>),
    /// Let a stream deliver to the configured sink, after it has had another one
    AllowSink(allow_sink::Args),
    /// Change a stream's number of shards (PostgreSQL)
    Reshard(Scoped<reshard::Args>),
    /// Resume an outbox after a restore, copy or blue/green switch
    Rebase(Scoped<rebase::Args>),
    /// Delete the events that a copy of a database has inherited, to use it for staging
    ResetCopy(Scoped<reset_copy::Args>),
    /// Restart a stream that has lost its replication slot or its position in MongoDB's or DynamoDB's change log
    Recover(Scoped<recover::Args>),
    /// Recreate dropped tables, and undo changes to the outbox that would make relays skip events
    Repair(Scoped<repair::Args>),
    /// Delete the progress of a removed stream, so that retention no longer waits for it
    Retire(Scoped<retire::Args>),
    /// Check JSON Schemas of events for compatibility, or register schemas
    #[command(subcommand)]
    Schema(schema::Command),
    /// Print the default or the effective configuration
    #[command(subcommand)]
    Config(config::Command),
    /// Print the completion script for a shell
    Completions(completions::Args),
    /// Write the manual pages into a folder
    Man(man::Args),
}

/// Runs the `postbox` command line with this process's arguments and environment.
pub fn main() -> ExitCode {
    // An invalid environment is reported later, when the command reads it again.
    let format = log_format(config_argument().as_deref(), &config::environment().unwrap_or_default());
    console::set_format(format);

    let outcome = match parse_arguments() {
        Ok(cli) => cli.run(),
        // clap would print plain text into a JSON log. Its help and version go to stdout, and stay as they are.
        Err(error) if error.use_stderr() && format == LogFormat::Json => {
            Err(Failure::usage(error.to_string().trim_end()))
        }
        Err(error) => error.exit(),
    };
    let code = outcome.unwrap_or_else(|failure| failure.report());

    console::flush();
    code
}

/// All commands and options, with the layout of their help.
pub(crate) fn definition() -> clap::Command {
    help::grouped_by_task(Cli::command())
}

fn parse_arguments() -> Result<Cli, clap::Error> {
    let matches = definition().try_get_matches()?;
    Cli::from_arg_matches(&matches)
}

/// The value of `--config`. It is needed before parsing, whose own messages already have the configured format.
fn config_argument() -> Option<PathBuf> {
    // The arguments after `--` belong to the application of `postbox run`.
    let mut arguments = std::env::args_os().take_while(|argument| argument != "--");
    while let Some(argument) = arguments.next() {
        match argument.to_str().and_then(|text| text.strip_prefix("--config")) {
            Some("") => return arguments.next().map(PathBuf::from),
            Some(rest) if rest.starts_with('=') => return Some(rest[1..].into()),
            _ => {}
        }
    }
    None
}

impl Cli {
    fn run(self) -> Result<ExitCode, Failure> {
        let file = self.config.as_deref();
        match &self.command {
            Command::Config(config::Command::Default) => config::print_default(),
            Command::Config(config::Command::Print) => config::print_effective(file, &config::environment()?),
            Command::Schema(schema::Command::Check(args)) => schema::check(args),
            Command::Import(import::Command::Debezium(args)) => import::debezium(args, &config::environment()?),
            Command::Completions(args) => completions::run(Cli::command(), args),
            Command::Man(args) => man::run(Cli::command(), args),
            Command::Init(args) => init::run(args),
            Command::Run(_) if self.run_role.is_none() => return block_on(run::supervisor::run()),
            Command::Run(args) if self.run_role == Some(Role::Launcher) => return Ok(run::launcher::run(args)),
            _ => return self.run_for_selection(&config::load(file, &config::environment()?)?),
        }?;
        Ok(ExitCode::SUCCESS)
    }

    /// Runs the command on the configuration as a whole, for one tenant, or for each.
    fn run_for_selection(&self, settings: &Settings) -> Result<ExitCode, Failure> {
        let tenants::Selection { tenant, all_tenants } = &self.selection;
        let run = |settings: &Settings| {
            let completed = self.command.settings_with_consumers(settings)?;
            self.command.clone().run(completed.as_ref().unwrap_or(settings))
        };

        if let Some(name) = tenant {
            return run(&block_on(tenants::select(settings, name))?);
        }
        if settings.tenants.is_none() && !all_tenants {
            return run(settings);
        }

        match self.command.reach() {
            _ if matches!(self.command, Command::ResetCopy(_)) => {
                Err(Failure::usage("reset-copy deletes the events of one tenant at a time").remedy("use --tenant NAME"))
            }
            // Without `[tenants]`, only `--all-tenants` gets this far, and must not be silently ignored.
            Reach::Whole if settings.tenants.is_some() => run(settings),
            Reach::Named { .. } if !all_tenants => {
                Err(Failure::usage("the configuration has tenants, and none is selected")
                    .remedy("add --tenant NAME, or --all-tenants"))
            }
            _ if std::env::args_os().any(|argument| argument == "--json") => {
                Err(Failure::usage("--json would print one document per tenant, without the tenants' names")
                    .remedy("use --tenant NAME; `postbox status --json` lists the tenants"))
            }
            reach => tenants::for_each(&block_on(tenants::list(settings))?, reach, run),
        }
    }
}

impl Command {
    /// What the command does with `[tenants]` if no option selects a tenant.
    ///
    /// A `Whole` command runs once and handles the tenants itself. `Each` runs once per tenant. `Named` requires
    /// `--tenant` or `--all-tenants`, and with `is_search`, finding nothing in one tenant is no failure.
    fn reach(&self) -> Reach {
        match self {
            Command::Relay(args) if args.is_once() => Reach::Each,
            Command::Setup(args) if !args.is_printed() => Reach::Each,
            Command::Run(_)
            | Command::Relay(_)
            | Command::Receive(_)
            | Command::Status(_)
            | Command::Check(_)
            | Command::Dashboard(_) => Reach::Whole,
            Command::Events(_) | Command::Trace(_) => Reach::Named { is_search: true },
            _ => Reach::Named { is_search: false },
        }
    }

    /// The settings plus the consumers that the databases store. `None` means that `settings` applies as it is.
    fn settings_with_consumers(&self, settings: &Settings) -> Result<Option<Settings>, Failure> {
        if !self.concerns_consumers() {
            return Ok(None);
        }

        let found = block_on(async { Ok(with_stored_consumers(settings).await) })?;
        let Err(error) = found else { return Ok(found?) };

        match self {
            // An erasure must not report success without having searched the queues.
            Command::Events(events::Command::Erase(_)) => Err(error.into()),
            // Consumers that cannot be read must not count as none.
            Command::Events(events::Command::Replay { options, .. }) if options.protects_order() => Err(error.into()),
            // These lead to the migration, which a damaged or copied database may need first.
            Command::Check(_) | Command::Repair(_) | Command::Rebase(_) => Ok(None),
            // The result would leave out the stored consumers.
            _ if error.kind == ErrorKind::OutdatedQueue => Err(error.into()),
            // The other commands continue, and report the database's error themselves.
            _ => Ok(None),
        }
    }

    /// Whether the command shows or changes consumers, and so needs to know the stored ones. A relay and the dashboard
    /// find them by themselves.
    fn concerns_consumers(&self) -> bool {
        matches!(
            self,
            Command::Status(_)
                | Command::Check(_)
                | Command::Trace(_)
                | Command::Events(_)
                | Command::Pause(_)
                | Command::Resume(_)
                | Command::Reconcile(_)
                | Command::Rebase(_)
                | Command::Repair(_)
        )
    }

    /// Runs a command that needs the configuration.
    fn run(self, settings: &Settings) -> Result<ExitCode, Failure> {
        let service = || Service::new(settings);
        // For the commands that expect the database to exist already. It prints a note if no database is configured and the
        // default SQLite file is missing, which usually means that `DATABASE_URL` was forgotten.
        let existing = || {
            config::note_missing_url(settings);
            service()
        };

        // `narrow` keeps only the sources that `--source` names.
        match self {
            Command::Schema(schema::Command::Register(args)) => block_on(register::run(&service(), args)),
            Command::Run(args) => run::relay::run(settings, &args),
            Command::Relay(args) => relay::run(&service(), &args),
            Command::Receive(args) => receive::run(settings, &args),
            Command::Events(command) => block_on(events::run(existing(), command)),
            Command::Consumers(args) => block_on(consumers::run(&existing(), args)),
            Command::Setup(args) => block_on(setup::run(&service(), &args)),
            Command::Publish(args) => block_on(publish::run(&existing(), &args)),
            Command::Status(args) => block_on(status::run(&existing(), &args)),
            Command::Check(args) => {
                if config::lacks_default_file(settings) {
                    config::require_database(settings)?;
                }
                block_on(check::run(&existing(), &args))
            }
            Command::Schedules(scoped) => block_on(schedules::run(&scoped.narrow(existing())?, scoped.args)),
            Command::Trace(args) => block_on(trace::run(&existing(), &args)),
            Command::AllowSink(args) => block_on(allow_sink::run(&existing(), &args)),
            Command::Reshard(scoped) => block_on(reshard::run(&scoped.narrow(existing())?, &scoped.args)),
            Command::Rebase(scoped) => block_on(rebase::run(&scoped.narrow(existing())?, &scoped.args)),
            Command::ResetCopy(scoped) => block_on(reset_copy::run(&scoped.narrow(existing())?, scoped.args)),
            Command::Recover(scoped) => block_on(recover::run(&scoped.narrow(existing())?, &scoped.args)),
            Command::Repair(scoped) => block_on(repair::run(&scoped.narrow(existing())?, &scoped.args)),
            Command::Retire(scoped) => block_on(retire::run(&scoped.narrow(existing())?, &scoped.args)),
            // The last argument says whether to pause.
            Command::Pause(scoped) => block_on(pause::run(&scoped.narrow(existing())?, scoped.args, true)),
            Command::Resume(scoped) => block_on(pause::run(&scoped.narrow(existing())?, scoped.args, false)),
            Command::Seek(scoped) => block_on(seek::run(&scoped.narrow(existing())?, scoped.args)),
            Command::Dashboard(args) => block_on(dashboard::run(&existing().settings, &args)),
            Command::Reconcile(scoped) => {
                // The narrowed service selects the streams. The full one is needed because the consumer may be in
                // another source.
                return block_on(reconcile::run(&existing(), &scoped.narrow(service())?, &scoped.args));
            }
            Command::Verify(args) => return block_on(verify::run(&service(), &args)),
            Command::Config(_)
            | Command::Schema(schema::Command::Check(_))
            | Command::Import(_)
            | Command::Completions(_)
            | Command::Man(_)
            | Command::Init(_) => unreachable!("these commands run without a loaded configuration"),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

fn block_on<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_shows_an_example() {
        for command in Cli::command().get_subcommands() {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("Examples:\n  "), "{}", command.get_name());
            assert!(help.contains(&format!("postbox {}", command.get_name())), "{}", command.get_name());
        }
    }
}
