//! `cargo x bench growth`: four situations in which postbox's cost must not grow faster than its work.

use super::site::Site;
use super::{Scale, line, pgbench, round};
use crate::world::{Setup, connect, start_postgres};
use crate::{builds, shell};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio_postgres::Client;

const WRITERS: u32 = 16;
const TIME: Duration = Duration::from_secs(15);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// A count of buffers is the average over this many events.
const SAMPLE_EVENTS: u64 = 100;

const PUBLISH: &str = "SELECT postbox.publish('order', '1', 'order.placed', '{}')";
/// The buffers of all statements, apart from the writer's.
const BUFFERS: &str = "SELECT coalesce(sum(shared_blks_hit + shared_blks_read), 0)
    FROM pg_stat_statements
    WHERE query NOT LIKE '%postbox.publish(%'";

pub(super) async fn run(scale: Scale) -> Result<()> {
    let binary = builds::full_relay(scale.small)?;
    let server = start_postgres(Setup { bench: true, statements: true, ..Setup::default() })?;
    let site = || {
        let site = Site::create(&server, &binary)?;
        site.sql("CREATE EXTENSION pg_stat_statements").map(|_| site)
    };

    let figures = vec![
        ("scenario", "growth".into()),
        ("slow_commits", slow_commits(site()?, scale)?),
        ("buffers_beside_snapshot", beside_snapshot(site()?, scale).await?),
        ("buffers_with_6_consumers", with_consumers(site()?, 6).await?),
        ("buffers_with_60_consumers", with_consumers(site()?, 60).await?),
    ];
    println!("{}", line(&figures));
    Ok(())
}

/// Each commit takes 100 ms, as with a distant synchronous standby.
fn slow_commits(site: Site<'_>, scale: Scale) -> Result<Value> {
    site.sql("CREATE TABLE account AS SELECT n AS id, 0 AS version FROM generate_series(0, 99) n")?;
    site.sql("SELECT postbox.declare_consumer('billing')")?;
    site.sql(
        "DO $$ BEGIN
           EXECUTE format('ALTER DATABASE %I SET commit_delay = 100000', current_database());
           EXECUTE format('ALTER DATABASE %I SET commit_siblings = 0', current_database());
         END $$",
    )?;

    let relay = site.spawn(site.postbox(&["relay"]))?;
    let measure = |publish: &str| {
        let script = site.file("transaction.sql");
        let update = "UPDATE account SET version = version + 1 WHERE id = :client_id;";
        std::fs::write(&script, format!("BEGIN;\n{update}\n{publish}\nCOMMIT;"))?;
        pgbench::rate_of(WRITERS, &site.url, &script, scale.time(TIME))
    };

    let without = measure("")?;
    let with = measure("SELECT postbox.publish('account', :client_id::text, 'order.placed', '{}');")?;
    relay.stop()?;
    site.remove()?;
    Ok(json!({ "without_event_per_s": without, "with_event_per_s": with, "ratio": round(with / without) }))
}

/// The buffers of the relay and a worker for each event of one aggregate, at first and at the end.
async fn beside_snapshot(site: Site<'_>, scale: Scale) -> Result<Value> {
    let client = connect(&site.url).await?;
    client.batch_execute("SELECT postbox.declare_consumer('billing')").await?;
    let relay = site.spawn(site.postbox(&["relay"]))?;

    let snapshot = connect(&site.url).await?;
    snapshot.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await?;

    let mut samples = Vec::new();
    for _ in 0..=scale.events(2_000) / SAMPLE_EVENTS {
        let before = site.number(BUFFERS)?;
        client.batch_execute(&format!("{PUBLISH} FROM generate_series(1, {SAMPLE_EVENTS})")).await?;
        for _ in 0..SAMPLE_EVENTS {
            apply_one(&client).await?;
        }
        samples.push(((site.number(BUFFERS)? - before) / SAMPLE_EVENTS as f64).round());
    }

    relay.stop()?;
    site.remove()?;
    // The first sample includes the start.
    Ok(json!({ "first": samples.get(1), "last": samples.last() }))
}

async fn apply_one(client: &Client) -> Result<()> {
    let dispatch = "CALL postbox.dispatch_leases('billing', md5(''), 'bench', 1, '{}', 1, 1, '{}')";
    let deadline = Instant::now() + DELIVERY_TIMEOUT;

    loop {
        let events: Vec<Value> = serde_json::from_str(client.query_one(dispatch, &[]).await?.get("events"))?;
        if let Some(event) = events.first() {
            let lease = event["lease"].as_str().context("the event has no lease")?;
            let apply =
                format!("BEGIN; SELECT postbox.begin_lease('{lease}'); SELECT postbox.finish_lease('{lease}'); COMMIT");
            return Ok(client.batch_execute(&apply).await?);
        }

        ensure!(Instant::now() < deadline, "the worker has got no event");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The buffers of the relay for a lone event that one consumer wants, and those of `status` with a queue of 20,000 events.
async fn with_consumers(site: Site<'_>, consumers: u32) -> Result<Value> {
    site.sql(&format!(
        "SELECT postbox.declare_consumer('c' || n, json_build_object('event_types', ARRAY[t])::text)
         FROM generate_series(1, {consumers}) n, concat(CASE n WHEN 1 THEN 'order.placed' ELSE 'other.' || n END) t"
    ))?;

    let client = connect(&site.url).await?;
    let relay = site.spawn(site.postbox(&["relay"]))?;
    let deliver = async |events: u64| {
        let before = site.number(BUFFERS)?;
        for _ in 0..events {
            client.batch_execute(PUBLISH).await?;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(((site.number(BUFFERS)? - before) / events as f64).round())
    };

    deliver(SAMPLE_EVENTS).await?;
    let per_event = deliver(2 * SAMPLE_EVENTS).await?;
    relay.stop()?;

    site.write(20_000, 500)?;
    shell::output(site.postbox(&["relay", "--once"]))?;
    site.sql("VACUUM ANALYZE")?;

    let before = site.number(BUFFERS)?;
    site.postbox(&["status"]).output()?;
    let status = site.number(BUFFERS)? - before;

    site.remove()?;
    Ok(json!({ "relay_per_event": per_event, "status": status }))
}
