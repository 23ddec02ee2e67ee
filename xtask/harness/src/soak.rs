//! `cargo x soak`: writes events at a steady rate, with a broker outage in the middle of the run. Tracks the relay's
//! memory and the backlog's size and age, and verifies the deliveries.

mod report;

use crate::audit::{Listener, Mismatch};
use crate::bench::{spent, tables};
use crate::latencies::{Latencies, ms};
use crate::load::{self, place};
use crate::relay::Relay;
use crate::world::{Setup, World};
use crate::{Reported, builds};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use postbox_testkit::services::Kafka;
use report::Sample;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::time::MissedTickBehavior;
use tokio_postgres::Client;

/// The relay's memory limit, regardless of the size of the backlog.
const RSS_MAX_MB: f64 = 96.0;
/// Writer connections. With fsync on, each commits a few hundred events per second.
const WRITERS: u64 = 32;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest allowed time without a delivery after the writers and the outage have finished.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const BYTES_PER_GB: f64 = 1e9;

#[derive(Args, Clone, Copy)]
pub(crate) struct Options {
    /// Duration of the write load
    #[arg(long, default_value_t = 30.0, value_parser = positive)]
    minutes: f64,
    /// Duration of the broker outage [default: a third of the run]
    #[arg(long, value_parser = positive)]
    outage_minutes: Option<f64>,
    /// Events per second
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Payload size in bytes
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(100..))]
    size: u64,
    /// Gigabytes of payload to write before the relay starts
    #[arg(long, default_value_t = 0.0, value_parser = positive)]
    backlog_gb: f64,
}

fn positive(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|n: &f64| n.is_finite() && *n >= 0.0);
    number.ok_or_else(|| "expected a non-negative number, such as 0.5".into())
}

pub(crate) fn run(options: Options) -> Result<()> {
    let time = Duration::from_secs_f64(options.minutes * 60.0);
    let outage = options.outage_minutes.map_or(time / 3, |minutes| Duration::from_secs_f64(minutes * 60.0));
    ensure!(outage < time, "the outage must be shorter than the run: --minutes {}", options.minutes);
    if builds::rerun_in_release()? {
        return Ok(());
    }
    tokio::runtime::Runtime::new()?.block_on(soak(options, time, outage))
}

async fn soak(options: Options, time: Duration, outage: Duration) -> Result<()> {
    let mut world = World::start(Setup { bench: true, statements: true, ..Setup::default() })?;
    let backlog = (options.backlog_gb * BYTES_PER_GB / options.size as f64) as u64;
    if backlog > 0 {
        load::fill(&world, 0, backlog, options.size as usize).await?;
    }
    let in_time = |seconds: f64| (options.rate as f64 * seconds) as u64;
    let events = backlog..backlog + in_time(time.as_secs_f64());
    let latencies = Latencies::new(events.end);
    let listener = Listener::start(&world.bootstrap(), {
        let latencies = latencies.clone();
        move |seen| latencies.arrived(load::number(seen))
    })?;
    let kafka = world.kafka.remove(0);
    let client = world.connect().await?;
    client.batch_execute("CREATE EXTENSION pg_stat_statements").await?;
    let written = Arc::new(AtomicU64::new(backlog));
    let mut run =
        Run { relay: world.relay("soak")?, listener, client, written, begin: Instant::now(), samples: vec![] };
    let outbox = (world.url(), load::INSERT);
    let writers =
        load::write_steadily(outbox, WRITERS, events.clone(), options.rate, options.size as usize, run.begin, {
            let (written, latencies) = (run.written.clone(), latencies.clone());
            move |n| {
                latencies.committed(n);
                written.fetch_add(1, Relaxed);
            }
        });
    let breaking = tokio::task::spawn_blocking(move || run_outage(kafka, (time - outage) / 2, outage));
    let work = async {
        load::all(writers).await?;
        breaking.await?
    };
    let (_kafka, out) = run.watch(events.end, work).await?; // keep the broker alive for the audit
    let Run { relay, listener, samples, begin, client, .. } = run;
    let rss_max_mb = relay.rss_max_mb()?;
    relay.stop()?;

    let audit = listener.finish()?;
    let Mismatch { lost, phantom } = audit.against((0..events.end).map(place));
    let out = out.map(|at| at.duration_since(begin).as_secs_f64());
    eprintln!("{}", report::show(&samples, out));
    let recovery = report::recovery(&samples, out, options.rate);
    let p99_ms = |[from, to]: [f64; 2]| {
        let range = backlog + in_time(from)..backlog + in_time(to);
        Ok::<_, anyhow::Error>((!range.is_empty()).then_some(ms(&latencies.of(range)?, 99.0)))
    };
    let mut drift = Vec::new();
    for part in report::parts(out, recovery, time.as_secs_f64()) {
        let spent = report::per_event(&samples, part[0], part[1]);
        let [wal_bytes, statements] = [0, 1].map(|n| spent.map(|spent| spent[n]));
        drift.push(
            json!({ "p99_ms": p99_ms(part)?, "wal_bytes_per_event": wal_bytes, "statements_per_event": statements }),
        );
    }
    println!(
        "{}",
        json!({ "minutes": options.minutes, "rate": options.rate, "size": options.size, "outage_seconds": outage.as_secs(), "backlog_gb": options.backlog_gb,
            "written": events.end, "lost": lost, "reordered": audit.reordered, "duplicated": audit.duplicated, "rss_max_mb": rss_max_mb,
            "recovery_seconds": recovery.map(|recovery| recovery.seconds), "recovery_events_per_s": recovery.map(|recovery| recovery.events_per_s),
            "before_and_after": drift, "tables": tables(&client).await? })
    );
    if lost + audit.reordered + phantom > 0 {
        bail!(Reported(format!("{lost} lost, {} reordered, {phantom} delivered but never committed", audit.reordered)));
    }
    ensure!(
        rss_max_mb < RSS_MAX_MB,
        Reported(format!("the relay used {rss_max_mb} MB of memory; the limit is {RSS_MAX_MB} MB"))
    );
    Ok(())
}

