//! `cargo x bench workers`: the libraries' workers beside other job queues on PostgreSQL, with one event per transaction.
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

/// Each library's contenders, with postbox first. The second also commits the effect together with the completion.
const CONTENDERS: [(&str, &[&str]); 2] = [
    ("go", &["postbox", "river-transactional", WITHOUT_TRANSACTION, "river", BESIDE_OPEN_TRANSACTION, SLOW_CALLS]),
    ("typescript", &["postbox", "pg-boss-transactional", WITHOUT_TRANSACTION, "pg-boss", "graphile-worker"]),
];

pub(super) async fn run(scale: Scale) -> Result<()> {
    let binary = builds::full_relay(scale.small)?;
    let receive_settings = "";
    let world =
        ReceiveWorld::start(&binary, "queue", Setup { bench: true, ..Setup::default() }, receive_settings).await?;
    let events = scale.events(30_000);
    let events_of = |contender: &str| if contender == SLOW_CALLS { events.min(SLOW_CALLS_MAX) } else { events };

    for (library, contenders) in CONTENDERS {
        let tasks = format!("clients/{library}/tasks");
        shell::output(shell::command("bash", &[&tasks, "prepare"]))?;

        let mut rates = vec![Vec::new(); contenders.len()];
        for _ in 0..scale.rounds(3) {
            for (contender, rates) in contenders.iter().zip(&mut rates) {
                rates.push(measure(&world.consumer_url, &tasks, contender, events_of(contender), scale.size).await?);
            }
        }

        for (contender, own) in contenders.iter().zip(&rates) {
            let figures = vec![
                ("scenario", "workers".into()),
                ("library", library.into()),
                ("contender", (*contender).into()),
                ("events", events_of(contender).into()),
                ("events_per_s", median(own.clone()).round().into()),
                // Above 1, postbox is faster than this contender.
                ("ratio_of_postbox", ratio(&rates[0], own).into()),
            ];
            println!("{}", line(&figures));
        }
    }
    Ok(())
}

/// Returns events per second. This fills postbox's queue, and any other contender fills its own before its clock starts.
async fn measure(url: &str, tasks: &str, contender: &str, events: u64, size: usize) -> Result<f64> {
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
    shell::json(shell::command("bash", &arguments))?["rate"].as_f64().context("the task printed no rate")
}
