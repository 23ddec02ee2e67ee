//! The problems of stored consumers that both a relay's log and `postbox check` report.
//!
//! A process or an SQL call declares a consumer by storing its types, topics and policy in the database. The inbox is the
//! table of event ids by which a consumer drops duplicates.

use crate::database::queue::Queue;
use crate::roster::consumer::{MAIN_STREAM, StoredConsumer};
use crate::store::receipts::TYPE_REMOVED;
use crate::store::screening::SET_ASIDE;
use postbox_db::internal::admin::Finding;
use postbox_db::internal::sql::{Dialect, join};
use std::collections::BTreeSet;
use std::fmt;

/// A problem, with a hint that says how to fix it.
pub struct Advice {
    pub problem: String,
    pub hint: String,
}

impl Advice {
    pub fn warning(self) -> Finding {
        Finding::warning(self.problem).with_remedy(self.hint)
    }

    pub fn failure(self) -> Finding {
        Finding::failed(self.problem).with_remedy(self.hint)
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; hint: {}", self.problem, self.hint)
    }
}

/// Quotes a name if necessary, so that it is one word of a shell command.
pub fn shell_quote(name: &str) -> String {
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || "._-:/".contains(c));
    if is_plain { name.into() } else { format!("'{}'", name.replace('\'', r"'\''")) }
}

/// Repeats a flag for each of these values, as in `--type a --type b`.
pub fn flags<'a>(flag: &str, values: impl IntoIterator<Item = &'a String>) -> String {
    Vec::from_iter(values.into_iter().map(|value| format!("{flag} {}", shell_quote(value)))).join(" ")
}

/// Nothing tells a consumer that runs on a schedule from one that is gone, so the hint changes nothing.
pub fn stopped(name: &str) -> Advice {
    Advice {
        problem: format!("no process of consumer {name} is running, so its queue keeps growing"),
        hint:
            "start its worker, unless that runs on a schedule; if the consumer has a new name or is gone for good, see \
               `postbox consumers --help`"
                .into(),
    }
}

pub fn dropped_topics(consumer: &StoredConsumer) -> Option<Advice> {
    let name = &consumer.name;
    let topics = consumer.narrower_topics(MAIN_STREAM)?;

    Some(Advice {
        problem: format!("consumer {name} still gets events by the topics or routes of an earlier declaration"),
        hint: format!(
            "if none of its workers needs those, run `postbox consumers set {} {}`",
            shell_quote(name),
            flags("--topic", &topics)
        ),
    })
}

/// Reports the handled types that have never arrived. `topics` are those that the consumer reads, or empty for all.
pub fn never_arrived(types: &[String], topics: &[String]) -> Option<String> {
    let hint = match topics {
        [] => "if some were published, check the spelling".into(),
        _ => format!(
            "if some were published, check the spelling, and that their topic is among those read: {}",
            topics.join(", ")
        ),
    };
    (!types.is_empty())
        .then(|| format!("no event of these handled types has arrived yet: {}; hint: {hint}", types.join(", ")))
}

/// Reports events that a backfill, a rename or a take-back puts out of order.
pub fn lateness(name: &str, count: usize) -> String {
    format!("{count} events come after newer events of their aggregates, which {name} has already got")
}

/// The routine `queue_mistakes` gives the workers the same answers. In a split, the rename must name all `successors`.
pub(crate) fn waits(queue: &Queue, name: &str, older: &str, successors: &[String]) -> Advice {
    let own = shell_quote(name);
    let quoted = shell_quote(older);
    let names = BTreeSet::from_iter(successors.iter().map(String::as_str).chain([name]));

    let literal = queue.dialect.literal(name);
    let declare = match queue.dialect {
        Dialect::Postgres => format!("SELECT {}.declare_consumer({literal})", queue.schema),
        Dialect::MySql => format!("CALL {}.declare_consumer({literal}, '{{}}')", plain_mysql_name(queue)),
    };

    Advice {
        problem: format!("consumer {name} is new and waits, because it shares an event type with {older}"),
        hint: format!(
            "if it has taken over handlers of {quoted}, run `postbox consumers rename {quoted} {names}`, whose new names must \
             be all that have handlers of {quoted} now; if it is another consumer, run `postbox consumers add {own}`; a \
             migration answers the same in every new database with `{declare}`",
            names = join(names.into_iter().map(shell_quote), " "),
        ),
    }
}

