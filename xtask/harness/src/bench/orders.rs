//! `cargo x bench orders`: the README's path from placing an order to its committed invoice, under `postbox run` with the
//! Go library, beside River. Each measurement has a new database.

use super::site::Site;
use super::{Scale, line, median, round};
use crate::machine::{TICK_US, process_tree_ticks};
use crate::world::{Setup, start_postgres};
use crate::{builds, shell};
use anyhow::{Context, Result, ensure};
use postbox_testkit::services::Postgres;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// River is a job queue for Go, and `river-5ms` shortens its pause between fetches. `postbox-batch` applies up to 16 events in
/// a transaction, and `postbox-list` has a handler that takes a list. With `no-queue`, the writer bills its own order in a
/// second transaction.
const CONTENDERS: [&str; 6] = ["postbox", "postbox-batch", "postbox-list", "river", "river-5ms", "no-queue"];
/// A rate of 0 stands for as many as possible.
const LOADS: [Load; 4] = [
    Load { orders_per_s: 20, consumers: 1 },
    Load { orders_per_s: 200, consumers: 1 },
    Load { orders_per_s: 100, consumers: 5 },
    Load { orders_per_s: 0, consumers: 1 },
];
const TIME: Duration = Duration::from_secs(15);

const CREATE_TABLES: &str = "CREATE TABLE orders (id bigint PRIMARY KEY, placed_at timestamptz DEFAULT now());
    CREATE TABLE invoices (order_id bigint)";
/// Orders with negative ids are the warm-up. `billed_at` is the commit time of the invoice's transaction, which the server
/// tracks because of `commit_times`.
pub(super) const BILLED: &str = "SELECT o.id, o.placed_at, billed_at,
      1000 * date_part('epoch', billed_at - o.placed_at) AS latency_ms
    FROM orders o
    JOIN invoices i ON i.order_id = o.id
    CROSS JOIN pg_xact_commit_timestamp(i.xmin) billed_at
    WHERE o.id >= 0";

#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) orders_per_s: u64,
    /// Each writes an invoice for every order. River has a job for each.
    pub(super) consumers: u64,
}

pub(super) struct Bench {
    server: Postgres,
    relay: PathBuf,
    scale: Scale,
}

struct Measurement {
    cpu_ms_per_event: f64,
    latency_ms: f64,
    events_per_s: f64,
}

pub(super) fn run(scale: Scale) -> Result<()> {
    let bench = Bench::start(scale, Setup::default())?;

    for load in LOADS {
        let mut results = CONTENDERS.map(|_| Vec::new());
        // The contenders take turns within each round, so that a slow period of the machine does not hit only one of them.
        for _ in 0..scale.rounds(3) {
            for (contender, rounds) in CONTENDERS.iter().zip(&mut results) {
                rounds.push(bench.measure(contender, load)?);
            }
        }

        for (contender, rounds) in CONTENDERS.into_iter().zip(&results) {
            let median_of = |figure: fn(&Measurement) -> f64| round(median(rounds.iter().map(figure).collect())).into();
            let figures = vec![
                ("scenario", "orders".into()),
                ("contender", contender.into()),
                ("rate", (load.orders_per_s > 0).then_some(load.orders_per_s).into()),
                ("consumers", load.consumers.into()),
                ("database_cpu_ms_per_event", median_of(|it| it.cpu_ms_per_event)),
                ("latency_ms_median", median_of(|it| it.latency_ms)),
                ("events_per_s", median_of(|it| it.events_per_s)),
            ];
            println!("{}", line(&figures));
        }
    }
    Ok(())
}

impl Bench {
    pub(super) fn start(scale: Scale, setup: Setup) -> Result<Bench> {
        shell::output(shell::command("bash", &["clients/go/tasks", "build-orders"]))?;

        Ok(Bench {
            relay: builds::full_relay(scale.small)?,
            server: start_postgres(Setup { bench: true, commit_times: true, ..setup })?,
            scale,
        })
    }

    pub(super) fn site(&self) -> Result<Site<'_>> {
        let site = Site::create(&self.server, &self.relay)?;
        site.sql(CREATE_TABLES)?;
        Ok(site)
    }

    fn measure(&self, contender: &str, load: Load) -> Result<Measurement> {
        // `scale` applies the command line's options, such as `--small`, to these defaults.
        let orders = match load.orders_per_s {
            0 => self.scale.events(10_000),
            rate => rate * self.scale.time(TIME).as_secs().max(1),
        };

        let site = self.site()?;
        let cpu_ms_per_event = self.place_and_bill(&site, contender, load, orders)?;

        let of_billed = |aggregate: &str| site.number(&format!("SELECT {aggregate} FROM ({BILLED}) billed"));
        let latency_ms = of_billed("percentile_cont(0.5) WITHIN GROUP (ORDER BY latency_ms)")?;
        let seconds = of_billed("date_part('epoch', max(billed_at) - min(placed_at))")?;

        site.remove()?;
        Ok(Measurement { cpu_ms_per_event, latency_ms, events_per_s: orders as f64 / seconds })
    }

    /// Returns the server's CPU time for each order, in milliseconds.
    pub(super) fn place_and_bill(&self, site: &Site, contender: &str, load: Load, orders: u64) -> Result<f64> {
        let application = shell::root().join("clients/go/build/orders").display().to_string();
        let is_postbox = contender.starts_with("postbox");
        let mut command =
            if is_postbox { site.postbox(&["run", "--", &application]) } else { Command::new(application) };

        let numbers = [load.orders_per_s, orders, self.scale.size as u64, load.consumers];
        command.arg(contender).args(numbers.map(|number| number.to_string()));
        command.env("DATABASE_URL", &site.url);
        let cpu_us = self.server_cpu_us(command)?;

        let count = |what: &str| site.number(&format!("SELECT count({what}) FROM ({BILLED}) billed"));
        let is_complete = count("*")? as u64 == orders * load.consumers && count("DISTINCT id")? as u64 == orders;
        ensure!(is_complete, "{contender}: not every order has exactly one invoice from each consumer");

        Ok(cpu_us as f64 / 1e3 / orders as f64)
    }

    /// Runs the application, and returns the CPU time of all server processes between its two marks.
    fn server_cpu_us(&self, application: Command) -> Result<u64> {
        let mut begin = None;
        let mut end = None;
        shell::each_line(application, |line| match line {
            "begin" => begin = process_tree_ticks(self.server.pid()).ok(),
            "end" => end = process_tree_ticks(self.server.pid()).ok(),
            _ => eprintln!("{line}"),
        })?;

        let (begin, end) = begin.zip(end).context("the application did not mark its measurement")?;
        Ok(end.saturating_sub(begin) * TICK_US)
    }
}
