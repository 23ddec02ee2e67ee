//! The service: an example of this repository, about something else.

use super::{Answers, Broker, Language, Order};
use crate::failure::Failure;

/// A program, and what it needs.
struct Starter {
    /// What it is about, as it stands in the texts.
    words: Words<'static>,
    /// The service, and a file for each way that events come, but where the whole program is for one.
    programs: &'static [Text],
    packages: &'static [Text],
}

/// A file's name, and what is in it.
type Text = (&'static str, &'static str);

/// One thing in all its forms.
#[derive(Clone, Copy)]
struct Words<'a> {
    one: &'a str,
    many: &'a str,
    event: &'a str,
    operation: &'a str,
}

impl<'a> Words<'a> {
    /// As the audit trail has it.
    fn happened(&self) -> &'a str {
        self.event.split_once('.').map_or("", |(_, what)| what)
    }
}

const ORDER: Words<'static> = Words { one: "order", many: "orders", event: "order.placed", operation: "order.place" };
const PAYMENT: Words<'static> =
    Words { one: "payment", many: "payments", event: "payment.taken", operation: "payment.take" };

/// Files of an example, by their names.
macro_rules! files {
    ($folder:literal, $($name:literal),+) => {
        &[$(($name, include_str!(concat!("../../../../../examples/", $folder, "/", $name)))),+]
    };
}

/// The example in Rust.
macro_rules! rust {
    ($name:literal) => {
        &[("src/main.rs", include_str!(concat!("../../../../postbox-consumer/examples/", $name)))]
    };
}

fn starter(language: Language, broker: Broker) -> Starter {
    let (words, programs, packages): (_, &[_], &[_]) = match language {
        Language::Go => {
            (PAYMENT, files!("go", "payments.go", "kafka.go", "webhook.go"), files!("go", "go.mod", "go.sum"))
        }
        Language::Java => {
            (ORDER, files!("java", "Orders.java", "Kafka.java", "Webhook.java"), files!("java", "pom.xml"))
        }
        Language::Python => (
            ORDER,
            files!("python", "orders.py", "kafka_events.py", "webhook_events.py"),
            files!("python", "requirements.txt"),
        ),
        Language::Rust => {
            let program: &[_] = match broker {
                Broker::Kafka => rust!("orders.rs"),
                Broker::Webhook => rust!("orders_webhook.rs"),
            };
            (ORDER, program, &[("Cargo.toml", include_str!("rust.toml"))])
        }
        Language::Typescript => {
            (ORDER, files!("typescript", "orders.ts", "kafka.ts", "webhook.ts"), files!("typescript", "package.json"))
        }
    };
    Starter { words, programs, packages }
}

/// How it is started, in its folder.
pub(super) fn start(answers: &Answers) -> String {
    match answers.language {
        Language::Go => "go run .".into(),
        Language::Java => "mvn compile exec:java".into(),
        Language::Python => {
            "python3 -m venv .venv && .venv/bin/pip install -r requirements.txt && .venv/bin/python service.py".into()
        }
        Language::Rust => "cargo run".into(),
        Language::Typescript => "npm install && npx tsx service.ts".into(),
    }
}

/// How its language publishes this event.
pub(super) fn publish(language: Language, event: &str) -> String {
    let one = event.split('.').next().unwrap_or_default();
    match language {
        Language::Go => format!("tx.Exec(ctx, \"SELECT postbox.publish('{one}', $1, '{event}', $2)\", id, data)"),
        Language::Java => format!("one(db, \"SELECT postbox.publish('{one}', ?, '{event}', ?::json)\", id, data);"),
        Language::Python => format!("db.execute(\"SELECT postbox.publish('{one}', %s, '{event}', %s)\", (id, data))"),
        Language::Rust => {
            format!("postbox::publish(&mut tx, &postbox::Event::new(\"{one}\", id, \"{event}\").json(&data)?).await?;")
        }
        Language::Typescript => {
            format!("await db.query(\"SELECT postbox.publish('{one}', $1, '{event}', $2)\", [id, data]);")
        }
    }
}

