//! `cargo x bench receive`: the rate at which a receiver stores a backlog, compared with `COPY` into a plain table, and the
//! rate at which workers apply batches, compared with an unordered queue.
//!
//! A receiver is the process that moves messages from a broker into the queue, a table in the consumer's database. With the
//! broker `queue`, no broker starts.

use super::{Scale, line, median, round};
use crate::builds;
use crate::receive_world::ReceiveWorld;
use crate::world::{Setup, connect};
use anyhow::{Result, ensure};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio_postgres::Client;
use tokio_postgres::binary_copy::BinaryCopyInWriter;
use tokio_postgres::types::Type;

const AGGREGATES: u64 = 1_000;
const WORKERS: u64 = 4;
const BATCH: u64 = 100;
/// The size of a receiver's batch.
const COPY_BATCH: u64 = 4096;
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) async fn run(scale: Scale) -> Result<()> {
    let binary = builds::full_relay(scale.small)?;
    for broker in ["kafka", "redis", "nats", "rabbitmq"] {
        Box::pin(receiving(&binary, broker, scale)).await?;
    }
    Box::pin(applying(&binary, scale)).await
}

async fn receiving(binary: &Path, broker: &str, scale: Scale) -> Result<()> {
    let receive_settings = "";
    let mut world =
        ReceiveWorld::start(binary, broker, Setup { bench: true, ..Setup::default() }, receive_settings).await?;
    let client = connect(&world.consumer_url).await?;
    let events = scale.events(100_000);

    let mut rates = Vec::new();
    let mut copies = Vec::new();
    let mut rss_mb = 0.0_f64;
    for _ in 0..scale.rounds(3) {
        let before = world.written;
        world.write(events, AGGREGATES, scale.size).await?;
        // The relay moves the whole backlog into the broker and stops, so that the receiver is measured alone.
        let relay = world.relay()?;
        wait_for(&world.outbox, "SELECT coalesce(max(max_id), 0) FROM postbox.cursor", world.written).await?;
        relay.stop()?;

        client.batch_execute("TRUNCATE postbox.queue, postbox.queue_lane").await?;
        copies.push(copy_rate(&client, events, scale.size).await?);

        // The time starts with the first batch, and so leaves out connecting.
        let receiver = world.receiver()?;
        let received = "SELECT received FROM postbox.queue_receiver";
        let first = wait_for(&client, received, before + 1).await?;
        let begun = Instant::now();
        let last = wait_for(&client, received, world.written).await?;
        rates.push((last - first) as f64 / begun.elapsed().as_secs_f64());
        rss_mb = rss_mb.max(receiver.rss_max_mb()?);
        receiver.stop()?;

        ensure!(
            count(&client, "SELECT count(*) FROM postbox.queue").await? == events,
            "events were lost or stored twice"
        );
    }

    let figures = vec![
        ("scenario", "receive".into()),
        ("from", broker.into()),
        ("events", events.into()),
        ("ratio_to_copy", ratio(&rates, &copies).into()),
        ("events_per_s", median(rates).round().into()),
        ("copy_per_s", median(copies).round().into()),
        ("receiver_rss_mb", rss_mb.into()),
    ];
    println!("{}", line(&figures));
    Ok(())
}

/// Returns the median of each round's ratio to its baseline.
pub(super) fn ratio(rates: &[f64], baselines: &[f64]) -> f64 {
    round(median(rates.iter().zip(baselines).map(|(rate, baseline)| rate / baseline).collect()))
}

async fn count(client: &Client, sql: &str) -> Result<u64> {
    Ok(client.query_typed_one(sql, &[]).await?.get::<_, i64>(0) as u64)
}