/// The restarted broker, and the start and end of its outage.
type BrokerOutage = (Kafka, [Instant; 2]);

/// Waits for `after`, kills the broker, and restarts it after `outage`.
fn run_outage(mut kafka: Kafka, after: Duration, outage: Duration) -> Result<BrokerOutage> {
    std::thread::sleep(after);
    let gone = Instant::now();
    if !outage.is_zero() {
        kafka.crash()?;
        eprintln!("the broker is down for {outage:?}");
        std::thread::sleep(outage);
        kafka.restart()?;
        eprintln!("the broker is back");
    }
    Ok((kafka, [gone, Instant::now()]))
}

struct Run {
    relay: Relay,
    listener: Listener,
    client: Client,
    written: Arc<AtomicU64>,
    begin: Instant,
    samples: Vec<Sample>,
}

impl Run {
    /// Takes samples until `work` finishes and all events have arrived. Returns the result of `work`.
    async fn watch(&mut self, events: u64, work: impl Future<Output = Result<BrokerOutage>>) -> Result<BrokerOutage> {
        tokio::pin!(work);
        let mut ticker = tokio::time::interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut done, mut moved) = (None, (0, Instant::now()));
        loop {
            tokio::select! {
                biased; // notice completion before taking another sample
                ended = &mut work, if done.is_none() => {
                    done = Some(ended?);
                    moved.1 = Instant::now();
                }
                _ = ticker.tick() => self.sample().await?,
            }
            let delivered = self.listener.delivered();
            if delivered > moved.0 {
                moved = (delivered, Instant::now());
            }
            match done.take() {
                Some(done) if delivered >= events => return Ok(done),
                Some(not_yet) => done = Some(not_yet),
                None => continue,
            }
            ensure!(!self.listener.ended(), "the consumer stopped with an error");
            ensure!(
                moved.1.elapsed() < WAIT_TIMEOUT,
                "{delivered} of {events} arrived, then nothing:\n{}",
                self.relay.log_tail()
            );
        }
    }

    async fn sample(&mut self) -> Result<()> {
        self.relay.alive()?;
        let age = "SELECT extract(epoch FROM max(oldest_unpublished))::float8 FROM postbox.lag";
        let row = self.client.query_one(age, &[]).await.context("cannot query the age of the backlog")?;
        let arrived = self.listener.delivered();
        let waiting = self.written.load(Relaxed).saturating_sub(arrived);
        let age_s = row.get::<_, Option<f64>>(0).unwrap_or_default();
        self.samples.push(Sample {
            at_s: self.begin.elapsed().as_secs_f64(),
            rss_mb: self.relay.rss_mb()?,
            waiting,
            age_s,
            arrived,
            spent: spent(&self.client).await?,
        });
        let Sample { at_s, rss_mb, .. } = self.samples[self.samples.len() - 1];
        if self.samples.len().is_multiple_of(30) {
            eprintln!("after {at_s:.0} s: {rss_mb} MB, backlog of {waiting} events, oldest {age_s:.1} s");
        }
        Ok(())
    }
}
