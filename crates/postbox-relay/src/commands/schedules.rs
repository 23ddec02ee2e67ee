//! `postbox schedules`: lists, adds and removes schedules.

use super::output::{Format, compact_table, print, print_json, report_errors};
use crate::console;
use crate::failure::Failure;
use crate::service::{Partial, Service, StoredSchedule};
use postbox::Schedule;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
When a schedule is due, a relay publishes an ordinary event with the aggregate type `schedule`. Its header `due_at` has the
time. After downtime, there is one event for the latest missed time. Schedules need postbox's own outbox on PostgreSQL or MySQL.

Examples:
  postbox schedules add report --cron '0 3 * * *' --zone Europe/Berlin --type report.due
  postbox schedules list
  postbox schedules remove report")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// List the schedules, with their next times
    #[command(after_help = "Examples:\n  postbox schedules list --json")]
    List(Format),
    /// Add a schedule, or replace the one with this name
    #[command(after_help = "\
Examples:
  postbox schedules add report --cron '0 3 * * *' --zone Europe/Berlin --type report.due
  postbox schedules add sync --cron '*/15 * * * *' --type sync.due --payload '{\"full\": false}'")]
    Add(AddArgs),
    /// Remove a schedule. The events that it has published stay
    #[command(after_help = "Examples:\n  postbox schedules remove report")]
    Remove {
        /// The schedule's name
        name: String,
    },
}

#[derive(Clone, Debug, clap::Args)]
struct AddArgs {
    /// The schedule's name
    name: String,
    /// Five fields: minute, hour, day, month and weekday
    #[arg(long, value_name = "EXPRESSION")]
    cron: String,
    /// The time zone in which the expression is read
    #[arg(long, default_value = "UTC")]
    zone: String,
    /// The type of the events
    #[arg(long = "type", value_name = "TYPE")]
    event_type: String,
    /// The events' payload
    #[arg(long, value_name = "JSON", default_value = "{}", value_parser = json)]
    payload: String,
}

fn json(text: &str) -> Result<String, serde_json::Error> {
    serde_json::from_str::<serde::de::IgnoredAny>(text).map(|_| text.into())
}

pub(crate) async fn run(service: &Service, args: Args) -> Result<(), Failure> {
    match args.command.unwrap_or(Command::List(Format { json: false })) {
        Command::List(format) => list(service, format).await,
        Command::Add(AddArgs { name, cron, zone, event_type, payload }) => {
            let schedule = Schedule::new(name, cron, event_type).zone(zone).json_text(payload);
            print(&table(&service.store_schedule(&schedule).await?))
        }
        Command::Remove { name } => {
            service.remove_schedule(&name).await?;
            print(&format!("schedule {name} is removed\n"))
        }
    }
}

async fn list(service: &Service, format: Format) -> Result<(), Failure> {
    let Partial { value: schedules, errors } = service.schedules().await;

    if format.json {
        print_json(&schedules.iter().map(StoredSchedule::to_json).collect())?;
    } else if !schedules.is_empty() {
        print(&table(&schedules))?;
    } else if errors.is_empty() {
        console::notice("there is no schedule; hint: see `postbox schedules add --help`");
    }
    report_errors(errors)
}

/// `postbox status` prints this too.
pub(super) fn table(schedules: &[StoredSchedule<'_>]) -> String {
    let row = |StoredSchedule { database, status }: &StoredSchedule<'_>| {
        let Schedule { name, cron, zone, event_type, .. } = status.schedule.clone();
        let source = database.name.unwrap_or("-").into();
        let next_at = status.next_at.as_ref().map_or("never".into(), |time| time.replace(".000000", ""));

        vec![name, source, cron, zone, event_type, next_at, status.error.clone().unwrap_or_else(|| "-".into())]
    };

    let rows = Vec::from_iter(schedules.iter().map(row));
    compact_table(&["SCHEDULE", "SOURCE", "CRON", "ZONE", "TYPE", "NEXT", "ERROR"], &["SCHEDULE", "TYPE"], &rows)
}
