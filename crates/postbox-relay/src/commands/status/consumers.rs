//! The part of `postbox status` that shows consumers and their workers.
//!
//! A receiver moves a broker's messages into a consumer's queue.

use super::{age, describe_pause};
use crate::commands::output::compact_table;
use crate::escape;
use crate::service::{Consumer, lowercase_start};
use postbox_queue::internal::{WorkerStatus, advice};

const COLUMNS: [&str; 13] = [
    "CONSUMER",
    "PENDING",
    "DEAD",
    "RETRY",
    "WAITING",
    "EARLY",
    "LAG",
    "LAST APPLIED",
    "RECEIVER",
    "IN BROKER",
    "RECEIVED",
    "DUPLICATES",
    "IGNORED",
];

const WORKER_COLUMNS: [&str; 6] = ["WORKER", "CONSUMER", "RUNNING", "LONGEST", "EVENT", "SILENT FOR"];

/// The consumers' table with its remarks, and the workers' table. Each is `None` if it would have no row.
pub(super) fn sections(consumers: &[Consumer<'_>]) -> [Option<String>; 2] {
    let rows = Vec::from_iter(consumers.iter().map(row));
    let remarks = String::from_iter(consumers.iter().flat_map(remarks));
    let workers = Vec::from_iter(consumers.iter().flat_map(worker_rows));

    // A broker without a backlog must not look like one that gives no figure.
    let mut always = vec!["CONSUMER", "PENDING", "DEAD"];
    always.extend(consumers.iter().any(|consumer| consumer.needs_receiver).then_some("IN BROKER"));

    [
        (!rows.is_empty()).then(|| compact_table(&COLUMNS, &always, &rows) + &remarks),
        (!workers.is_empty()).then(|| compact_table(&WORKER_COLUMNS, &["WORKER", "CONSUMER"], &workers)),
    ]
}

fn row(consumer: &Consumer<'_>) -> Vec<String> {
    let status = &consumer.status;
    // A consumer whose queue the relay fills needs no receiver, so "none" would be a false alarm.
    let receiver = status.receiver.as_deref().unwrap_or(if consumer.needs_receiver { "none" } else { "-" });
    let count = |state: &str, events: u64| {
        let about = if status.estimated.contains(state) { "about " } else { "" };
        format!("{about}{events}")
    };

    vec![
        status.consumer.clone(),
        count("pending", status.pending),
        count("dead", status.dead),
        count("retry", status.retry),
        count("waiting", status.waiting),
        count("early", status.early),
        age(status.lag),
        age(status.last_applied),
        receiver.into(),
        status.backlog.map_or("-".into(), |backlog| backlog.to_string()),
        status.received.to_string(),
        status.duplicates.to_string(),
        consumer.work().map_or("-".into(), |work| work.ignored.to_string()),
    ]
}

fn worker_rows(consumer: &Consumer<'_>) -> Vec<Vec<String>> {
    let work = &consumer.status.work;
    let row = |worker: &WorkerStatus| {
        // `work.running` is sorted with the longest-running handler first.
        let running = Vec::from_iter(work.running.iter().filter(|handler| handler.is_on(worker)));
        vec![
            worker.name.clone(),
            consumer.status.consumer.clone(),
            format!("{} of {}", running.len(), worker.concurrency),
            age(running.first().map(|handler| handler.duration)),
            running.first().map_or("-".into(), |handler| format!("{} {}", handler.event_id, handler.event_type)),
            age((!worker.is_alive()).then_some(worker.last_seen)),
        ]
    };
    work.workers.iter().map(row).collect()
}

fn remarks(consumer: &Consumer<'_>) -> Vec<String> {
    let status = &consumer.status;
    let name = &status.consumer;
    let list = |state: &str| format!("hint: run `postbox events list --consumer {name} --state {state}`");

    let remarks = [
        status.pause.as_ref().map(|pause| describe_pause(name, pause)),
        consumer.stall().map(escape::line),
        consumer.lacks_receiver().then(|| "no receiver is running; hint: run `postbox receive`".into()),
        (status.dead > 0).then(|| format!("events are dead; {}", list("dead"))),
        (consumer.status.failing() > 0).then(|| format!("events are failing, and will be retried; {}", list("retry"))),
        (status.early > 0).then(|| format!("events wait for a lower aggregate_seq; {}", list("early"))),
        status.limiting_rate().map(|rate| format!("the pending events start at the consumer's rate of {rate}")),
        advice::never_arrived(&consumer.never_arrived, consumer.topics).map(|text| escape::line(&text)),
    ];

    let of_workers = consumer
        .status
        .worker_problems()
        .map(|problem| escape::line(&format!("{}; hint: {}", lowercase_start(&problem.message), problem.hint)));
    remarks.into_iter().flatten().chain(of_workers).map(|remark| format!("{name}: {remark}\n")).collect()
}
