//! `cargo x bench tenants`: what one relay with the default `[tenants]` settings needs for many tenants on PostgreSQL.
//! It measures the cost of `idle` tenants in databases and in schemas, and then a few `busy` tenants among them.
//!
//! A tenant is a customer with an outbox of its own. A turn is a period in which the relay holds connections to a tenant,
//! and delivers its events. Each tenant gets a first turn when the relay starts.

mod busy;
mod idle;

use super::{ResultFields, Scale, line, round};
use crate::builds;
use crate::source_world::SourceWorld;
use crate::tenant_world::{Layout, TenantWorld};
use crate::world::Setup;
use anyhow::Result;
use std::time::{Duration, Instant};

/// A multiple of the default intervals at which the relay probes idle tenants and rereads their list, so that the
/// measurement covers whole cycles.
const IDLE_TIME: Duration = Duration::from_secs(20);
const BASELINE_TIME: Duration = Duration::from_secs(5);
/// The last of the first turns ends within this time.
const SETTLE: Duration = Duration::from_secs(2);

/// Numbers of tenants.
#[derive(Clone, Copy)]
struct Counts {
    few: u64,
    many: u64,
    busy: u64,
    /// The idle tenants that get an event while the others are busy.
    woken: u64,
}

const FULL: Counts = Counts { few: 20, many: 200, busy: 5, woken: 40 };
const SMALL: Counts = Counts { few: 2, many: 10, busy: 5, woken: 4 };

pub(super) async fn run(scale: Scale) -> Result<()> {
    let counts = if scale.small { SMALL } else { FULL };
    // A small run uses a debug build of the relay.
    let mut shared = SourceWorld::start(&builds::full_relay(scale.small)?, Setup { bench: true, ..Setup::default() })?;

    for layout in [Layout::PostgresSchemas, Layout::PostgresDatabases] {
        for tenants in [counts.few, counts.many] {
            // The busy tenants share a relay with the last measurement, which saves a round of first turns.
            let is_last = layout == Layout::PostgresDatabases && tenants == counts.many;
            measure(&mut shared, layout, tenants, is_last.then_some(counts), scale).await?;
        }
    }
    Ok(())
}

/// Prints the idle cost on a new server. With `load`, it also prints the measurement with busy tenants.
async fn measure(
    shared: &mut SourceWorld,
    layout: Layout,
    tenants: u64,
    load: Option<Counts>,
    scale: Scale,
) -> Result<()> {
    let begun = Instant::now();
    let tenant_settings = "";
    let world = TenantWorld::start(shared, layout, tenant_settings).await?;
    world.populate(tenants).await?;
    eprintln!("{layout:?}: {tenants} tenants created in {:.0} s", begun.elapsed().as_secs_f64());

    let mut relay = world.relay("bench", "bench")?;
    let first_turns = idle::wait_for_first_turns(&world, tenants, &mut relay).await?;
    tokio::time::sleep(SETTLE).await;
    let cost = idle::cost(&world, &relay, scale.time(IDLE_TIME)).await?;

    let loaded = match load {
        Some(counts) => busy::run(&world, &relay, counts, scale).await,
        None => Ok(()),
    };
    relay.stop()?;

    // Autovacuum visits every database, with or without postbox, so the server's CPU is also measured without a relay.
    // `scale.pause` and `scale.time` both shorten a period in a small run, but only `time` follows `--seconds`.
    let baseline = idle::database_percent(&world, scale.pause(BASELINE_TIME)).await?;

    let mut figures: ResultFields = vec![
        ("scenario", "tenants-idle".into()),
        ("layout", if layout == Layout::PostgresSchemas { "schemas" } else { "databases" }.into()),
        ("tenants", tenants.into()),
        ("first_turns_s", round(first_turns.as_secs_f64()).into()),
        ("database_cpu_percent_without_relay", round(baseline).into()),
    ];
    figures.extend(cost);
    println!("{}", line(&figures));
    loaded
}
