//! Generates the service from one of the repository's examples, and checks that the user's aggregate name fits into it.

use super::answers::Answers;
use super::choices::{Language, Order};
use super::starters::{self, SourceFile, Starter, example_file};
use super::words::{Words, both_cases, capitalize, plural, rename, replace};
use crate::failure::Failure;

/// The parts of a language's example that all sinks share.
struct Example {
    /// The example's own aggregate.
    words: Words<'static>,
    /// The main program, or `None` if the sink's consumer file contains it.
    main: Option<SourceFile>,
    manifests: &'static [SourceFile],
}

const ORDER: Words<'static> =
    Words { singular: "order", plural: "orders", event: "order.placed", operation: "order.place" };
const PAYMENT: Words<'static> =
    Words { singular: "payment", plural: "payments", event: "payment.taken", operation: "payment.take" };

/// Keywords and other names that would be invalid as an identifier or a table name in the generated code.
/// The plurals of `a` and `i` are SQL keywords.
const RESERVED: &str = "\
    a i and arguments as assert async await box break byte case catch chan char class const continue crate def default \
    defer del delete do double dyn elif else enum eval event except export extends extern final finally float fn for \
    from func function gen global go goto group if impl import in instanceof int interface is lambda let long loop \
    macro map match mod move mut native new not number of or override package pass private pub public raise range \
    ref reference return select self short static str struct super switch table this throw trait try type typeof \
    unsafe use var virtual void where while with yield";

fn example(language: Language) -> Example {
    let (words, main, manifests): (_, _, &[_]) = match language {
        Language::Go => (
            PAYMENT,
            Some(example_file!("go", "payments.go")),
            &[example_file!("go", "go.mod"), example_file!("go", "go.sum")],
        ),
        Language::Java => (ORDER, Some(example_file!("java", "Orders.java")), &[example_file!("java", "pom.xml")]),
        Language::Python => {
            (ORDER, Some(example_file!("python", "orders.py")), &[example_file!("python", "requirements.txt")])
        }
        Language::Rust => (ORDER, None, &[("Cargo.toml", include_str!("rust.toml"))]),
        Language::Typescript => {
            (ORDER, Some(example_file!("typescript", "orders.ts")), &[example_file!("typescript", "package.json")])
        }
    };
    Example { words, main, manifests }
}

/// The example's own event type, which suits its code best.
pub(super) fn default_event(language: Language) -> &'static str {
    example(language).words.event
}

/// Parses a list such as `order.placed,order.cancelled`. The first event's aggregate must be usable as an identifier.
pub(super) fn parse_events(text: &str, language: Language, starter: &Starter) -> Result<Vec<String>, String> {
    let is_name = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_lowercase())
            && part.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
    };
    let events: Vec<String> = text.split([',', ' ']).filter(|event| !event.is_empty()).map(Into::into).collect();
    for event in &events {
        if !event.split_once('.').is_some_and(|(aggregate, action)| is_name(aggregate) && is_name(action)) {
            return Err(format!(
                "invalid event type {event:?}; hint: use AGGREGATE.WHAT_HAPPENED with lowercase letters, digits and \
                 `_`, such as order.placed"
            ));
        }
    }
    let first = events.first().and_then(|first| first.split_once('.'));
    let (aggregate, _) = first.ok_or("no event types given; hint: list at least one, such as order.placed")?;
    if is_taken(aggregate, language, starter) {
        return Err(format!(
            "aggregate name {aggregate:?} conflicts with a keyword or a name in the generated code; hint: choose \
             another name, such as shop_{aggregate}"
        ));
    }
    Ok(events)
}

/// Whether a form of `aggregate` already has a meaning in the code. Only the chosen sink counts, so that adding a sink
/// never invalidates a name.
fn is_taken(aggregate: &str, language: Language, starter: &Starter) -> bool {
    if aggregate == starter.name || RESERVED.split_whitespace().any(|word| word == aggregate) {
        return true;
    }
    let Example { words, main, .. } = example(language);
    let forms = [aggregate.to_owned(), plural(aggregate), capitalize(aggregate), capitalize(&plural(aggregate))];
    let sources = main.into_iter().chain([(starter.consumer.file)(language)]);
    let code = sources.flat_map(|(_, text)| text.lines()).map(|line| without_comment(line, language));
    let mut names = code.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_'));
    aggregate != words.singular && names.any(|name| forms.iter().any(|form| form == name))
}

/// Removes a line comment. A trailing comment must follow a space, which distinguishes it from the `//` in a URL.
fn without_comment(line: &str, language: Language) -> &str {
    let marker = if language == Language::Python { " #" } else { " //" };
    if line.starts_with(marker.trim_start()) { "" } else { line.split_once(marker).map_or(line, |(code, _)| code) }
}

