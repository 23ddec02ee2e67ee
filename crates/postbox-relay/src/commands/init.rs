//! `postbox init`: a folder to start from, with a service, its database, the relay's configuration, alarms, what to do about
//! them, and the reasons for all of it. What it writes runs as it is.

mod design;
mod service;

use crate::config::show_duration;
use crate::console;
use crate::failure::Failure;
use postbox_sources::Location;
use std::fs::OpenOptions;
use std::io::{IsTerminal, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The key of the webhooks' signatures.
const SECRET: &str = "webhook.secret";
/// How long the inbox remembers by itself.
const INBOX_RETENTION: Duration = Duration::from_secs(30 * 86_400);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Broker {
    Kafka,
    /// Signed HTTP requests, without a broker
    Webhook,
}

/// What becomes of the later events of an aggregate when one is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Order {
    /// They wait: no consumer ever sees a gap
    Strict,
    /// They go on: no aggregate ever stands still
    Relaxed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Language {
    Go,
    Java,
    Python,
    Rust,
    Typescript,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Prompts for omitted options. Without a terminal, uses the defaults.

Examples:
  postbox init
  postbox init billing --events invoice.issued,invoice.paid --broker kafka --language go
  postbox init fleet --events delivery.begun --broker webhook --volume 20 --order relaxed --retention 30d")]
pub(crate) struct InitArgs {
    /// A new or empty one [default: as the domain is called]
    folder: Option<PathBuf>,
    /// What the events are about
    #[arg(long, value_name = "NAME")]
    domain: Option<String>,
    /// AGGREGATE.WHAT_HAPPENED, with commas between them; the service writes the first
    #[arg(long, value_name = "EVENTS")]
    events: Option<String>,
    /// Where events go
    #[arg(long, value_enum)]
    broker: Option<Broker>,
    /// Events a second, at the busiest time
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    volume: Option<u32>,
    /// What the later events of an aggregate do when one fails for good
    #[arg(long, value_enum)]
    order: Option<Order>,
    /// For how long published events are kept
    #[arg(long, value_name = "TIME", value_parser = duration)]
    retention: Option<std::time::Duration>,
    /// Of the service
    #[arg(long, value_enum)]
    language: Option<Language>,
}

/// All that was asked or told.
struct Answers {
    domain: String,
    /// `AGGREGATE.WHAT_HAPPENED`; the first is what the service writes.
    events: Vec<String>,
    broker: Broker,
    /// Events per second at the busiest time.
    volume: u32,
    order: Order,
    retention: Duration,
    language: Language,
}

pub(crate) fn run(args: &InitArgs) -> Result<(), Failure> {
    let answers = ask(args)?;
    let folder = args.folder.clone().unwrap_or_else(|| answers.domain.clone().into());
    if folder.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err(Failure::usage(format!("{} has files in it; nothing was written", folder.display()))
            .remedy("name a new folder: postbox init FOLDER"));
    }
    let mut files = service::files(&answers)?;
    let mut add = |name: &str, text| files.push((name.to_owned(), text));
    add("schema.sql", schema(&answers)?);
    add("postbox.toml", configuration(&answers));
    add("DESIGN.md", design::document(&answers));
    add("README.md", design::first_steps(&answers));
    add("alerts.yml", alerts(&answers));
    add("RUNBOOK.md", without_links(include_str!("../../../../docs/guide/recovery.md")));
    if answers.broker == Broker::Webhook {
        add(SECRET, secret()?);
    }
    add(".gitignore", format!("{SECRET}\n.venv\nnode_modules\ntarget\n"));
    write(&folder, &files)?;
    console::notice(&format!("{} has {} files; next: {0}/README.md", folder.display(), files.len()));
    Ok(())
}

fn write(folder: &Path, files: &[(String, String)]) -> std::io::Result<()> {
    for (name, text) in files {
        let (path, mode) = (folder.join(name), if name == SECRET { 0o600 } else { 0o644 });
        path.parent().map(std::fs::create_dir_all).transpose()?;
        let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
        file?.write_all(text.as_bytes())?;
    }
    Ok(())
}

/// What no flag says is asked on a terminal, and is as by default elsewhere.
fn ask(args: &InitArgs) -> Result<Answers, Failure> {
    let domain = answer(
        args.domain.as_deref().map(name).transpose().map_err(Failure::usage)?,
        "What is it about?",
        "shop",
        name,
    )?;
    let broker = answer(args.broker, "Where do events go: kafka or webhook?", "kafka", choice)?;
    let language = answer(args.language, "Which language: go, java, python, rust or typescript?", "python", choice)?;
    let read = |text: &str| service::events(text, language, broker);
    let given = args.events.as_deref().map(read).transpose().map_err(Failure::usage)?;
    let events = answer(given, "Which events, as AGGREGATE.WHAT_HAPPENED?", service::proposal(language), read)?;
    let volume = answer(args.volume, "How many events a second, at the busiest time?", "100", |text| {
        let number = text.parse().ok().filter(|number| (1..=1_000_000).contains(number));
        number.ok_or_else(|| "write a number from 1 to 1000000".to_owned())
    })?;
    let order = answer(
        args.order,
        "When an event fails for good, do the later ones of its aggregate wait (strict) or go on (relaxed)?",
        "strict",
        choice,
    )?;
    let retention = answer(args.retention, "For how long are published events kept?", "7d", duration)?;
    Ok(Answers { domain, events, broker, volume, order, retention, language })
}

fn answer<T>(
    given: Option<T>,
    question: &str,
    usual: &str,
    read: impl Fn(&str) -> Result<T, String>,
) -> Result<T, Failure> {
    if let Some(given) = given {
        return Ok(given);
    }
    while std::io::stdin().is_terminal() {
        console::notice(&format!("{question} [{usual}]"));
        let mut line = String::new();
        if std::io::stdin().read_line(&mut line)? == 0 {
            return Err(Failure::failed("nothing was written"));
        }
        match read(if line.trim().is_empty() { usual } else { line.trim() }) {
            Ok(answer) => return Ok(answer),
            Err(error) => console::notice(&error),
        }
    }
    read(usual).map_err(Failure::usage)
}

/// Of the domain, and of its folder where no other is named.
fn name(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_alphanumeric() || "-_ ".contains(c);
    let is_one = text.starts_with(char::is_alphanumeric) && text.chars().all(plain);
    if is_one {
        Ok(text.to_owned())
    } else {
        Err("write a name of letters, digits, spaces and dashes, as in shop".into())
    }
}

fn choice<T: clap::ValueEnum>(text: &str) -> Result<T, String> {
    T::from_str(text, true)
}

/// As the configuration has it: 7d, 36h.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let seconds = match unit {
        "d" => 86_400,
        "h" => 3_600,
        _ => return Err("write days or hours, as in 7d or 36h".into()),
    };
    let number = number.parse().ok().filter(|number| (1..=3_650).contains(number));
    number
        .map(|number: u64| Duration::from_secs(number * seconds))
        .ok_or_else(|| "write 1 to 3650 days or hours".into())
}

