//! Why it is built so: one argument for each decision, from the answers. Other answers have other arguments.

use super::{Answers, Broker, INBOX_RETENTION, Order, inbox_days, service};
use crate::config::show_duration;
use std::fmt::Write;

/// Bytes of an event in the outbox with its indexes, as the benchmark's have them.
const EVENT_BYTES: u64 = 900;
/// Events per second that a database writes beside its business, on a few cores, before an outbox is what it does most.
const BUSY: u32 = 2_000;
/// From here on an outbox table wants a second thought.
const GREAT: u32 = 20_000;

pub(super) fn document(answers: &Answers) -> String {
    let sections = [
        ("Polling or the WAL", reading(answers)),
        ("What is kept in order", ordering(answers)),
        ("When an event fails", failing(answers)),
        ("Once, however often it comes", deduplication(answers)),
        ("When events change", evolution(answers)),
        ("How long events are kept", retention(answers)),
        ("What is watched", watching(answers)),
    ];
    let mut text = format!("# The events of {}\n\n", answers.domain);
    let _ = writeln!(
        text,
        "{} {} and its event are written in one transaction. A relay carries the event to {}, as often as it takes, and each consumer has its effect once.\n",
        service::capital(service::article(service::aggregate(answers))),
        service::aggregate(answers),
        match answers.broker {
            Broker::Kafka => "Kafka",
            Broker::Webhook => "its receiver, by a signed request",
        }
    );
    for (title, section) in sections {
        let _ = writeln!(text, "## {title}\n\n{section}\n");
    }
    text
}

/// Requests per second to a receiver that takes 50 ms for each.
const RECEIVED: u32 = 320;

fn reading(answers: &Answers) -> String {
    let volume = answers.volume;
    if answers.broker == Broker::Webhook {
        let enough = if volume <= RECEIVED {
            "enough"
        } else {
            "too few: make it faster, do the work after the answer, or put a broker between"
        };
        return format!(
            "The relay polls the outbox, about once a second where nothing happens. What limits it is the receiver: with 50 ms for a request it takes {RECEIVED} a second, sixteen at a time. For up to {volume} a second that is {enough}. \
             Reading the write-ahead log would change none of it, and cost a replication slot that fills the disk when nobody reads it."
        );
    }
    let reason = if volume < BUSY {
        format!(
            "At up to {volume} a second a look finds a handful of rows, and an idle relay asks about once a second. Reading the write-ahead log would save that, and cost a \
             replication slot: when nobody reads it, it fills the disk."
        )
    } else if volume < GREAT {
        format!(
            "At {volume} events a second each look finds hundreds of rows, so it costs little for each; one relay has carried more than 100,000 a second. What you feel is the INSERT of the event, some \
             30 µs of the server's time: {} % of a core at the busiest time. The write-ahead log would not save that.",
            u64::from(volume) * 30 / 10_000
        )
    } else {
        format!(
            "{volume} events a second are a case for measuring first. The relay can read them (it has carried more than 100,000 a second), but the INSERTs alone take {:.1} cores. Capturing business tables from the \
             write-ahead log spares them, and ties consumers to your tables. Several databases, each with its relay, share the load without that.",
            f64::from(volume) * 30e-6
        )
    };
    format!("The relay polls the outbox. {reason}")
}

fn ordering(answers: &Answers) -> String {
    let mut aggregates: Vec<&str> = answers.events.iter().filter_map(|event| event.split('.').next()).collect();
    aggregates.sort_unstable();
    aggregates.dedup();
    let one = service::aggregate(answers);
    let broker = match answers.broker {
        Broker::Kafka => format!(
            "The key of a message is the aggregate's id, so Kafka keeps them in one partition of the topic `{one}`. Choose the number of partitions once: a key moves when it changes."
        ),
        Broker::Webhook => "The receiver gets one request at a time for each aggregate, and sixteen over all. If it takes 50 ms, one aggregate has 20 events a second at most.".into(),
    };
    let several = if aggregates.len() > 1 {
        format!(
            " Between {} there is no order: an effect that needs both must bear either coming first.",
            aggregates.join(" and ")
        )
    } else {
        String::new()
    };
    format!(
        "Events of one {one} arrive in the order of their commits, if their writers take turns: lock its row before you publish. {broker}{several}"
    )
}

fn failing(answers: &Answers) -> String {
    let later = match answers.order {
        Order::Strict => {
            "The later events of its aggregate wait then (`dead = \"block\"`), since a consumer must never see a gap. The price: that aggregate stands still until somebody decides, so the alarm for dead events wakes people."
        }
        Order::Relaxed => {
            "The later events of its aggregate go on (`dead = \"skip\"`), since standing still would do more harm than a gap. The price: sent again, it arrives late, so consumers must bear an old event after newer ones."
        }
    };
    let consumer = match (answers.broker, answers.language) {
        (Broker::Webhook, _) => "What the receiver fails on comes again from the relay, which tells of it.",
        (Broker::Kafka, super::Language::Rust) if answers.order == Order::Strict => {
            "What Kafka has taken is the consumer's: where its effect fails, it is tried for ever, and its aggregate waits. No relay sees that: the alarm for it needs kafka_exporter."
        }
        (Broker::Kafka, super::Language::Rust) => {
            "What Kafka has taken is the consumer's: where its effect fails again and again, it is kept in `postbox.inbox_dead`, and later events go on. No relay sees that: watch the table, or `figures().dead`."
        }
        (Broker::Kafka, _) => {
            "What Kafka has taken is the consumer's: where its effect fails, it is tried for ever, and its partition waits. No relay sees that: the alarm for it needs kafka_exporter."
        }
    };
    format!(
        "An outage costs no event an attempt: the relay waits. What is refused by itself is tried again for a quarter of an hour, then it is dead: kept, counted, and told with its reason. {later} {consumer} RUNBOOK.md has the commands."
    )
}