/// Returns the relative path and the contents of the service's source files and manifests.
pub(super) fn files(answers: &Answers) -> Result<Vec<(String, String)>, Failure> {
    let Example { words: old, main, manifests } = example(answers.language);
    let (singular, consumer) = (answers.aggregate(), &answers.starter.consumer);
    let (plural, operation) = (plural(singular), format!("{singular}.create"));
    let new = Words { singular, plural: &plural, event: &answers.events[0], operation: &operation };
    let rename = |text: &str| rename(text, old, new);
    let mut files = Vec::new();

    if let Some((name, text)) = main {
        // Java requires the class's name. In other languages, the aggregate's name could shadow a standard module
        // (collections.py) or act as a build constraint (shop_windows.go).
        let name = match name.rsplit_once('.') {
            Some((_, extension @ ("go" | "py" | "ts"))) => format!("service.{extension}"),
            _ => rename(name),
        };
        // Switch the consumer first, because the user's words may contain a sink's name.
        files.push((name, rename(&switch_consumer(text, answers))));
    }

    let (name, text) = (consumer.file)(answers.language);
    let edits = if answers.order == Order::Strict { consumer.strict_edits } else { &[] };
    let text = edits.iter().fold(text.to_owned(), |text, (old, new)| text.replace(old, new));
    files.push((rename(name), rename(&text)));

    for (name, text) in manifests {
        let lines: Vec<&str> = text.lines().filter(|line| is_needed(line, answers.starter)).collect();
        let mut text = rename(&lines.join("\n")) + "\n";
        if answers.language == Language::Rust {
            text = text.replace("{dependencies}", consumer.rust_dependencies).replace("{crates}", &crates_path()?);
        }
        files.push((rename(name), text));
    }
    Ok(files)
}

/// Makes the example's main program import the chosen sink's consumer.
fn switch_consumer(main: &str, answers: &Answers) -> String {
    let imported = starters::ALL.iter().filter(|starter| starter.consumer.imported_by.contains(&answers.language));
    let pairs: Vec<_> = imported.flat_map(|starter| both_cases(starter.name, answers.starter.name)).collect();
    replace(main, &pairs)
}

/// Whether a manifest line belongs to the chosen sink or is shared by all sinks.
fn is_needed(line: &str, chosen: &Starter) -> bool {
    let line = line.to_lowercase();
    let belongs_to = |starter: &Starter| line.contains(starter.consumer.dependency_marker);
    belongs_to(chosen) || !starters::ALL.iter().copied().any(belongs_to)
}

/// A Rust service has path dependencies on the checkout from which this binary was built.
fn crates_path() -> Result<String, Failure> {
    let crates = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let found = std::fs::canonicalize(crates).map_err(|error| {
        Failure::failed(format!("cannot find the postbox crates that a Rust service needs at {crates}: {error}"))
            .remedy("build postbox from a checkout that you keep, or choose another `--language`")
    })?;
    Ok(found.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_about_something_else() {
        let invoice =
            Words { singular: "invoice", plural: "invoices", event: "invoice.issued", operation: "invoice.create" };
        let text = "An order: POST /orders, 'order.placed'; Orders, placeOrder, border, an orderly order_id";
        assert_eq!(
            rename(text, ORDER, invoice),
            "An invoice: POST /invoices, 'invoice.issued'; Invoices, placeInvoice, border, an orderly invoice_id"
        );
        let delivery = Words { singular: "delivery", plural: "deliveries", event: "delivery.begun", operation: "" };
        assert_eq!(rename("An order, an order", ORDER, delivery), "A delivery, a delivery");
    }

    #[test]
    fn events_are_names_that_programs_can_have() {
        let events = |text| parse_events(text, Language::Python, starters::ALL[0]);
        assert_eq!(events("order.placed, return.begun"), Ok(vec!["order.placed".into(), "return.begun".into()]));
        for wrong in
            ["", "order", "Order.placed", "purchase-order.placed", "return.begun", "customer.came", "a.b.c", "order.'"]
        {
            assert!(events(wrong).is_err(), "{wrong}");
        }
        assert_eq!(["delivery", "day", "box", "order"].map(plural), ["deliveries", "days", "boxes", "orders"]);
    }

    #[test]
    fn words_in_line_comments_are_valid_names() {
        for starter in starters::ALL {
            for name in ["letter", "instant", "invalid", "resend", "response"] {
                assert!(!is_taken(name, Language::Rust, starter), "{name}");
            }
            // `shop` follows the `//` of a URL.
            for name in ["customer", "shop", starter.name] {
                assert!(is_taken(name, Language::Rust, starter), "{name}");
            }
        }
    }
}
