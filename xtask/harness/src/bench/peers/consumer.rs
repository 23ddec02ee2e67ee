//! The consumer's side of `cargo x bench peers`, which is counted and not timed: the statements that a request receipt
//! adds, and the effects that the Rust consumer for Kafka has on a backlog.
//!
//! A receipt is the stored response to a request, under its idempotency key. An effect is the handler's update of an
//! account.

use crate::bench::drain::wait_on;
use crate::bench::{ResultFields, round};
use crate::shell;
use crate::source_world::{Deployment, Source, SourceWorld};
use crate::world::{PARTITIONS, postbox};
use anyhow::{Context, Result, ensure};
use postbox::{Event, Receipt};
use postbox_consumer::{Consumer, Delivery, Error, Handler, Tx};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use std::path::Path;
use std::time::{Duration, Instant};

const WORKERS: usize = 8;
/// Three events for each aggregate, so that their order can be checked.
const EVENTS: u64 = 30_000;
/// The first consumer applies about this many events, one per transaction. Its successor applies the rest in batches.
const UNBATCHED_EVENTS: u64 = 1_000;
const BATCH_MAX: usize = 1_000;
const REQUESTS: u32 = 100;
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Creates one account for each of the 10,000 aggregates that the in-memory source generates.
const CREATE_TABLES: &str = "CREATE EXTENSION pg_stat_statements;
    CREATE TABLE app.account (id text PRIMARY KEY, events bigint, last_seq bigint, reordered bigint);
    INSERT INTO app.account SELECT 'a' || n, 0, 0, 0 FROM generate_series(0, 9999) n;
    ANALYZE app.account";

const APPLY: &str = "UPDATE app.account
    SET events = events + 1, reordered = reordered + (last_seq >= $2)::integer, last_seq = $2
    WHERE id = $1";

/// Excludes the EXISTS expression that a trigger evaluates at COMMIT, because the client does not send it.
const COUNT_STATEMENTS: &str = "SELECT sum(calls)::bigint FROM pg_stat_statements WHERE query NOT LIKE 'EXISTS%'";

/// Fails unless each event has exactly one effect, in the order of its aggregate.
pub(super) async fn measure(world: &mut SourceWorld) -> Result<ResultFields> {
    // `Source::LOG` is postbox's own outbox on PostgreSQL.
    let mut deployment = world.deploy(Source::LOG, PARTITIONS).await?;
    shell::output(postbox(&world.binary, deployment.folder.path(), &["migrate", "inbox", "requests"]))?;
    deployment.session.execute(CREATE_TABLES).await?;

    let receipt_statements = Box::pin(receipt_statements(&deployment.url)).await?;

    fill_topic(&world.binary, &deployment)?;
    let effects = Box::pin(apply_backlog(&mut deployment)).await?;

    Ok(vec![("receipt_statements", receipt_statements.into()), ("consumer_effects", effects.into())])
}

/// Returns the number of statements that a receipt adds to a request's transaction.
async fn receipt_statements(url: &str) -> Result<f64> {
    // A new connection may look up types, so all requests share one, and the first count is discarded.
    let pool = PgPoolOptions::new().max_connections(1).connect(url).await?;
    statements_per_request(&pool, true).await?;

    let with_receipt = statements_per_request(&pool, true).await?;
    let without_receipt = statements_per_request(&pool, false).await?;
    Ok(round(with_receipt - without_receipt))
}

async fn statements_per_request(pool: &PgPool, has_receipt: bool) -> Result<f64> {
    let before: i64 = sqlx::query_scalar(COUNT_STATEMENTS).fetch_one(pool).await?;

    for _ in 0..REQUESTS {
        let mut tx = pool.begin().await?;
        if has_receipt {
            // The event only supplies a new UUID. No key is reused, so the request's hash can be empty.
            let unique_key = Event::new("order", "42", "order.paid").id();
            let receipt = || Receipt::new("bench", unique_key.to_string(), "");
            ensure!(receipt().begin(&mut tx).await?.is_none(), "unexpected duplicate");
            receipt().finish(&mut tx, "{}").await?;
        }
        tx.commit().await?;
    }

    let after: i64 = sqlx::query_scalar(COUNT_STATEMENTS).fetch_one(pool).await?;
    Ok((after - before - 1) as f64 / f64::from(REQUESTS)) // excludes the first statistics query
}

/// Sends the backlog to the deployment's topic, from a relay that generates events in memory.
fn fill_topic(binary: &Path, deployment: &Deployment) -> Result<()> {
    let folder = deployment.folder.path();
    let config = std::fs::read_to_string(folder.join("postbox.toml"))?;
    std::fs::write(folder.join("memory.toml"), config.replace(&deployment.url, &format!("memory:{EVENTS}")))?;

    let relay = deployment.spawn(binary, &["relay", "--config", "memory.toml"], "memory")?;
    // The relay is stopped once the topic has all events.
    wait_on(&deployment.bootstrap, &deployment.topic, EVENTS, relay)?.stop()
}

/// Runs two consumers in turn, checks their effects, and returns the number of effects.
async fn apply_backlog(deployment: &mut Deployment) -> Result<u64> {
    let pool = PgPoolOptions::new().max_connections(2 * WORKERS as u32).connect(&deployment.url).await?;
    let count_effects = "SELECT sum(events) FROM app.account";

    consume(deployment, &pool, 1, UNBATCHED_EVENTS).await?;
    let unbatched = deployment.session.number(count_effects).await?;
    let remaining = EVENTS.checked_sub(unbatched).context("more effects than events")?;
    consume(deployment, &pool, BATCH_MAX, remaining).await?;

    let effects = deployment.session.number(count_effects).await?;
    let reordered = deployment.session.number("SELECT sum(reordered) FROM app.account").await?;
    ensure!(effects == EVENTS, "{EVENTS} events had {effects} effects");
    ensure!(reordered == 0, "{reordered} events were applied twice or out of order");
    Ok(effects)
}

/// Runs a consumer until it has applied at least `events`.
async fn consume(deployment: &Deployment, pool: &PgPool, batch_max: usize, events: u64) -> Result<()> {
    let topics = [deployment.topic.as_str()];
    let consumer = Consumer::new(&deployment.bootstrap, "bench", &topics).workers(WORKERS).batch_max(batch_max);

    let deadline = Instant::now() + WAIT_TIMEOUT;
    let stop = async {
        while consumer.figures().applied < events && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    Box::pin(consumer.clone().run(pool.clone(), Account, stop)).await?;

    let applied = consumer.figures().applied;
    ensure!(applied >= events, "the consumer applied {applied} of {events} events in {WAIT_TIMEOUT:?}");
    Ok(())
}

/// The consumer's handler, which counts each event in its aggregate's account.
struct Account;

impl Handler for Account {
    async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
        let update = sqlx::query(APPLY).bind(&event.aggregate_id).bind(event.aggregate_seq);
        update.execute(&mut **tx).await?;
        Ok(())
    }
}
