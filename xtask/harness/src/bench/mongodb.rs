//! `cargo x bench mongodb`: drains a backlog from a change stream into a file, and compares the rate with that of the
//! driver, which only reads the same changes.

use super::{Scale, line, median, round};
use crate::relay::Relay;
use crate::world::postbox;
use crate::{builds, load, shell};
use anyhow::{Context, Result, ensure};
use mongodb::Database;
use mongodb::bson::{Document, RawDocumentBuf, Timestamp, doc};
use postbox::Event;
use postbox::mongodb::Outbox;
use postbox_testkit::brokers::mongodb::shared_database;
use std::path::Path;
use std::time::{Duration, Instant};

const EVENTS_PER_TRANSACTION: u64 = 100;
const AGGREGATES: u64 = 1_000;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) async fn run(scale: Scale) -> Result<()> {
    let binary = builds::full_relay(scale.small)?;
    let folder = tempfile::tempdir()?;
    let url = shared_database()?;
    let database = mongodb::Client::with_uri_str(&url).await?.default_database().context("the URL has a database")?;

    let configure = |stream: &str| {
        let config = format!("[source]\nurl = '{url}'\n[stream.{stream}]\nsink = 'stdout'\n");
        std::fs::write(folder.path().join("postbox.toml"), config)
    };
    configure("main")?;
    shell::output(postbox(&binary, folder.path(), &["migrate"]))?;

    let events = scale.events(200_000).next_multiple_of(EVENTS_PER_TRANSACTION);
    let start = fill(&database, events, scale.size).await?;

    let mut bare = Vec::new();
    let mut relayed = Vec::new();
    let mut rss_mb = 0.0_f64;
    for round in 0..scale.rounds(3) {
        bare.push(bare_rate(&database, start, events).await?);
        // A stream is a named delivery with its own progress, so a new name reads the same backlog again.
        let stream = format!("round{round}");
        configure(&stream)?;
        let (rate, rss) = relay_rate(&binary, folder.path(), &database, &stream, events).await?;
        relayed.push(rate);
        rss_mb = rss_mb.max(rss);
    }

    let ratio = median(relayed.iter().zip(&bare).map(|(relayed, bare)| relayed / bare).collect());
    let figures = vec![
        ("scenario", "mongodb".into()),
        ("events", events.into()),
        ("events_per_s", median(relayed).round().into()),
        ("bare_per_s", median(bare).round().into()),
        ("ratio_to_bare", round(ratio).into()),
        ("relay_rss_mb", rss_mb.into()),
    ];
    println!("{}", line(&figures));
    Ok(())
}

/// Returns a cluster time before the first event.
async fn fill(database: &Database, events: u64, size: usize) -> Result<Timestamp> {
    let outbox = Outbox::new(database);
    let mut session = database.client().start_session().await?;
    // A session has no operation time until it has run a command. The query's result does not matter.
    database.collection::<Document>("outbox").find_one(doc! {}).session(&mut session).await?;
    let start = session.operation_time().context("a replica set reports its time")?;

    for first in (0..events).step_by(EVENTS_PER_TRANSACTION as usize) {
        let event = |n: u64| {
            Event::new("order", (n % AGGREGATES).to_string(), "order.placed").json_text(load::payload(n, size))
        };
        session.start_transaction().await?;
        outbox.publish_all(&mut session, &Vec::from_iter((first..first + EVENTS_PER_TRANSACTION).map(event))).await?;
        session.commit_transaction().await?;
    }
    Ok(start)
}

/// Events per second for the driver alone. Raw documents keep the cost of decoding out of this baseline.
async fn bare_rate(database: &Database, start: Timestamp, events: u64) -> Result<f64> {
    let begun = Instant::now();
    let outbox = database.collection::<RawDocumentBuf>("outbox");
    let mut changes = outbox.watch().start_at_operation_time(start).await?.with_type::<RawDocumentBuf>();

    let mut read = 0;
    while read < events {
        ensure!(begun.elapsed() < DRAIN_TIMEOUT, "the driver has read {read} of {events} changes");
        read += u64::from(changes.next_if_any().await?.is_some());
    }
    Ok(events as f64 / begun.elapsed().as_secs_f64())
}

/// Events per second from the lease's acquisition to the last checkpoint, and the peak memory in MB.
async fn relay_rate(
    binary: &Path,
    folder: &Path,
    database: &Database,
    stream: &str,
    events: u64,
) -> Result<(f64, f64)> {
    let mut relay = Relay::spawn(postbox(binary, folder, &["relay"]), folder.join(format!("{stream}.log")))?;
    // A stream's document has its lease (`holder`, the relay that serves it) and its checkpoint (`last_id`).
    let state = database.collection::<Document>("postbox_state");

    let started = Instant::now();
    let mut begun = None;
    loop {
        let lease = state.find_one(doc! { "_id": { "pk": "outbox", "sk": stream } }).await?.unwrap_or_default();
        begun = begun.or(lease.contains_key("holder").then(Instant::now));
        // A stream's first relay numbers the events from 2, so the last one has the id `events + 1`.
        if lease.get_i64("last_id").is_ok_and(|id| id as u64 > events) {
            break;
        }

        relay.alive()?;
        ensure!(started.elapsed() < DRAIN_TIMEOUT, "the relay did not drain the backlog");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let rate = events as f64 / begun.context("the relay has held the lease")?.elapsed().as_secs_f64();
    let rss_mb = relay.rss_max_mb()?;
    let sent = relay.count_log_lines(&["order.placed"]);
    relay.stop()?;
    ensure!(sent as u64 == events, "{sent} of {events} events were sent");
    Ok((rate, rss_mb))
}
