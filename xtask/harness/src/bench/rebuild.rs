//! `cargo x bench rebuild`: the rate and the memory of a backfill that gives a new consumer the whole outbox.

use super::site::Site;
use super::{Scale, line};
use crate::world::{Setup, start_postgres};
use crate::{builds, shell};
use anyhow::{Result, ensure};
use std::process::Stdio;
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn run(scale: Scale) -> Result<()> {
    let binary = builds::full_relay(scale.small)?;
    let server = start_postgres(Setup { bench: true, ..Setup::default() })?;
    let site = Site::create(&server, &binary)?;

    // A backfill takes only the events that the stream has published.
    let events = scale.events(1_000_000);
    site.write(events, scale.size)?;
    let mut publish = site.postbox(&["relay", "--once"]);
    publish.env("POSTBOX__STREAM__MAIN__SINK", "stdout").stdout(Stdio::null());
    shell::run(publish)?;

    let started = Instant::now();
    let mut command = site.spawn(site.postbox(&["consumers", "add", "report", "--since", "all", "--yes"]))?;
    let mut rss_mb = 0.0;
    while let Ok(peak) = command.rss_max_mb() {
        rss_mb = peak;
        std::thread::sleep(SAMPLE_INTERVAL);
    }

    let seconds = started.elapsed().as_secs_f64();
    ensure!(command.ended(Duration::from_secs(10))?.success(), "the command has failed:\n{}", command.log_tail());
    ensure!(site.number("SELECT count(*) FROM postbox.queue")? == events as f64, "the queue lacks events");

    let figures = vec![
        ("scenario", "rebuild".into()),
        ("events", events.into()),
        ("events_per_s", (events as f64 / seconds).round().into()),
        ("rss_mb", rss_mb.into()),
    ];
    println!("{}", line(&figures));
    Ok(())
}
