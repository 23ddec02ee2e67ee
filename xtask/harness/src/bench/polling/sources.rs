//! Measures the database load of a relay and its standby, on each source that polls.
//!
//! A source is where the relay reads events. `Source::LOG` is postbox's own outbox on PostgreSQL. Each relay logs in with a
//! role of its own, because a `Meter` measures the sessions of one role.

use super::{RATES, WARM_UP, report};
use crate::bench::drain::wait_on;
use crate::bench::meter::Meter;
use crate::bench::schedule::Schedule;
use crate::bench::{Scale, line, round};
use crate::load;
use crate::relay::Relay;
use crate::shell;
use crate::source_world::{SOURCES, Session, Shape, Source, SourceWorld, log_in_as};
use crate::world::{PARTITIONS, Setup, postbox};
use anyhow::Result;
use std::path::Path;
use tokio::time::sleep_until;

pub(super) async fn run(binary: &Path, scale: Scale) -> Result<()> {
    // `bench` tunes the servers for measuring, and `statements` loads `pg_stat_statements`.
    let mut world = SourceWorld::start(binary, Setup { bench: true, statements: true, ..Setup::default() })?;
    let others = SOURCES.into_iter().filter(|source| ["event-store", "mysql-table", "mysql"].contains(&source.name));

    for source in [Source::LOG].into_iter().chain(others) {
        on_server(&mut world, binary, source, scale).await?;
    }
    on_sqlite(&mut world, binary, scale).await
}

/// Each event is the first of its own aggregate `n`, so its sequence number is always 1.
fn insert(shape: Shape, table: &str, n: u64, size: usize) -> String {
    let payload = load::payload(1, size);
    match shape {
        Shape::EventStore => format!(
            "INSERT INTO {table} (stream_id, stream_version, type, data)
             VALUES ('{n}', 1, 'order.placed', '{payload}')"
        ),
        _ => format!(
            "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload)
             VALUES ('order', '{n}', 'order.placed', '{payload}')"
        ),
    }
}

async fn on_server(world: &mut SourceWorld, binary: &Path, source: Source, scale: Scale) -> Result<()> {
    let deployment = world.deploy(source, PARTITIONS).await?;
    let start_as = async |role: &'static str| {
        let folder = deployment.folder.path();
        let url = log_in_as(source.database, &deployment.url, role).await?;
        let config = std::fs::read_to_string(folder.join("postbox.toml"))?.replace(&deployment.url, &url);
        std::fs::write(folder.join(role), config)?;

        let meter = Meter::open(source.database, &deployment.url, role).await?;
        anyhow::Ok((deployment.spawn(binary, &["relay", "--config", role], role)?, meter))
    };

    // The first relay must be publishing before the standby starts.
    let (relay, mut relay_meter) = start_as("relay").await?;
    // The meter's `url` is for sessions that it does not measure, so the inserts do not count as the relay's load.
    let mut writer = Session::connect(source.database, &relay_meter.url).await?;
    writer.execute(&insert(source.shape, source.table(), 0, scale.size)).await?;
    let relay = wait_on(&deployment.bootstrap, &deployment.topic, 1, relay)?;
    let (standby, mut standby_meter) = start_as("standby").await?;

    let schedule = Schedule::new(RATES, WARM_UP, scale);
    let write = async {
        for (n, &due) in (1..).zip(&*schedule.times) {
            sleep_until(due.into()).await;
            writer.execute(&insert(source.shape, source.table(), n, scale.size)).await?;
        }
        Ok(())
    };
    let standby_name = format!("{} standby", source.name);
    tokio::try_join!(
        write,
        report(source.name, &mut relay_meter, &schedule),
        report(&standby_name, &mut standby_meter, &schedule)
    )?;

    standby.stop()?;
    wait_on(&deployment.bootstrap, &deployment.topic, 1 + schedule.events(), relay)?.stop()
}

/// SQLite has no server, so this measures the whole relay.
async fn on_sqlite(world: &mut SourceWorld, binary: &Path, scale: Scale) -> Result<()> {
    let topic = world.create_topic("sqlite", PARTITIONS)?;
    let bootstrap = world.kafka.bootstrap();
    let folder = tempfile::tempdir()?;
    let config = format!(
        "source.url = 'sqlite:shop.db'
         [stream.main]
         sink = 'kafka'
         routes = [{{ topic = '{topic}' }}]
         kafka.brokers = '{bootstrap}'"
    );

    std::fs::write(folder.path().join("postbox.toml"), config)?;
    shell::output(postbox(binary, folder.path(), &["migrate"]))?;

    let writer = rusqlite::Connection::open(folder.path().join("shop.db"))?;
    let relay = Relay::spawn(postbox(binary, folder.path(), &["relay"]), folder.path().join("relay.log"))?;

    let schedule = Schedule::new(RATES, WARM_UP, scale);
    let write = async {
        for (n, &due) in (0..).zip(&*schedule.times) {
            sleep_until(due.into()).await;
            writer.execute(&insert(Shape::Outbox, "postbox_outbox", n, scale.size), [])?;
        }
        anyhow::Ok(())
    };

    let measure = async {
        for phase in &schedule.phases {
            sleep_until(phase.measured.start.into()).await;
            let before = relay.cpu_us()?;
            sleep_until(phase.measured.end.into()).await;

            // One percent of a core is 10,000 µs per second.
            let percent = (relay.cpu_us()? - before) as f64 / 1e4 / phase.measured.start.elapsed().as_secs_f64();
            let figures = vec![
                ("scenario", "polling".into()),
                ("subject", "sqlite".into()),
                ("rate", phase.rate.into()),
                ("relay_percent", round(percent).into()),
            ];
            println!("{}", line(&figures));
        }
        Ok(())
    };
    tokio::try_join!(write, measure)?;

    wait_on(&bootstrap, &topic, schedule.events(), relay)?.stop()
}
