//! `postbox init` generates a runnable project: a service, its schema, the relay's configuration, alerts, a runbook and
//! a design document.
//!
//! This file collects the answers and writes the files that `project` renders from the crate's `templates` folder.

mod answers;
mod choices;
mod names;
mod project;
mod prompt;
mod quote;
mod source;
mod templates;

use crate::console;
use crate::failure::Failure;
use answers::Answers;
use choices::{Database, Existing, Language, Order, Sink};
use prompt::{ask, ask_choice};
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The longest `detail-type` that EventBridge accepts.
const EVENTBRIDGE_TYPE_CHARS_MAX: usize = 128;
/// The largest `--volume`, in events per second.
const VOLUME_MAX: u32 = 1_000_000;
/// The longest `--retention`, about ten years.
const RETENTION_HOURS_MAX: u64 = 3_650 * 24;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Prompts for omitted options. Without a terminal, uses the defaults.

Examples:
  postbox init
  postbox init billing --events invoice.issued,invoice.paid --broker kafka --language go
  postbox init fleet --events delivery.begun --broker webhook --volume 20 --order relaxed --retention 30d
  postbox init shop --events OrderPlaced,OrderShipped --broker rabbitmq --existing debezium")]
pub(crate) struct InitArgs {
    /// Directory for the project, which must be new or empty [default: the value of --domain]
    folder: Option<PathBuf>,
    /// Business domain, used as the project's name [default: shop]
    #[arg(long, value_name = "NAME")]
    domain: Option<String>,
    /// Comma-separated event types, such as order.placed or OrderPlaced; the service publishes the first
    #[arg(long, value_name = "EVENTS")]
    events: Option<String>,
    /// Sink that receives the events [default: kafka]
    #[arg(long, visible_alias = "sink", value_enum, ignore_case = true)]
    broker: Option<Sink>,
    /// Peak events per second, for the estimates in DESIGN.md [default: 100]
    #[arg(long, value_name = "N", value_parser = parse_volume)]
    volume: Option<u32>,
    /// What happens to an aggregate's later events when one fails permanently [default: strict]
    #[arg(long, value_enum, ignore_case = true)]
    order: Option<Order>,
    /// How long to keep published events, in days or hours [default: 7d]
    #[arg(long, value_name = "TIME", value_parser = parse_retention)]
    retention: Option<Duration>,
    /// Programming language of the service [default: python]
    #[arg(long, value_enum, ignore_case = true)]
    language: Option<Language>,
    /// Database of the service; source code is generated only for postgres [default: postgres]
    #[arg(long, value_enum, ignore_case = true)]
    database: Option<Database>,
    /// Where the application already writes its events, which decides the recommended source [default: none]
    #[arg(long, value_enum, ignore_case = true)]
    existing: Option<Existing>,
}

pub(crate) fn run(args: &InitArgs) -> Result<(), Failure> {
    let answers = collect_answers(args)?;
    let folder = args.folder.clone().unwrap_or_else(|| names::default_folder(&answers.domain).into());
    if folder.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err(Failure::usage(format!("directory {} is not empty; nothing was written", folder.display()))
            .remedy("choose a new or empty directory with `postbox init FOLDER`"));
    }

    let files = project::files(&answers)?;
    write(&folder, &files)?;

    explain(&answers);
    console::notice(&format!("created {1} files in {0}; start with {0}/README.md", folder.display(), files.len()));
    Ok(())
}

fn write(folder: &Path, files: &[project::File]) -> std::io::Result<()> {
    for file in files {
        let path = folder.join(file.path);
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }

        let mode = if file.is_secret { 0o600 } else { 0o644 };
        let mut output = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        output.write_all(file.text.as_bytes())?;
    }
    Ok(())
}