async fn wait_for(client: &Client, sql: &str, expected: u64) -> Result<u64> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let found = count(client, sql).await?;
        if found >= expected {
            return Ok(found);
        }
        ensure!(Instant::now() < deadline, "stopped at {found} of {expected}: {sql}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The table has the event's columns and a primary key. Each transaction has as many rows as a receiver's batch.
async fn copy_rate(client: &Client, events: u64, size: usize) -> Result<f64> {
    let create = "DROP TABLE IF EXISTS plain;
        CREATE TABLE plain (id bigserial PRIMARY KEY, event_id text, event_type text, aggregate_type text, aggregate_id text,
          headers text, payload bytea)";
    let copy = "COPY plain (event_id, event_type, aggregate_type, aggregate_id, headers, payload) FROM STDIN BINARY";
    client.batch_execute(create).await?;

    let payload = vec![b'x'; size];
    let id = "0193abcd-ef00-7001-8002-10203040506f";
    let begun = Instant::now();
    for first in (0..events).step_by(COPY_BATCH as usize) {
        let types = [Type::TEXT, Type::TEXT, Type::TEXT, Type::TEXT, Type::TEXT, Type::BYTEA];
        let mut writer = std::pin::pin!(BinaryCopyInWriter::new(client.copy_in(copy).await?, &types));
        for _ in first..events.min(first + COPY_BATCH) {
            writer.as_mut().write(&[&id, &"order.changed", &"order", &"42", &"{}", &payload]).await?;
        }
        writer.finish().await?;
    }
    Ok(events as f64 / begun.elapsed().as_secs_f64())
}

/// Each round applies the same number of events from an unordered queue, and three times from postbox's queue: alone,
/// with ten times the backlog, and behind a blocked aggregate.
async fn applying(binary: &Path, scale: Scale) -> Result<()> {
    let world = ReceiveWorld::start(binary, "queue", Setup { bench: true, ..Setup::default() }, "lease = '1m'").await?;
    let url = &world.consumer_url;
    let events = scale.events(100_000);
    let client = connect(url).await?;
    // Each worker updates a row of its own, so that none waits for another's lock.
    client.batch_execute("CREATE TABLE total AS SELECT worker, 0 AS events FROM generate_series(0, 9) worker").await?;

    let mut rates: [Vec<f64>; 4] = Default::default();
    for _ in 0..scale.rounds(3) {
        let fill = format!(
            "DROP TABLE IF EXISTS unordered;
             CREATE TABLE unordered (id bigserial PRIMARY KEY, event_id uuid, event_type text, aggregate_type text,
               aggregate_id text, headers json, payload bytea);
             INSERT INTO unordered SELECT n, gen_random_uuid(), 'order.changed', 'order', (n % {AGGREGATES})::text, '{{}}',
               repeat('x', {})::bytea FROM generate_series(1, {events}) n; ANALYZE unordered",
            scale.size
        );
        client.batch_execute(&fill).await?;
        rates[0].push(apply_rate(url, events, false).await?);

        for (n, (backlog, blocked)) in [(events, 0), (10 * events, 0), (events, 2 * events)].into_iter().enumerate() {
            client
                .batch_execute("TRUNCATE postbox.queue, postbox.queue_lane, postbox.queue_lease, postbox.inbox")
                .await?;
            // This aggregate's first event is dead (it has failed permanently), so all its others wait.
            enqueue(&client, blocked, "'blocked'", "CASE n WHEN 1 THEN 'dead' ELSE 'new' END", scale.size).await?;
            enqueue(&client, backlog, &format!("(n % {AGGREGATES})::text"), "'new'", scale.size).await?;
            rates[n + 1].push(apply_rate(url, events, true).await?);
        }
    }

    let [unordered, own, deep, blocked] = rates;
    let figures = vec![
        ("scenario", "apply".into()),
        ("events", events.into()),
        ("ratio_to_unordered", ratio(&own, &unordered).into()),
        ("ratio_with_ten_times_the_backlog", ratio(&deep, &own).into()),
        ("ratio_behind_a_blocked_aggregate", ratio(&blocked, &own).into()),
        ("events_per_s", median(own).round().into()),
        ("unordered_per_s", median(unordered).round().into()),
    ];
    println!("{}", line(&figures));
    Ok(())
}

/// Fills the queue as a receiver would. `aggregate` and `state` are expressions of the event's number `n`.
pub(super) async fn enqueue(client: &Client, events: u64, aggregate: &str, state: &str, size: usize) -> Result<()> {
    // The payload is JSON with `size` hexadecimal digits, which compress badly.
    let payload = format!(
        r#"(SELECT convert_to('{{"text":"' || left(string_agg(md5(n::text), ''), {size}) || '"}}', 'UTF8')
            FROM generate_series(0, {size} / 32) n)"#
    );

    let batch = (100_000_000 / size.max(1) as u64).clamp(1, 10_000);
    for first in (1..=events).step_by(batch as usize) {
        // The arguments are the consumer, the receiver's lease term (NULL skips that check), and the number of messages.
        // The arrays are ids, lanes, states, errors, topics, event types, aggregate types, aggregate ids, sequence numbers,
        // schema versions, content types, headers, payloads and digests.
        let sql = format!(
            "SELECT postbox.queue_store('billing', NULL, count(*)::int, array_agg(gen_random_uuid()), array_agg(md5(id)::uuid),
               array_agg(state), array_agg(NULL::text), array_agg(name), array_agg(name), array_agg(name), array_agg(id),
               array_agg(n), array_agg(1), array_agg('application/json'::text), array_agg('{{}}'::json),
               array_agg({payload}), NULL)
             FROM (SELECT n::bigint, {aggregate}::text AS id, {state}::text AS state, 'order'::text AS name
               FROM generate_series({first}, {}) n) events",
            events.min(first + batch - 1)
        );
        client.batch_execute(&sql).await?;
    }
    Ok(client.batch_execute("CHECKPOINT").await?)
}

