//! Renders the generated project's DESIGN.md, which explains each design decision in terms of the user's answers.

use super::answers::{Answers, INBOX_RETENTION};
use super::choices::Order;
use crate::config::show_duration;
use std::fmt::Write;

/// The size of a benchmark event in the outbox, including indexes.
const EVENT_BYTES: u64 = 900;
/// Events per second at which the outbox becomes a major part of the load on a database with a few cores.
const VOLUME_HIGH: u32 = 2_000;
/// Events per second at which the user should consider alternatives to a single outbox table.
const VOLUME_VERY_HIGH: u32 = 20_000;

pub(super) fn document(answers: &Answers) -> String {
    let sections = [
        ("Polling or change data capture", polling(answers)),
        ("Ordering", ordering(answers)),
        ("Failure handling", failures(answers)),
        ("Deduplication", deduplication(answers)),
        ("Schema evolution", evolution(answers)),
        ("Retention", retention(answers)),
        ("Monitoring", monitoring(answers)),
    ];
    let mut text = format!(
        "# Event design for {}\n\n\
         The service writes each {} and its event in one transaction. The relay delivers the event to {}, at least \
         once. Each consumer ignores duplicates, so it applies the event once.\n",
        answers.domain,
        answers.aggregate(),
        answers.starter.design.destination
    );
    for (title, section) in sections {
        let _ = writeln!(text, "\n## {title}\n\n{section}");
    }
    text
}

fn polling(answers: &Answers) -> String {
    const SLOT: &str = "needs a replication slot, which fills the disk if its reader stops";
    let volume = answers.volume;
    let reason = if let Some(bottleneck) = answers.starter.design.bottleneck {
        format!("{}\n\nReading the write-ahead log would not raise that limit, and it {SLOT}.", bottleneck(volume))
    } else if volume < VOLUME_HIGH {
        format!(
            "At up to {volume} events per second, each poll returns a few rows. Reading the write-ahead log would \
             avoid those queries, but it {SLOT}."
        )
    } else if volume < VOLUME_VERY_HIGH {
        format!(
            "At {volume} events per second, each poll returns hundreds of rows, so polling costs little per event. One \
             relay has delivered more than 100,000 events per second in benchmarks.\n\n\
             The main cost is the event's INSERT: about 30 µs of server time, or {}% of a core at your peak. Reading \
             the outbox from the write-ahead log would not avoid that cost.",
            u64::from(volume) * 30 / 10_000
        )
    } else {
        format!(
            "At {volume} events per second, run a load test first. One relay has delivered more than 100,000 events \
             per second in benchmarks, but the INSERTs alone need {:.1} database cores.\n\n\
             Capturing your business tables from the write-ahead log avoids the INSERTs, but couples consumers to \
             those tables. Several databases, each with its own relay, share the load without that coupling.",
            f64::from(volume) * 30e-6
        )
    };
    format!("The relay polls the outbox, about once per second when idle. {reason}")
}

fn ordering(answers: &Answers) -> String {
    let (aggregate, aggregates) = (answers.aggregate(), answers.aggregates());
    let mut text = format!(
        "The events of one {aggregate} (one aggregate) arrive in commit order, provided that its writers are \
         serialized. Lock the aggregate's row before you publish.\n\n{}",
        answers.starter.design.ordering.replace("{aggregate}", aggregate)
    );
    if aggregates.len() > 1 {
        let _ = write!(
            text,
            "\n\nThere is no ordering across aggregate types ({}). A consumer that combines them must accept their \
             events in any order.",
            aggregates.join(", ")
        );
    }
    text
}

fn failures(answers: &Answers) -> String {
    let policy = match answers.order {
        Order::Strict => {
            "A dead event blocks its aggregate's later events (`dead = \"block\"`), because consumers must never see a \
             gap. The trade-off is that the aggregate stalls until an operator retries or discards the event."
        }
        Order::Relaxed => {
            "An aggregate's later events continue past a dead event (`dead = \"skip\"`), because a stall would do more \
             harm than a gap. The trade-off is that consumers must tolerate a retried event arriving after newer ones."
        }
    };
    let consumer = (answers.starter.design.consumer_failure)(answers.language, answers.order);
    format!(
        "During an outage, the relay waits, and events use no retry attempts. An event that fails individually is \
         retried for about 15 minutes, unless the failure is permanent. The event is then *dead*: it stays in the \
         database, and the relay reports it with its error.\n\n{policy}\n\n{consumer}\n\n\
         [RUNBOOK.md](RUNBOOK.md) has the recovery steps."
    )
}

fn deduplication(answers: &Answers) -> String {
    let inbox = match answers.inbox_days() {
        Some(days) => format!("{days} days (set in schema.sql)"),
        None => show_duration(INBOX_RETENTION),
    };
    let retention = show_duration(answers.retention);
    let sink = answers.starter.design.deduplication.map(|advice| format!(" {advice}")).unwrap_or_default();
    format!(
        "After a crash, the relay may send an event twice. The consumer records each event id in its inbox table with \
         `postbox.accept`, in the same transaction as its own changes, and skips ids that are already there.\n\n\
         The inbox keeps ids for {inbox}, which covers the {retention} during which an event can be \
         replayed.{sink}\n\n\
         A client that repeats a request with the same idempotency key within 7 days gets the original response."
    )
}

fn evolution(answers: &Answers) -> String {
    let retention = show_duration(answers.retention);
    let types = match answers.events.len() {
        1 => format!("one event type, `{}`", answers.events[0]),
        count => format!("{count} event types"),
    };
    format!(
        "The project has {types}. Consumers ignore unknown types and fields, so you can add either at any time.\n\n\
         To remove a field or change its meaning, introduce a new event type. First update the consumers to handle \
         both types, then publish the new one. Old events can be replayed, so keep the old handler for {retention}, \
         or for as long as a broker or an archive keeps them.\n\n\
         Run `postbox schema check OLD NEW` in CI to detect incompatible changes."
    )
}

fn retention(answers: &Answers) -> String {
    let bytes = u64::from(answers.volume) * answers.retention.as_secs() * EVENT_BYTES;
    let size = match bytes / 1_000_000 {
        0..1_000 => "less than a gigabyte".to_owned(),
        megabytes => format!("{} GB", megabytes / 1_000),
    };
    let advice = if bytes > 100_000_000_000 {
        " That is large for one table: shorten the retention, and set `source.archive` to keep older events in files."
    } else {
        ""
    };
    format!(
        "Published events stay in the outbox for {}, so that you can trace and replay them. At a constant peak rate, \
         they would occupy {size}.{advice} Retention never removes an event that a stream still has to deliver.",
        show_duration(answers.retention)
    )
}

fn monitoring(answers: &Answers) -> String {
    let backlog = u64::from(answers.volume) * 600;
    let catch_up = answers.starter.design.catch_up;
    let severity = match answers.order {
        Order::Strict => "critical, because a dead event blocks its aggregate",
        Order::Relaxed => "a warning, because a dead event blocks no other events",
    };
    format!(
        "The rules in alerts.yml measure the backlog by age instead of size, because a large backlog can be harmless. \
         A ten-minute outage at your peak rate leaves {backlog} events. {catch_up}\n\n\
         The alert for dead events is {severity}. When an alert fires, start with `postbox status`."
    )
}
