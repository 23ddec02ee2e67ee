//! The `operations` scenario: what searches, their indexes and an open dashboard cost.
//!
//! The outbox grows tenfold in several rounds. Half of them write with the search indexes and drain with a viewer on the
//! dashboard. Searches are timed before the first round and after the last.

use super::drain::{drain_into, prepare, warm};
use super::{Scale, median, report, round};
use crate::audit::Listener;
use crate::load;
use crate::relay::Relay;
use crate::shell;
use crate::world::{Setup, TOPIC, World};
use anyhow::{Result, ensure};
use serde_json::{Map, Value, json};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Each search with the number of rows that it must find at least. The correlation id is that of event 0.
const SEARCHES: [(&str, &[&str], usize); 5] = [
    ("pending", &["--state", "pending"], 0),
    ("dead", &["--state", "dead"], 0),
    ("busy_aggregate", &["--aggregate", "order/0"], 1),
    ("unknown_aggregate", &["--aggregate", "order/unknown"], 0),
    ("header", &["--header", "correlation_id=cfcd2084-95d5-65ef-66e7-dff9f98764da"], 1),
];
/// What a browser requests every two seconds, with both the overview and the live tail open.
const PAGES: [&str; 3] = ["overview", "series", "events"];

pub(super) async fn run(scale: Scale) -> Result<()> {
    let events = scale.events(2_000_000);
    let rounds = scale.rounds(3) as u64;
    let size = scale.size;
    let world = World::start(Setup { bench: true, ..Setup::default() })?;

    let mut written = events / 10;
    let step = events * 9 / 10 / (2 * rounds);
    // `prepare` writes and publishes one event more than its argument.
    prepare(&world, size, written - 1).await?;
    let small = time_searches(&world).await?;
    // A new broker spends CPU on JIT compilation, so it first gets events on another topic.
    warm(&world, events / 2)?;

    // Index 0 has the rounds without the indexes and the viewer, and index 1 those with them.
    let mut writes = [vec![], vec![]];
    let mut drains = [vec![], vec![]];
    let mut rss_mb = 0f64;
    // The cores that unrelated processes have used during a drain, which distort the result.
    let mut foreign_cores = 0f64;
    for n in 0..2 * rounds {
        // In the order without, with, with, without, so that a drift favors neither.
        let has_extras = matches!(n % 4, 1 | 2);
        if has_extras {
            set_indexes(&world, "create")?;
        }
        let started = Instant::now();
        load::fill(&world, written, written + step, size).await?;
        writes[usize::from(has_extras)].push(step as f64 / started.elapsed().as_secs_f64());
        // No drain has the indexes, so the drains differ only in the viewer.
        set_indexes(&world, "drop")?;

        let drained = drain(&world, written, step, has_extras)?;
        drains[usize::from(has_extras)].push(drained.events_per_s);
        foreign_cores = foreign_cores.max(drained.foreign_cores);
        rss_mb = rss_mb.max(if has_extras { drained.rss_mb } else { 0.0 });
        written += step;
    }

    let large = time_searches(&world).await?;
    let searches = small.into_iter().zip(large).map(|((name, small), (_, large))| {
        (name, json!({ "small_ms": small.round(), "large_ms": large.round(), "ratio": round(large / small) }))
    });

    // `closed` and `open` refer to the dashboard.
    let drain_rounds = json!({ "closed": drains[0], "open": drains[1] });
    let [unindexed, indexed] = writes.map(median);
    let [closed, open] = drains.map(median);
    let figures = vec![
        ("events", written.into()),
        ("searches", Map::from_iter(searches).into()),
        ("unindexed_writes_per_s", unindexed.round().into()),
        ("indexed_to_unindexed", round(indexed / unindexed).into()),
        ("drains_per_s", drain_rounds),
        ("open_to_closed", round(open / closed).into()),
        ("relay_rss_mb", rss_mb.into()),
        ("foreign_cores", foreign_cores.into()),
    ];
    // The report compares what the topic holds with the events that were written.
    let audit = Listener::start(&world.bootstrap(), |_| {})?.finish()?;
    report(&world, "operations", figures, &audit, (0..written).map(load::nth_event)).await
}

fn set_indexes(world: &World, action: &str) -> Result<()> {
    world.run_postbox(&["events", "index", action, "--aggregate", "--header", "correlation_id"])
}

/// The median milliseconds of each search as a whole command, first without the indexes and then with them.
async fn time_searches(world: &World) -> Result<Vec<(String, f64)>> {
    world.connect().await?.batch_execute("VACUUM ANALYZE").await?;

    let time = |(name, filters, rows_min): &(&str, &[&str], usize), suffix: &str| {
        let once = |_| {
            let started = Instant::now();
            let output =
                shell::output(world.postbox(&[&["events", "list", "--json", "--limit=20"], *filters].concat()))?;
            let milliseconds = started.elapsed().as_secs_f64() * 1_000.0;
            ensure!(serde_json::from_str::<Vec<Value>>(&output)?.len() >= *rows_min, "the search {name} found nothing");
            Ok(milliseconds)
        };
        Ok((format!("{name}{suffix}"), median((0..5).map(once).collect::<Result<_>>()?)))
    };

    let mut times = SEARCHES.iter().map(|search| time(search, "")).collect::<Result<Vec<_>>>()?;
    set_indexes(world, "create")?;
    // The first two searches filter by state, which these indexes do not cover.
    for search in &SEARCHES[2..] {
        times.push(time(search, "_indexed")?);
    }
    set_indexes(world, "drop")?;
    Ok(times)
}

/// Measures a relay that sends a backlog of `events` to a topic that already has `before` messages.
fn drain(world: &World, before: u64, events: u64, has_viewer: bool) -> Result<super::drain::Drained> {
    if !has_viewer {
        return super::drain::drain(world, before, events);
    }

    let address = format!("127.0.0.1:{}", postbox_testkit::services::free_port()?);
    let mut command = world.postbox(&["relay"]);
    let log = tempfile::NamedTempFile::new()?;
    command.env("POSTBOX__DASHBOARD__LISTEN", &address);

    let (stop, stopped) = mpsc::channel::<()>();
    let viewer = std::thread::spawn(move || {
        let mut has_answer = false;
        // Until the first answer, the relay may still be starting.
        let interval = |has_answer: bool| Duration::from_millis(if has_answer { 2_000 } else { 10 });
        while stopped.recv_timeout(interval(has_answer)) == Err(RecvTimeoutError::Timeout) {
            has_answer |= PAGES.iter().take_while(|page| get(&address, page).is_ok()).count() > 0;
        }
        has_answer
    });

    let drained =
        drain_into(&world.bootstrap(), TOPIC, before, events, || Ok(vec![Relay::spawn(command, log.path().into())?]));
    drop(stop);
    ensure!(viewer.join().is_ok_and(|has_answer| has_answer), "the dashboard never answered");
    drained
}

fn get(address: &str, page: &str) -> Result<()> {
    let mut stream = TcpStream::connect(address)?;
    let mut response = String::new();
    write!(stream, "GET /api/v1/{page} HTTP/1.1\r\nhost: {address}\r\n\r\n")?;
    stream.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    Ok(())
}