fn deduplication(answers: &Answers) -> String {
    let memory = match inbox_days(answers) {
        Some(days) => format!(
            "It remembers for {days} days here (schema.sql), since published events may be sent again for {}.",
            show_duration(answers.retention)
        ),
        None => format!(
            "It remembers for {}, longer than the {} in which a published event may be sent again.",
            show_duration(INBOX_RETENTION),
            show_duration(answers.retention)
        ),
    };
    let topic = if answers.broker == Broker::Kafka {
        " Keep the topic's own retention at 7 days or less: what is replayed at last may be read for so long after."
    } else {
        ""
    };
    format!(
        "A crash may send an event twice. The consumer asks `postbox.accept` in the transaction of its effect: both commit, or neither does. {memory}{topic} A client that repeats its request gets the first answer, for 7 days."
    )
}

fn evolution(answers: &Answers) -> String {
    let old = show_duration(answers.retention);
    let several = match answers.events.len() {
        1 => format!("There is one type, `{}`.", answers.events[0]),
        count => format!(
            "There are {count} types, and consumers pass over those they do not know; so a new type disturbs nobody."
        ),
    };
    format!(
        "{several} A new field may come at any time. What is removed, or changes its meaning, gets a type of its own: first the consumers learn both, then the service publishes the new one. Keep the old reader for {old}, and for as long as anything else keeps them: old events can come again. \
         `postbox schema check OLD NEW` judges a change in CI."
    )
}

fn retention(answers: &Answers) -> String {
    let bytes = u64::from(answers.volume) * answers.retention.as_secs() * EVENT_BYTES;
    let size = match bytes / 1_000_000 {
        0..1_000 => "less than a gigabyte".to_owned(),
        megabytes => format!("{} GB", megabytes / 1_000),
    };
    let advice = if bytes > 100_000_000_000 {
        " That is much for one table: keep less, and have `source.archive` write the rest to cheap files."
    } else {
        ""
    };
    format!(
        "Published events stay for {}, to tell what became of them and to be sent again. If the busiest time never ended, that would be {size}.{advice} What a stream has not passed is never removed.",
        show_duration(answers.retention)
    )
}

fn watching(answers: &Answers) -> String {
    let backlog = u64::from(answers.volume) * 600;
    let dead = if answers.order == Order::Strict {
        "Here a dead event is urgent: others wait behind it."
    } else {
        "Here a dead event can wait for the morning."
    };
    let catches_up = match answers.broker {
        Broker::Kafka => "the relay catches up by itself",
        Broker::Webhook => "the relay catches up as fast as the receiver answers",
    };
    format!(
        "alerts.yml rings by age and not by count: an outage of ten minutes leaves {backlog} events at the busiest time, and {catches_up}. {dead} `postbox status` is the first look."
    )
}

/// What to do with the folder.
pub(super) fn first_steps(answers: &Answers) -> String {
    let (one, start) = (service::aggregate(answers), service::start(answers));
    let many = service::plural(one);
    let mut topics: Vec<String> =
        answers.events.iter().filter_map(|event| Some(format!("`{}`", event.split_once('.')?.0))).collect();
    topics.sort_unstable();
    topics.dedup();
    let topics = topics.join(", ");
    let (before, relay, check) = match answers.broker {
        Broker::Kafka => (
            format!(
                "The service and the relay look for Kafka at localhost:9092 (`KAFKA`, and `brokers` in postbox.toml), with a topic for each aggregate: {topics}.\n\n"
            ),
            "",
            "postbox check\n",
        ),
        Broker::Webhook => (
            "The relay sends events to port 8081 of this machine (`EVENTS_PORT`, and `url` in postbox.toml).\n\n"
                .to_owned(),
            "export WEBHOOK_SECRET=$(cat webhook.secret)\n",
            "", // the receiver is not there yet
        ),
    };
    let body = match answers.language {
        super::Language::Go => r#"{"purpose": "lunch", "amount": 10}"#,
        _ => r#"{"customer": "ann", "total": 10}"#,
    };
    let jdbc = match answers.language {
        super::Language::Java => "export JDBC_URL=jdbc:postgresql://localhost/shop    # the same for Java\n",
        _ => "",
    };
    let calls: String = answers.events.iter().map(|event| service::publish(answers.language, event) + "\n").collect();
    format!(
        "# {}\n\n{before}```sh\nexport DATABASE_URL=postgres://localhost/shop\n{jdbc}{relay}psql postgres://localhost/postgres -c 'CREATE DATABASE shop'\npsql \"$DATABASE_URL\" -f schema.sql\n{check}postbox relay &\n{start}\n```\n\n\
         Then, as often as you like:\n\n```sh\ncurl -H 'Idempotency-Key: 1' -H 'Content-Type: application/json' -d '{body}' localhost:8080/{many}\n```\n\n\
         Publish in the transaction that writes your data:\n\n```\n{calls}```\n\n\
         [DESIGN.md](DESIGN.md) tells why it is built so, [RUNBOOK.md](RUNBOOK.md) what to do at night, and alerts.yml is for Prometheus.\n",
        answers.domain
    )
}
