//! Benchmark S9: how failing events affect other aggregates. Runs the S1 load unchanged, with one event in 1,000
//! rejected by the broker, and with 200,000 events blocked behind a rejected event.
//!
//! This module also provides the background workloads of S2 (`--beside`).

use super::drain::wait;
use super::{Beside, Scale, median, report, round};
use crate::audit::{self, Listener, Seen};
use crate::load::{self, KEYS, Written, payload};
use crate::machine::CpuMonitor;
use crate::relay::Relay;
use crate::world::{MEMORY_TOPIC, Setup, World};
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};
use tokio_postgres::types::ToSql;

/// A topic that rejects messages over 100 bytes.
const REFUSING: &str = "refusing";
const REFUSED: &str = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, destination)
    VALUES ($1, $2, 'order.refused', $3::text::json, 'refusing')";
const ONE_IN: u64 = 1_000;
/// Events in one transaction of the hot aggregate.
const HOT_BURST: u64 = 4;
const WAITING: u64 = 200_000;
const DELAYED: u64 = 1_000_000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// As in S1.
const WARM_UP: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq)]
enum Interference {
    None,
    Refused,
    Blocked,
}

struct Round {
    per_s: f64,
    cpu_us_per_event: f64,
}

pub(super) async fn run(scale: Scale) -> Result<()> {
    let Scale { clients, size, .. } = scale;
    let (rounds, time) = (scale.rounds(3), scale.time(Duration::from_secs(15)));
    let waiting = if scale.pause(WAIT_TIMEOUT) < WAIT_TIMEOUT { WAITING / 30 } else { WAITING };
    ensure!(KEYS.is_multiple_of(clients as u64), "--clients must divide {KEYS}, so that an aggregate has one writer");
    let world = World::start(Setup { bench: true, stream: "dead = \"block\"", ..Setup::default() })?;
    world.kafka[0].create_topic(REFUSING, 1, &[("max.message.bytes", "100")])?;
    let (written, watch) = (Written::new(clients), CpuMonitor::start()?);
    let mut relay = world.relay("bench")?;
    load::write_for(&world, &written, size, scale.pause(WARM_UP)).await?;
    let mut results = [const { Vec::new() }; 3];
    for n in 0..rounds {
        // Rotate the order, so that database growth affects all variants equally.
        let mut turns = [Interference::None, Interference::Refused, Interference::Blocked];
        turns.rotate_left(n % 3);
        for interference in turns {
            let aggregate = format!("{n}");
            if interference == Interference::Blocked {
                block(&world, &aggregate, waiting, size).await?;
            }
            let round;
            (round, relay) =
                measure(&world, &written, relay, (size, time), interference == Interference::Refused).await?;
            results[interference as usize].push(round);
            if interference == Interference::Blocked {
                let aggregate = format!("blocked/{aggregate}");
                world.run_postbox(&["events", "discard", "--aggregate", &aggregate, "--yes"])?;
                until(&world, "SELECT sum(waiting) = 0 AND sum(pending) = 0 FROM postbox.lag").await?;
            }
        }
    }
    let sql = "SELECT (SELECT sum(dead) FROM postbox.lag)::bigint, (SELECT count(*) FROM postbox.outbox WHERE aggregate_type = 'refused')";
    let counts = world.connect().await?.query_one(sql, &[]).await?;
    let (dead, refused): (i64, i64) = (counts.get(0), counts.get(1));
    ensure!(dead == refused, "the broker rejected {refused} events, but {dead} are dead");
    let (freed, there) = (rounds as u64 * waiting, audit::messages(&audit::client(&world.bootstrap())?, MEMORY_TOPIC)?);
    ensure!(there >= freed, "discarding dead events unblocked {freed} events, but only {there} arrived");
    let rss_mb = relay.rss_max_mb()?;
    relay.stop()?;
    let [alone, refused, blocked] = results.map(|rounds| {
        let all = |value: fn(&Round) -> f64| median(rounds.iter().map(value).collect());
        (all(|round| round.per_s), all(|round| round.cpu_us_per_event))
    });
    let audit = Listener::start(&world.bootstrap(), |_| {})?.finish()?;
    let figures = vec![
        ("clients", clients.into()),
        ("size", size.into()),
        ("rounds", rounds.into()),
        ("events_per_s", alone.0.round().into()),
        ("with_refused_per_s", refused.0.round().into()),
        ("with_blocked_per_s", blocked.0.round().into()),
        ("ratio_with_refused", round(refused.0 / alone.0).into()),
        ("ratio_with_blocked", round(blocked.0 / alone.0).into()),
        ("dead", dead.into()),
        ("waiting", waiting.into()),
        ("relay_cpu_us_per_event", round(alone.1).into()),
        ("relay_cpu_us_with_refused", round(refused.1).into()),
        ("relay_cpu_us_with_blocked", round(blocked.1).into()),
        ("relay_rss_mb", rss_mb.into()),
        ("foreign_cores", watch.foreign_cores()?.into()),
    ];
    report(&world, "s9", figures, &audit, written.truth()).await
}