/// MySQL's quotes are those that also surround the statement in a hint, so they are left out where possible.
fn plain_mysql_name(queue: &Queue) -> &str {
    let is_plain =
        queue.name.starts_with(char::is_alphabetic) && queue.name.chars().all(|c| c.is_alphanumeric() || c == '_');
    if is_plain { &queue.name } else { &queue.schema }
}

/// A consumer that was moved to another database has its own name as the new one.
pub fn renamed(name: &str, new_name: &str) -> Advice {
    if name == new_name {
        return Advice {
            problem: format!("consumer {name} was moved to another database, and gets no events here"),
            hint: "run its workers on that database, and remove it from this service and its file".into(),
        };
    }

    Advice {
        problem: format!("consumer {name} was renamed to {new_name}, and gets no events under its old name"),
        hint: format!(
            "deploy the new name, or run `postbox consumers rename {} {}`",
            shell_quote(new_name),
            shell_quote(name)
        ),
    }
}

/// Reports the events that a consumer ignored before it listed their types. `counts` has their number for each type.
pub fn ignored_events(consumer: &StoredConsumer, counts: &[(String, u64)]) -> Option<Advice> {
    let name = &consumer.name;
    let counts = Vec::from_iter(counts.iter().map(|(event_type, count)| format!("{count} of {event_type:?}")));

    let from_outbox = format!("run `postbox consumers backfill {} --ignored`", shell_quote(name));
    let from_broker =
        format!("run `postbox seek {} --to 7d`, or have their publisher replay that type", shell_quote(name));

    // A backfill reads the local outbox, so it suits only a consumer that knows its events by the outbox's ids.
    // `file()` has the options that a configuration file declared. They may take the id from a field of the message.
    let hint = match consumer.file() {
        Some(file) if file.changes_ids => format!("to deliver them, {from_broker}"),
        // A broker to which this service publishes may also have the events of other services.
        Some(file) if file.broker.is_some() => {
            format!("if this service has published them, {from_outbox}; otherwise {from_broker}")
        }
        _ => format!("to deliver them, {from_outbox}"),
    };
    let problem = format!("consumer {name} has ignored events that it wants now: {}", counts.join(", "));
    (!counts.is_empty()).then_some(Advice { problem, hint })
}

/// Reports the events that the removal of their type has discarded, once the consumer has that type again.
pub fn removed_with_type(name: &str, event_type: &str, count: u64) -> Advice {
    Advice {
        problem: format!(
            "consumer {name} has the type {event_type:?} again, whose removal has discarded {count} events"
        ),
        hint: format!(
            "to apply them, run `postbox events retry --consumer {} --state discarded --type {} --error '{TYPE_REMOVED}'`",
            shell_quote(name),
            shell_quote(event_type)
        ),
    }
}

/// Reports repeated events that were stored as discarded, because the inbox cannot tell whether they are duplicates.
/// The error of each such event contains the text `SET_ASIDE`, by which the hint selects them.
pub fn set_aside(name: &str, count: u64) -> Option<Advice> {
    (count > 0).then(|| Advice {
        problem: format!(
            "consumer {name} has set aside {count} repeated events, which are older than its inbox remembers"
        ),
        hint: format!(
            "they expire by themselves; to apply them, perhaps for the second time, run `postbox events retry \
             --consumer {} --state discarded --error '{SET_ASIDE}'`",
            shell_quote(name)
        ),
    })
}

/// Reports events that the consumer's declaration asked for when they were written, but that never reached its queue.
pub fn bypassed(name: &str) -> Advice {
    Advice {
        problem: format!(
            "consumer {name} lacks events, which a relay has delivered to a broker, or only to the consumers of its own file"
        ),
        hint: "a relay of this release with sink = \"queue\" delivers them when it takes over; without one, stop the \
               other relay, and run `postbox consumers take-back`"
            .into(),
    }
}