/// The one that the service is about.
pub(super) fn aggregate(answers: &Answers) -> &str {
    answers.events[0].split('.').next().unwrap_or_default()
}

pub(super) fn plural(one: &str) -> String {
    match one.strip_suffix('y') {
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{stem}ies"),
        _ if one.ends_with(['s', 'x', 'z']) || one.ends_with("ch") || one.ends_with("sh") => format!("{one}es"),
        _ => format!("{one}s"),
    }
}

/// Words that no program can have for its own names, or no database for a table.
const TAKEN: &str = "and arguments as assert async await box break byte case catch chan char class const continue crate def default defer del delete do \
    double dyn elif else enum eval event except export extends extern final finally float fn for from func function gen global go goto group if impl import in \
    instanceof int interface is kafka lambda let long loop macro map match mod move mut native new not number of or override package pass private pub public raise range \
    ref reference return select self short static str struct super switch table this throw trait try type typeof unsafe use var virtual void webhook where while \
    with yield";

/// The event of the example, which fits its program best.
pub(super) fn proposal(language: Language) -> &'static str {
    starter(language, Broker::Kafka).words.event
}

/// `order.placed,order.cancelled`, as it is typed. The service is about the first one's aggregate.
pub(super) fn events(text: &str, language: Language, broker: Broker) -> Result<Vec<String>, String> {
    let name = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_lowercase())
            && part.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
    };
    let events: Vec<String> = text.split([',', ' ']).filter(|event| !event.is_empty()).map(Into::into).collect();
    for event in &events {
        if !event.split_once('.').is_some_and(|(one, what)| name(one) && name(what)) {
            return Err(format!("{event}: write AGGREGATE.WHAT_HAPPENED in small letters, as in order.placed"));
        }
    }
    let (one, _) =
        events.first().and_then(|first| first.split_once('.')).ok_or("name one event at least, as in order.placed")?;
    let Starter { words, programs, .. } = starter(language, broker);
    // A name of the program's own, for something else: both would be one.
    let (many, mut used) = (plural(one), TAKEN.split_whitespace().any(|taken| taken == one));
    let own = [one.to_owned(), many.clone(), capital(one), capital(&many)];
    for (_, text) in programs {
        let mut names = text.split(|c: char| !c.is_alphanumeric() && c != '_');
        used |= one != words.one && names.any(|name| own.iter().any(|own| own == name));
    }
    if used {
        return Err(format!(
            "{one} means something else in the program; name the aggregate otherwise, as in shop_{one}"
        ));
    }
    Ok(events)
}

/// The files of the service, about the first event's aggregate.
pub(super) fn files(answers: &Answers) -> Result<Vec<(String, String)>, Failure> {
    let Starter { words: old, programs, packages } = starter(answers.language, answers.broker);
    let (broker, other) = match answers.broker {
        Broker::Kafka => ("kafka", "webhook"),
        Broker::Webhook => ("webhook", "kafka"),
    };
    let is_wanted = |text: &str| !text.to_lowercase().contains(other);
    let one = aggregate(answers);
    let (many, event) = (plural(one), &answers.events[0]);
    let operation = format!("{one}.create");
    let new = Words { one, many: &many, event, operation: &operation };
    let about = |text: &str| about(text, old, new);
    // Only Java wants it named after what is in it: another language may have a module of that name, or a meaning for its end.
    let name = match programs[0].0.rsplit_once('.') {
        Some((_, kind @ ("go" | "py" | "ts"))) => format!("service.{kind}"),
        _ => about(programs[0].0),
    };
    // What names the other broker names this one, before there are names that others chose.
    let mut service = replace(programs[0].1, &pair(other, broker));
    if answers.order == Order::Strict {
        service = service.replace(
            ".attempts_max(10) // then an event is dead, and later ones of its key go on",
            ".attempts_max(u32::MAX) // later events of its key wait for one that fails",
        );
    }
    let mut files = vec![(name, about(&service))];
    let others = programs[1..].iter().filter(|(name, _)| is_wanted(name));
    files.extend(others.map(|(name, text)| (about(name), about(text))));
    for (name, text) in packages {
        let needed: Vec<&str> = text.lines().filter(|line| is_wanted(line)).collect();
        files.push((about(name), about(&needed.join("\n")) + "\n"));
    }
    if answers.language == Language::Rust {
        let crates = crates()?;
        files.iter_mut().for_each(|(_, text)| *text = text.replace("{crates}", &crates));
    }
    Ok(files)
}

