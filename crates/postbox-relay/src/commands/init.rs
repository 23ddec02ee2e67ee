//! `postbox init` generates a runnable project: a service, its schema, the relay's configuration, alerts, a runbook and
//! a design document.
//!
//! This file collects the answers and writes the files that `project` renders. Everything specific to a sink is in
//! `starters`.

mod answers;
mod choices;
mod design;
mod project;
mod prompt;
mod readme;
mod service;
mod starters;
mod words;

use crate::console;
use crate::failure::Failure;
use answers::Answers;
use choices::{Language, Order};
use prompt::{ask, ask_choice};
use starters::Starter;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, clap::Args)]
#[command(after_help = after_help())]
pub(crate) struct InitArgs {
    /// Directory for the project, which must be new or empty [default: the value of --domain]
    folder: Option<PathBuf>,
    /// Business domain, used as the project's name [default: shop]
    #[arg(long, value_name = "NAME")]
    domain: Option<String>,
    /// Comma-separated event types, each as AGGREGATE.WHAT_HAPPENED; the service publishes the first
    #[arg(long, value_name = "EVENTS")]
    events: Option<String>,
    #[arg(long, value_enum, help = format!("Sink that receives the events [default: {}]", starters::ALL[0].name))]
    broker: Option<&'static Starter>,
    /// Peak events per second, for the estimates in DESIGN.md [default: 100]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    volume: Option<u32>,
    /// What happens to an aggregate's later events when one fails permanently [default: strict]
    #[arg(long, value_enum)]
    order: Option<Order>,
    /// How long to keep published events, in days or hours [default: 7d]
    #[arg(long, value_name = "TIME", value_parser = parse_retention)]
    retention: Option<Duration>,
    /// Programming language of the service [default: python]
    #[arg(long, value_enum)]
    language: Option<Language>,
}

fn after_help() -> String {
    let examples: Vec<&str> = starters::ALL.iter().map(|starter| starter.help_example).collect();
    format!(
        "Prompts for omitted options. Without a terminal, uses the defaults.\n\nExamples:\n  postbox init\n  {}",
        examples.join("\n  ")
    )
}

pub(crate) fn run(args: &InitArgs) -> Result<(), Failure> {
    let answers = collect_answers(args)?;
    let folder = args.folder.clone().unwrap_or_else(|| answers.domain.clone().into());
    if folder.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err(Failure::usage(format!("directory {} is not empty; nothing was written", folder.display()))
            .remedy("choose a new or empty directory with `postbox init FOLDER`"));
    }
    let files = project::files(&answers)?;
    write(&folder, &files, answers.starter)?;
    console::notice(&format!("created {1} files in {0}; start with {0}/README.md", folder.display(), files.len()));
    Ok(())
}

fn write(folder: &Path, files: &[(String, String)], starter: &Starter) -> std::io::Result<()> {
    for (name, text) in files {
        let is_secret = starter.secrets.iter().any(|secret| secret.file == name);
        let (path, mode) = (folder.join(name), if is_secret { 0o600 } else { 0o644 });
        path.parent().map(std::fs::create_dir_all).transpose()?;
        let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
        file?.write_all(text.as_bytes())?;
    }
    Ok(())
}

fn collect_answers(args: &InitArgs) -> Result<Answers, Failure> {
    let domain = args.domain.as_deref().map(parse_domain).transpose().map_err(Failure::usage)?;
    let domain = ask(domain, "Project name (business domain)", "shop", parse_domain)?;
    let starter = ask_choice(args.broker, "Sink that receives the events", starters::ALL[0].name)?;
    let language = ask_choice(args.language, "Language of the service", "python")?;
    let parse_events = |text: &str| service::parse_events(text, language, starter);
    let events = ask(
        args.events.as_deref().map(parse_events).transpose().map_err(Failure::usage)?,
        "Event types, comma-separated, each as AGGREGATE.WHAT_HAPPENED",
        service::default_event(language),
        parse_events,
    )?;
    let volume = ask(args.volume, "Peak events per second", "100", parse_volume)?;
    let order = ask(
        args.order,
        "If an event fails permanently, should its aggregate's later events wait (strict) or continue (relaxed)?",
        "strict",
        prompt::parse_choice,
    )?;
    let retention = ask(args.retention, "How long to keep published events", "7d", parse_retention)?;
    Ok(Answers { domain, events, starter, volume, order, retention, language })
}

/// The domain is also the default directory, so it must be a plain file name.
fn parse_domain(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_alphanumeric() || "-_ ".contains(c);
    if text.starts_with(char::is_alphanumeric) && text.chars().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "invalid domain {text:?}; hint: start with a letter or digit, and use only letters, digits, spaces, `-` and `_`"
    ))
}

fn parse_volume(text: &str) -> Result<u32, String> {
    let number = text.parse().ok().filter(|number| (1..=1_000_000).contains(number));
    number.ok_or_else(|| format!("invalid volume {text:?}; hint: use a number from 1 to 1000000"))
}

fn parse_retention(text: &str) -> Result<Duration, String> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    match (number.parse::<u64>(), unit) {
        (Ok(days @ 1..=3_650), "d") => Ok(Duration::from_secs(days * 86_400)),
        (Ok(hours @ 1..=3_650), "h") => Ok(Duration::from_secs(hours * 3_600)),
        _ => Err(format!("invalid retention {text:?}; hint: use 1 to 3650 days or hours, such as 7d or 36h")),
    }
}
