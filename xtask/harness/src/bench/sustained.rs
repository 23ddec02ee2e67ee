//! `cargo x bench sustained`: the path of [`orders`](super::orders) for ten minutes, beside River. Checkpoints and autovacuum
//! then take part, which a short run never meets.

use super::orders::{BILLED, Bench, Load};
use super::site::Site;
use super::{ResultFields, Scale, line, round};
use crate::world::Setup;
use anyhow::Result;
use serde_json::Value;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

const CONTENDERS: [&str; 2] = ["postbox", "river"];
const LOAD: Load = Load { orders_per_s: 200, consumers: 1 };
const TIME: Duration = Duration::from_mins(10);

/// The latency is reported for each of this many equal periods.
const PERIODS: u64 = 10;
/// Autovacuum visits a database once a minute, so this finds most of each peak of dead rows.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

const WAL_BYTES: &str = "SELECT pg_current_wal_lsn() - '0/0'";
const DATABASE_BYTES: &str = "SELECT pg_database_size(current_database())";
const DEAD_ROWS: &str = "SELECT coalesce(sum(n_dead_tup), 0) FROM pg_stat_user_tables";
const DEAD_ROWS_MADE: &str = "SELECT sum(n_tup_upd + n_tup_del) FROM pg_stat_user_tables";

pub(super) fn run(scale: Scale) -> Result<()> {
    let bench = Bench::start(scale, Setup { checkpoints: true, ..Setup::default() })?;
    let orders = LOAD.orders_per_s * scale.time(TIME).as_secs().max(1);

    for contender in CONTENDERS {
        println!("{}", line(&measure(&bench, contender, orders)?));
    }
    Ok(())
}

fn measure(bench: &Bench, contender: &str, orders: u64) -> Result<ResultFields> {
    let site = bench.site()?;
    site.sql("CHECKPOINT")?;
    let wal_before = site.number(WAL_BYTES)?;
    let size_before = site.number(DATABASE_BYTES)?;

    let (running, ended) = mpsc::channel();
    let (cpu_ms_per_event, most_dead_rows) = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| most_dead_rows(&site, ended));
        let cpu_ms_per_event = bench.place_and_bill(&site, contender, LOAD, orders);
        drop(running);

        (cpu_ms_per_event, sampler.join().expect("the sampler does not panic"))
    });

    // The counters include the warm-up, so its orders count too.
    let events = site.number("SELECT count(*) FROM orders")?;
    let figures = vec![
        ("scenario", "sustained".into()),
        ("contender", contender.into()),
        ("orders", orders.into()),
        ("database_cpu_ms_per_event", round(cpu_ms_per_event?).into()),
        ("wal_bytes_per_event", round((site.number(WAL_BYTES)? - wal_before) / events).into()),
        ("disk_bytes_per_event", round((site.number(DATABASE_BYTES)? - size_before) / events).into()),
        ("dead_rows_made_per_event", round(site.number(DEAD_ROWS_MADE)? / events).into()),
        ("dead_rows_most", most_dead_rows?.into()),
        ("p50_ms_by_period", latencies(&site, orders, 0.5)?),
        ("p99_ms_by_period", latencies(&site, orders, 0.99)?),
    ];

    site.remove()?;
    Ok(figures)
}

/// Samples the database until the sender of `ended` is dropped.
fn most_dead_rows(site: &Site, ended: Receiver<()>) -> Result<f64> {
    let mut most: f64 = 0.0;
    while ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        most = most.max(site.number(DEAD_ROWS)?);
    }

    Ok(most.max(site.number(DEAD_ROWS)?))
}

/// One percentile of the latency for each period. The orders follow a fixed schedule, so an order's id gives its period.
fn latencies(site: &Site, orders: u64, fraction: f64) -> Result<Value> {
    let cells = site.sql(&format!(
        "SELECT percentile_cont({fraction}) WITHIN GROUP (ORDER BY latency_ms)
         FROM ({BILLED}) billed
         GROUP BY id * {PERIODS} / {orders}
         ORDER BY min(id)"
    ))?;

    cells.iter().flatten().map(|cell| Ok(round(cell.parse()?))).collect()
}
