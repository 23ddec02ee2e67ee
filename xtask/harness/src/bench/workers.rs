//! `cargo x bench workers`: the libraries' workers beside other job queues on PostgreSQL, and beside a bare loop of their driver.
//! Each library's task `bench-worker` runs one contender, and checks that every event had one effect.

use super::receive::{enqueue, ratio};
use super::{Scale, line, median};
use crate::receive_world::ReceiveWorld;
use crate::world::{Setup, connect};
use crate::{builds, shell};
use anyhow::{Context, Result};

const AGGREGATES: u64 = 3_000;

/// postbox while another transaction stays open, so that the server can remove no dead row.
const BESIDE_OPEN_TRANSACTION: &str = "postbox-beside-open-transaction";

/// postbox with a handler that commits its effect separately from the completion, as the other queues do by default.
const WITHOUT_TRANSACTION: &str = "postbox-without-transaction";
/// 200 handlers without a transaction on two connections. Each waits for a second, so the best rate is 200.
const SLOW_CALLS: &str = "postbox-slow-calls";
/// Limits that contender's events to about ten seconds of work.
const SLOW_CALLS_MAX: u64 = 2_000;

/// Limits a backlog of large events.
const BACKLOG_BYTES_MAX: u64 = 400_000_000;

/// Each library's contenders, with postbox first. A `bare` one runs the handlers' transactions without any queue.
const CONTENDERS: [(Library, &[&str]); 5] = [
    (
        Library::Python,
        &[
            "postbox",
            "postbox-list",
            "pgqueuer",
            "procrastinate",
            "bare",
            "postbox-async",
            "bare-async",
            "postbox-asyncpg",
            "bare-asyncpg",
            "postbox-sqlalchemy",
            "bare-sqlalchemy",
            "postbox-django",
            "bare-django",
        ],
    ),
    (
        Library::Go,
        &[
            "postbox",
            "postbox-list",
            "river-transactional",
            WITHOUT_TRANSACTION,
            "river",
            "bare",
            BESIDE_OPEN_TRANSACTION,
            SLOW_CALLS,
        ],
    ),
    (
        Library::Typescript,
        &[
            "postbox",
            "postbox-list",
            "pg-boss-transactional",
            WITHOUT_TRANSACTION,
            "pg-boss",
            "graphile-worker",
            "bare",
        ],
    ),
    (Library::Java, &["postbox", "postbox-list", "bare"]),
    (Library::Rust, &["postbox", "postbox-list", "bare"]),
];

/// A library whose worker the scenario can measure.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(super) enum Library {
    Python,
    Go,
    Typescript,
    Java,
    Rust,
}

/// What a library's task prints.
#[derive(Clone, Copy)]
struct Measurement {
    events_per_s: f64,
    /// The CPU time of the worker's process for each event.
    cpu_us: f64,
}

pub(super) async fn run(scale: Scale) -> Result<()> {
    let binary = builds::full_relay(scale.small)?;
    let receive_settings = "";
    let world =
        ReceiveWorld::start(&binary, "queue", Setup { bench: true, ..Setup::default() }, receive_settings).await?;
    let events = scale.events(30_000).min(BACKLOG_BYTES_MAX / scale.size.max(1) as u64);
    let events_of = |contender: &str| if contender == SLOW_CALLS { events.min(SLOW_CALLS_MAX) } else { events };

    for (library, contenders) in CONTENDERS {
        if scale.library.is_some_and(|only| only != library) {
            continue;
        }

        let library = format!("{library:?}").to_lowercase();
        let tasks = format!("clients/{library}/tasks");
        shell::output(shell::command("bash", &[&tasks, "prepare"]))?;

        let mut results = vec![Vec::new(); contenders.len()];
        for _ in 0..scale.rounds(3) {
            for (contender, rounds) in contenders.iter().zip(&mut results) {
                rounds.push(measure(&world.consumer_url, &tasks, contender, events_of(contender), scale.size).await?);
            }
        }

        let rates = |rounds: &[Measurement]| Vec::from_iter(rounds.iter().map(|round| round.events_per_s));
        for (contender, rounds) in contenders.iter().zip(&results) {
            let figures = vec![
                ("scenario", "workers".into()),
                ("library", library.as_str().into()),
                ("contender", (*contender).into()),
                ("events", events_of(contender).into()),
                ("events_per_s", median(rates(rounds)).round().into()),
                ("cpu_us_per_event", median(rounds.iter().map(|round| round.cpu_us).collect()).round().into()),
                // Above 1, postbox is faster than this contender.
                ("ratio_of_postbox", ratio(&rates(&results[0]), &rates(rounds)).into()),
            ];
            println!("{}", line(&figures));
        }
    }
    Ok(())
}

/// This fills postbox's queue, and any other contender fills its own before its clock starts.
async fn measure(url: &str, tasks: &str, contender: &str, events: u64, size: usize) -> Result<Measurement> {
    let client = connect(url).await?;
    let reset = "DROP TABLE IF EXISTS effect;
        CREATE TABLE effect (event text);
        TRUNCATE postbox.queue, postbox.queue_lane, postbox.queue_lease, postbox.queue_applied, postbox.inbox";
    client.batch_execute(reset).await?;

    let mode = if contender == BESIDE_OPEN_TRANSACTION { "postbox" } else { contender };
    if mode.starts_with("postbox") {
        // The two SQL expressions give event number `n` its aggregate and its state.
        enqueue(&client, events, &format!("(n % {AGGREGATES})::text"), "'new'", size).await?;
    }
    if contender == BESIDE_OPEN_TRANSACTION {
        // The transaction needs an id to hold back vacuum. It stays open until `client` is dropped.
        client.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
    }

    let arguments = [tasks, "bench-worker", mode, url, &events.to_string(), &size.to_string()];
    let printed = shell::json(shell::command("bash", &arguments))?;

    let figure = |name: &str| printed[name].as_f64().with_context(|| format!("{contender} printed no {name}"));
    Ok(Measurement { events_per_s: figure("rate")?, cpu_us: figure("cpu_us")? })
}