/// Where this program was built are the crates that one in Rust needs.
fn crates() -> Result<String, Failure> {
    let crates = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let found = std::fs::canonicalize(crates).map_err(|error| {
        Failure::failed(format!("a service in Rust needs the source of postbox, which is not at {crates}: {error}"))
            .remedy("build postbox from a checkout that stays, or choose another --language")
    })?;
    Ok(found.display().to_string())
}

/// The text with other words.
fn about(text: &str, old: Words<'_>, new: Words<'_>) -> String {
    let (with, instead) = (format!("{} {}", article(old.one), old.one), format!("{} {}", article(new.one), new.one));
    let pairs = [
        (old.event, new.event),
        (old.operation, new.operation),
        (&with, &instead),
        (old.many, new.many),
        (old.one, new.one),
        (old.happened(), new.happened()),
    ];
    replace(text, &pairs.map(|(old, new)| pair(old, new)).concat())
}

/// In small letters, and with a capital.
fn pair(old: &str, new: &str) -> [(String, String); 2] {
    [(old.to_owned(), new.to_owned()), (capital(old), capital(new))]
}

/// Whole words alone, and those that a name has put together.
fn replace(text: &str, pairs: &[(String, String)]) -> String {
    let (mut told, mut rest) = (String::new(), text);
    while !rest.is_empty() {
        let before = told.chars().next_back();
        let found = pairs.iter().find(|(old, _)| {
            // A capital letter begins a word within a name, too: placeOrder.
            let begins =
                before.is_none_or(|c| !c.is_alphanumeric() || c.is_lowercase() && old.starts_with(char::is_uppercase));
            let behind = rest.strip_prefix(old.as_str()).filter(|_| begins && !old.is_empty());
            behind.is_some_and(|behind| !behind.starts_with(|c: char| c.is_ascii_lowercase()))
        });
        let (old, new) = match found {
            Some((old, new)) => (old.len(), new.as_str()),
            None => {
                let first = rest.chars().next().map_or(1, char::len_utf8);
                (first, &rest[..first])
            }
        };
        told += new;
        rest = &rest[old..];
    }
    told
}

/// "a" or "an", as it sounds most often: a user, an order.
pub(super) fn article(one: &str) -> &'static str {
    if one.starts_with(['a', 'e', 'i', 'o']) { "an" } else { "a" }
}

pub(super) fn capital(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map_or(String::new(), |first| first.to_uppercase().chain(letters).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_about_something_else() {
        let invoice = Words { one: "invoice", many: "invoices", event: "invoice.issued", operation: "invoice.create" };
        let text = "An order: POST /orders, 'order.placed'; Orders, placeOrder, border, an orderly order_id";
        assert_eq!(
            about(text, ORDER, invoice),
            "An invoice: POST /invoices, 'invoice.issued'; Invoices, placeInvoice, border, an orderly invoice_id"
        );
        let delivery = Words { one: "delivery", many: "deliveries", event: "delivery.begun", operation: "" };
        assert_eq!(about("An order, an order", ORDER, delivery), "A delivery, a delivery");
    }

    #[test]
    fn events_are_names_that_programs_can_have() {
        let events = |text| events(text, Language::Python, Broker::Kafka);
        assert_eq!(events("order.placed, return.begun"), Ok(vec!["order.placed".into(), "return.begun".into()]));
        for wrong in
            ["", "order", "Order.placed", "purchase-order.placed", "return.begun", "customer.came", "a.b.c", "order.'"]
        {
            assert!(events(wrong).is_err(), "{wrong}");
        }
        assert_eq!(["delivery", "day", "box", "order"].map(plural), ["deliveries", "days", "boxes", "orders"]);
    }
}