/// Each transaction takes a batch, and updates one row.
async fn apply_rate(url: &str, events: u64, is_ordered: bool) -> Result<f64> {
    let unordered = format!(
        "DELETE FROM unordered WHERE id = ANY (ARRAY(SELECT id FROM unordered ORDER BY id LIMIT {BATCH} FOR UPDATE SKIP LOCKED))
         RETURNING *"
    );

    let mut workers = JoinSet::new();
    let mut clients = Vec::new();
    for _ in 0..WORKERS {
        clients.push(connect(url).await?);
    }

    let begun = Instant::now();
    for (worker, client) in clients.into_iter().enumerate() {
        let take = if is_ordered {
            format!("SELECT lease::text, * FROM postbox.take('billing', {BATCH})")
        } else {
            unordered.clone()
        };
        workers.spawn(async move {
            let take = client.prepare(&take).await?;
            let complete = client.prepare("SELECT postbox.complete($1::text::uuid)").await?;
            let update =
                client.prepare(&format!("UPDATE total SET events = events + 1 WHERE worker = {worker}")).await?;

            let mut applied = 0;
            while applied + BATCH <= events / WORKERS {
                // postbox leases a batch before the transaction, and completes it inside. The unordered queue deletes it
                // inside.
                let mut rows = if is_ordered { client.query(&take, &[]).await? } else { Vec::new() };
                client.batch_execute("BEGIN").await?;
                match rows.first() {
                    Some(row) => {
                        client.execute(&complete, &[&row.get::<_, &str>(0)]).await?;
                    }
                    None if is_ordered => {}
                    None => rows = client.query(&take, &[]).await?,
                }
                client.execute(&update, &[]).await?;
                client.batch_execute("COMMIT").await?;

                applied += rows.len() as u64;
                ensure!(begun.elapsed() < WAIT_TIMEOUT, "the queue ran empty after {applied} events");
            }
            Ok(applied)
        });
    }

    let applied: u64 = workers.join_all().await.into_iter().sum::<Result<u64>>()?;
    Ok(applied as f64 / begun.elapsed().as_secs_f64())
}