/// All tables and functions, as `postbox migrate` makes them.
fn schema(answers: &Answers) -> Result<String, Failure> {
    let location =
        Location { url: "postgres://localhost/".into(), listen_url: None, password: None, schema: "postbox".into() };
    let admin = postbox_sources::open_admin(&location, answers.retention)?;
    let mut sql = String::new();
    for part in ["outbox", "inbox", "requests", "audit"] {
        sql += &admin.migrate_script(part)?;
    }
    if let Some(days) = inbox_days(answers) {
        sql += &format!(
            "\n-- Published events may be sent again for longer than the inbox remembers by itself.\n\
             CREATE OR REPLACE FUNCTION postbox.inbox_retention() RETURNS interval LANGUAGE sql STABLE PARALLEL SAFE\n\
             RETURN interval '{days} days';\n"
        );
    }
    Ok(sql)
}

/// How long the inbox must remember, where that is more than it does by itself: events stay up to a quarter longer than they must, and
/// what is replayed at last stays in the topic for a week.
fn inbox_days(answers: &Answers) -> Option<u64> {
    let days = (answers.retention.as_secs() * 5 / 4).div_ceil(86_400) + 7;
    (days * 86_400 > INBOX_RETENTION.as_secs()).then_some(days)
}

fn configuration(answers: &Answers) -> String {
    let dead = match answers.order {
        Order::Strict => {
            "dead = \"block\"      # the later events of its aggregate wait until somebody decides: RUNBOOK.md"
        }
        Order::Relaxed => "dead = \"skip\"       # the later events of its aggregate go on",
    };
    let sink = match answers.broker {
        Broker::Kafka => "sink = \"kafka\"\n\n[stream.main.kafka]\nbrokers = \"localhost:9092\"\n",
        Broker::Webhook => {
            "sink = \"webhook\"\n\n[stream.main.webhook]\nurl = \"http://localhost:8081\"\nallow_private = true      # the receiver is on this machine\n\
             secret_file = \"webhook.secret\"\n"
        }
    };
    format!(
        "# The relay of {}. `postbox config default` explains every key. DATABASE_URL names the database.\n\n\
         [source]\nretention = \"{}\"\n\n[stream.main]\n{dead}\n{sink}",
        answers.domain,
        show_duration(answers.retention)
    )
}

fn alerts(answers: &Answers) -> String {
    let all = include_str!("../../../../deploy/alerts/postbox.yml").replace("docs/guide/recovery.md", "RUNBOOK.md");
    match (answers.order, all.split_once("alert: PostboxEventDead")) {
        // Others wait behind it.
        (Order::Strict, Some((before, dead))) => {
            format!("{before}alert: PostboxEventDead{}", dead.replacen("severity: warning", "severity: critical", 1))
        }
        _ => all,
    }
}

/// A new key for the signatures.
fn secret() -> std::io::Result<String> {
    let mut bytes = [0; 32];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(format!("whsec_{}\n", base64::Engine::encode(&base64::prelude::BASE64_STANDARD, bytes)))
}

/// The page stands alone here: links to other pages become their words.
fn without_links(page: &str) -> String {
    let mut text = String::new();
    let mut rest = page;
    while let Some((before, after)) = rest.split_once("](") {
        let Some((target, behind)) = after.split_once(')') else { break };
        match (target.starts_with('#'), before.rsplit_once('[')) {
            (false, Some((head, words))) => text.extend([head, words]),
            _ => text.extend([before, "](", target, ")"]),
        }
        rest = behind;
    }
    text + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_to_other_pages_become_words() {
        assert_eq!(without_links("a [b](c.md) [d](#e) f"), "a b [d](#e) f");
    }

    #[test]
    fn the_inbox_remembers_for_longer_than_anything_is_sent_again() {
        let answers = |days: u64| Answers {
            domain: "shop".into(),
            events: vec!["order.placed".into()],
            broker: Broker::Kafka,
            volume: 1,
            order: Order::Strict,
            retention: Duration::from_secs(days * 86_400),
            language: Language::Go,
        };
        assert_eq!([7, 18, 19, 60].map(|days| inbox_days(&answers(days))), [None, None, Some(31), Some(82)]);
    }
}