/// Events per second from the first write until the last has arrived.
async fn measure(
    world: &World,
    written: &Written,
    relay: Relay,
    (size, time): (usize, Duration),
    refused: bool,
) -> Result<(Round, Relay)> {
    let relay = wait(world, written.events(), relay)?;
    let (before, cpu, start) = (written.events(), relay.cpu_us()?, Instant::now());
    let writing = load::write_for(world, written, size, time);
    if refused {
        tokio::select! {
            biased; // stop as soon as the writers finish
            written = writing => drop(written?),
            ended = refuse(world, || written.events(), size) => ended?,
        }
    } else {
        writing.await?;
    }
    let relay = wait(world, written.events(), relay)?;
    let events = (written.events() - before) as f64;
    let round = Round {
        per_s: events / start.elapsed().as_secs_f64(),
        cpu_us_per_event: (relay.cpu_us()? - cpu) as f64 / events,
    };
    eprintln!("{:.0} events/s, {:.2} µs each", round.per_s, round.cpu_us_per_event);
    Ok((round, relay))
}

/// Prepares the background workload of S2 before measurement starts.
pub(super) async fn begin(world: &World, scale: Scale) -> Result<()> {
    if matches!(scale.beside, Some(Beside::Refused | Beside::Blocked)) {
        world.kafka[0].create_topic(REFUSING, 1, &[("max.message.bytes", "100")])?;
    }
    match scale.beside {
        Some(Beside::Blocked) => block(world, "0", scale.events(WAITING), scale.size).await,
        Some(Beside::Delayed) => delay(world, scale.events(DELAYED), scale.size).await,
        _ => Ok(()),
    }
}

/// Runs the background workload of S2 from `begin` to `end`. Returns the number of events written to the hot aggregate.
pub(super) async fn run_background(world: &World, scale: Scale, (begin, end): (Instant, Instant)) -> Result<u64> {
    let Scale { rate, size, .. } = scale;
    tokio::time::sleep_until(begin.into()).await;
    match scale.beside {
        None | Some(Beside::Blocked | Beside::Delayed) => return Ok(0),
        Some(Beside::Refused) => {
            let written = || (begin.elapsed().as_secs_f64() * rate as f64) as u64;
            let refused = tokio::time::timeout_at(end.into(), refuse(world, written, size)).await;
            return refused.unwrap_or(Ok(())).map(|()| 0);
        }
        Some(Beside::Hot) => {}
    }
    let (mut client, mut events) = (world.connect().await?, 0);
    let insert = client.prepare(load::INSERT).await?;
    let mut ticker = tokio::time::interval(Duration::from_secs(HOT_BURST) / u32::try_from(rate)?);
    while Instant::now() < end {
        ticker.tick().await;
        let transaction = client.transaction().await?;
        for n in events..events + HOT_BURST {
            let event = hot(n);
            let values: [&(dyn ToSql + Sync); 3] =
                [&event.key.to_string(), &event.seq.cast_signed(), &payload(event.seq, size)];
            transaction.execute(&insert, &values).await?;
        }
        transaction.commit().await?;
        events += HOT_BURST;
    }
    Ok(events)
}

/// The n-th event of the hot aggregate.
pub(super) fn hot(n: u64) -> Seen {
    Seen { key: 2 * KEYS, seq: n + 1, event_id: 0 }
}

/// Writes one event that the broker will reject per 1,000 ordinary events. Returns only on error.
async fn refuse(world: &World, written: impl Fn() -> u64, size: usize) -> Result<()> {
    let (client, from) = (world.connect().await?, written());
    let (refused, text) = (client.prepare(REFUSED).await?, payload(0, size));
    let mut ticker = tokio::time::interval(Duration::from_millis(10));
    for n in 1.. {
        while (written() - from) / ONE_IN < n {
            ticker.tick().await;
        }
        client.execute(&refused, &[&"refused", &format!("{from}-{n}"), &text]).await?;
    }
    Ok(())
}

/// Creates an aggregate with `waiting` events blocked behind a dead event. Once unblocked, they go to a topic that is
/// not audited.
async fn block(world: &World, aggregate: &str, waiting: u64, size: usize) -> Result<()> {
    let client = world.connect().await?;
    client.execute(REFUSED, &[&"blocked", &aggregate, &payload(0, size)]).await?;
    until(world, "SELECT EXISTS (SELECT FROM postbox.held WHERE aggregate_type = 'blocked' AND state = 'dead')")
        .await?;
    let sql = format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, destination)
         SELECT 'blocked', $1, 'order.placed', $2::text::json, '{MEMORY_TOPIC}' FROM generate_series(1, {waiting})"
    );
    client.execute(&sql, &[&aggregate, &payload(0, size)]).await?;
    until(world, &format!("SELECT sum(waiting) = {waiting} FROM postbox.lag")).await
}

async fn delay(world: &World, events: u64, size: usize) -> Result<()> {
    let sql = format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, available_at)
         SELECT 'delayed', n::text, 'order.reminded', $1::text::json, now() + interval '1 day' + n * interval '1 second' FROM generate_series(1, {events}) n"
    );
    world.connect().await?.execute(&sql, &[&payload(0, size)]).await?;
    until(world, &format!("SELECT sum(delayed) = {events} FROM postbox.lag")).await?;
    // Finish the maintenance caused by the bulk insert, so that only the cost of waiting events is measured.
    for rest in ["VACUUM ANALYZE postbox.outbox", "VACUUM ANALYZE postbox.held", "CHECKPOINT"] {
        world.connect().await?.batch_execute(rest).await?;
    }
    Ok(())
}

async fn until(world: &World, fact: &str) -> Result<()> {
    let (client, start) = (world.connect().await?, Instant::now());
    while !client.query_one(fact, &[]).await?.get::<_, Option<bool>>(0).unwrap_or_default() {
        ensure!(start.elapsed() < WAIT_TIMEOUT, "timed out after {WAIT_TIMEOUT:?} waiting for: {fact}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}
