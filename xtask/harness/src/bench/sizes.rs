//! `cargo x bench sizes`: the time of each command and of each call of the dashboard, with a short and a long queue.

use super::site::Site;
use super::{Scale, line, median};
use crate::world::{Setup, start_postgres};
use crate::{builds, shell};
use anyhow::{Context, Result, ensure};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const SHORT_QUEUE: u64 = 300;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The dashboard reuses a result for about this long.
const CACHE_TIME: Duration = Duration::from_millis(2_100);

/// `ID` stands for the id of the last event. The queue has no worker, and its first hundred events are dead.
const COMMANDS: [&str; 14] = [
    "publish order 1 order.placed {}",
    "status",
    "check",
    "consumers list",
    "trace ID",
    "events show ID",
    "events list --consumer billing",
    "events list --consumer billing --state dead",
    "events list --consumer billing --aggregate order/7",
    "events retry --consumer billing --state dead --dry-run",
    "events discard ID --consumer billing --dry-run",
    "consumers rename billing invoices --dry-run",
    "pause billing",
    "resume billing",
];
const CALLS: [&str; 7] =
    ["overview", "series", "events", "events?stream=billing", "events/ID", "dead-letters", "operations"];

pub(super) fn run(scale: Scale) -> Result<()> {
    let binary = builds::full_relay(scale.small)?;
    let server = start_postgres(Setup { bench: true, ..Setup::default() })?;

    for events in [SHORT_QUEUE, scale.events(3_000_000)] {
        let site = Site::create(&server, &binary)?;
        let id = fill(&site, events, scale.size)?;

        let print = |name: &str, measure: &dyn Fn(&str) -> Result<Duration>| {
            let times = (0..scale.rounds(3)).map(|_| Ok(measure(&name.replace("ID", &id))?.as_secs_f64() * 1e3));
            let ms = median(times.collect::<Result<_>>()?).round();

            let figures =
                vec![("scenario", "sizes".into()), ("events", events.into()), ("call", name.into()), ("ms", ms.into())];
            println!("{}", line(&figures));
            anyhow::Ok(())
        };

        for command in COMMANDS {
            print(command, &|command| time_command(&site, command))?;
        }

        let address = format!("127.0.0.1:{}", postbox_testkit::services::free_port()?);
        let mut command = site.postbox(&["relay"]);
        command.env("POSTBOX__DASHBOARD__LISTEN", &address);
        let relay = site.spawn(command)?;

        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = time_call(&address, "overview") {
            ensure!(Instant::now() < deadline, "{error}\n{}", relay.log_tail());
        }
        for call in CALLS {
            print(call, &|call| time_call(&address, call))?;
        }

        relay.stop()?;
        site.remove()?;
    }
    Ok(())
}

/// Returns the id of the last event.
fn fill(site: &Site<'_>, events: u64, payload_bytes: usize) -> Result<String> {
    site.sql("SELECT postbox.declare_consumer('billing')")?;
    site.write(events, payload_bytes)?;

    let mut relay = site.postbox(&["relay", "--once"]);
    relay.env("POSTBOX__STREAM__MAIN__SINK", "queue");
    relay.env("POSTBOX__RECEIVE__BILLING__FROM", "queue");
    relay.env("POSTBOX__RECEIVE__BILLING__EVENTS_MAX", (2 * events).to_string());
    shell::output(relay)?;

    site.sql(
        "UPDATE postbox.queue SET state = 'dead', attempts = 1, error = 'it failed'
         WHERE id < (SELECT min(id) + 100 FROM postbox.queue);
         UPDATE postbox.queue_lane SET state = 'blocked', due_at = 'infinity'
         WHERE head < (SELECT min(id) + 100 FROM postbox.queue)",
    )?;
    site.sql("VACUUM ANALYZE")?;

    let id = site.sql("SELECT event_id FROM postbox.outbox ORDER BY id DESC LIMIT 1")?.pop().flatten();
    id.context("the outbox is empty")
}

fn time_command(site: &Site<'_>, command: &str) -> Result<Duration> {
    let started = Instant::now();
    let output = site.postbox(&Vec::from_iter(command.split(' '))).output()?;

    // With 3, a command reports the dead events.
    ensure!(matches!(output.status.code(), Some(0 | 3)), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(started.elapsed())
}

fn time_call(address: &str, call: &str) -> Result<Duration> {
    std::thread::sleep(CACHE_TIME);

    let started = Instant::now();
    let mut stream = TcpStream::connect(address)?;
    let mut response = String::new();
    write!(stream, "GET /api/v1/{call} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n")?;
    stream.read_to_string(&mut response)?;

    ensure!(response.starts_with("HTTP/1.1 200"), "{call}: {response}");
    Ok(started.elapsed())
}