/// Reports the recommended source, and what the project or this build lacks.
fn explain(answers: &Answers) {
    let (source, reason) = source::recommend(answers.database, answers.existing);
    console::notice(&format!("recommended source: {}, because {reason}", source::describe(source)));
    let aggregates = Vec::from_iter(names::aggregates(&answers.events).iter().map(|aggregate| aggregate.name));
    console::notice(&format!("aggregate types, within which events are ordered: {}", aggregates.join(", ")));

    let sink = answers.sink.name();
    if !project::has_service(answers) {
        console::notice("no service or consumer was generated, because their code needs PostgreSQL");
    } else if !project::has_consumer(answers) {
        console::notice(&format!("no consumer was generated, because `postbox receive` cannot read {sink}"));
    }

    for (feature, is_missing) in [
        (sink, !answers.sink.is_built()),
        ("mysql", answers.database == Database::Mysql && !cfg!(feature = "mysql")),
        ("dynamodb", answers.database == Database::Dynamodb && !cfg!(feature = "dynamodb")),
    ] {
        if is_missing {
            console::notice(&format!("this build lacks {feature}; hint: build the relay with `--features {feature}`"));
        }
    }
}

fn collect_answers(args: &InitArgs) -> Result<Answers, Failure> {
    let domain = args.domain.as_deref().map(names::parse_domain).transpose().map_err(Failure::usage)?;
    let domain = ask(domain, "Project name (business domain)", "shop", names::parse_domain)?;
    let Sink(sink) = ask_choice(args.broker, "Sink that receives the events", "kafka")?;
    let language = ask_choice(args.language, "Language of the service", "python")?;

    let parse_events = |text: &str| parse_events(text, Sink(sink));
    let events = ask(
        args.events.as_deref().map(parse_events).transpose().map_err(Failure::usage)?,
        "Event types, comma-separated",
        if language == Language::Go { "payment.taken" } else { "order.placed" },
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
    let (database, existing) = collect_source_answers(args)?;

    Ok(Answers { domain, events, sink, volume, order, retention, language, database, existing })
}

/// Asks for `--database` and `--existing`. A command line that gives all other options never prompts, so that scripts can
/// omit these two.
fn collect_source_answers(args: &InitArgs) -> Result<(Database, Existing), Failure> {
    let InitArgs { domain, events, broker, volume, order, retention, language, .. } = args;
    let is_scripted = matches!(
        (domain, events, broker, volume, order, retention, language),
        (Some(_), Some(_), Some(_), Some(_), Some(_), Some(_), Some(_))
    );

    let database = args.database.or(is_scripted.then_some(Database::Postgres));
    let database = ask_choice(database, "Database of the service", "postgres")?;

    // DynamoDB has only one source, so the answer would not change the recommendation.
    let skips_prompt = is_scripted || database == Database::Dynamodb;
    let existing = args.existing.or(skips_prompt.then_some(Existing::None));
    let existing = ask_choice(existing, "Where does the application already write its events?", "none")?;
    Ok((database, existing))
}

fn parse_events(text: &str, Sink(sink): Sink) -> Result<Vec<names::EventType>, String> {
    let events = names::parse_events(text)?;
    let too_long = events.iter().find(|event| event.name.chars().count() > EVENTBRIDGE_TYPE_CHARS_MAX);
    match too_long.filter(|_| sink.name() == "eventbridge") {
        Some(event) => Err(format!(
            "event type {:?} is too long for EventBridge; hint: use at most {EVENTBRIDGE_TYPE_CHARS_MAX} characters",
            event.name
        )),
        None => Ok(events),
    }
}

fn parse_volume(text: &str) -> Result<u32, String> {
    // This accepts `10,000` and `10_000`. Other commas stay invalid, so that `1,5` is not read as 15.
    let digits = text.replace(",000", "000").replace('_', "");
    let number = digits.parse::<u32>().ok().filter(|number| (1..=VOLUME_MAX).contains(number));
    number.ok_or_else(|| format!("invalid volume {text:?}; hint: use a number from 1 to {VOLUME_MAX}"))
}

fn parse_retention(text: &str) -> Result<Duration, String> {
    let retention = postbox_input::units::duration(text).map_err(|error| format!("invalid retention: {error}"))?;

    let hours = retention.as_secs() / 3_600;
    if !(1..=RETENTION_HOURS_MAX).contains(&hours) {
        return Err(format!("invalid retention {text:?}; hint: use 1 hour to 3650 days, such as 7d or 36h"));
    }
    Ok(retention)
}
