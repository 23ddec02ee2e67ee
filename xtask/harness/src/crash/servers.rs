//! The server modes of `cargo x crash`. While two relays share four shards under load, the run repeatedly kills:
//!
//! - `--broker`: one of three Kafka brokers, which then restarts.
//! - `--database`: PostgreSQL, which then restarts.
//! - `--failover`: the PostgreSQL primary. Its standby is promoted and gets a new standby.
//!
//! After each recovery of the database, a relay is killed too, which tests early takeover on the new server: the other
//! relay continues without waiting for the victim's lease, a time-limited lock, to expire. A shard is a subset of the
//! aggregates, with a lease of its own.

use super::{Run, WAIT_TIMEOUT, Writers, early_takeovers, verify, wait_for_all_events};
use crate::audit::Listener;
use crate::world::{Setup, World};
use anyhow::{Result, bail};
use postbox_engine::Rng;
use std::time::{Duration, Instant};

/// A longer gap between events counts as the stall that a kill has caused.
const STALL_MS: u64 = 500;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Server {
    Broker,
    Database,
    Primary,
}

pub(super) async fn run(kills: u64, seed: u64, server: Server, pooler: bool) -> Result<()> {
    let relay = "lease = \"3s\"";
    let stream = "shards = 4";
    let cluster = server == Server::Broker;
    let standby = server == Server::Primary;
    let mut world = World::start(Setup { relay, stream, cluster, standby, pooler, ..Setup::default() })?;
    let listener = Listener::start(&world.bootstrap(), |_| {})?;
    let writers_reconnect = server != Server::Broker;
    let writers = Writers::start(&world, seed, writers_reconnect).await?;
    let mut relays = [world.relay("relay-0")?, world.relay("relay-1")?];

    let mut random = Rng::new(seed);
    let begin = Instant::now();
    let mut stalls_ms = vec![];
    // Each kill waits for 1,000 more deliveries, which show that the system has recovered, and then comes at a random
    // moment.
    for kill in 1..=kills {
        let before = listener.delivered();
        if !listener.wait_for(before + 1_000, WAIT_TIMEOUT) {
            bail!("delivery stalled before kill {kill}:\n{}", relays[0].log_tail());
        }
        tokio::time::sleep(Duration::from_millis(random.below(1_500))).await;

        let stall = listener.watch_stall();
        let killed = match server {
            Server::Broker => restart(&mut world, &mut random).await?,
            Server::Database => {
                world.postgres.crash()?;
                world.postgres.restart()?;
                "PostgreSQL".into()
            }
            Server::Primary => fail_over(&mut world)?,
        };
        stalls_ms.push(stall.longest(STALL_MS, WAIT_TIMEOUT));
        // A relay must survive the loss of a server. `alive` fails if it has exited.
        for relay in &mut relays {
            relay.alive()?;
        }

        if server != Server::Broker {
            let victim = random.below(2) as usize;
            listener.wait_for(listener.delivered() + 1_000, WAIT_TIMEOUT);
            relays[victim].kill()?;
            relays[victim] = world.relay(&format!("relay-{victim}"))?;
        }

        let after = begin.elapsed().as_secs_f64();
        eprintln!("kill {kill}/{kills} after {after:.1} s: {killed}; {} delivered", listener.delivered());
    }

    writers.stop().await?;
    wait_for_all_events(&world, &listener).await?;
    let early_takeovers = early_takeovers(&relays);
    for relay in relays {
        relay.stop()?;
    }

    // `verify` prints percentiles of the sorted stalls, and fails if an event was lost or reordered.
    // `repeat_stall_ms_max` is about consecutive crashes of relays, which these modes do not measure.
    stalls_ms.sort_unstable();
    verify(&world, listener, Run { kills, seed, stalls_ms, repeat_stall_ms_max: None, early_takeovers }).await.map(drop)
}

fn fail_over(world: &mut World) -> Result<String> {
    let port = world.postgres.port();
    world.fail_over()?;
    Ok(format!("PostgreSQL on port {port}, the primary"))
}

/// Kills a random broker and restarts it, usually after its partitions have elected new leaders.
async fn restart(world: &mut World, random: &mut Rng) -> Result<String> {
    let n = random.below(world.kafka.len() as u64) as usize;
    world.kafka[n].crash()?;
    tokio::time::sleep(Duration::from_millis(random.below(8_000))).await;
    world.kafka[n].restart()?;
    Ok(format!("broker {n}"))
}
