//! `cargo x bench inbox consumer`: the cost of deduplicating events in a consumer.
//!
//! The handler's work (the "effect") is a single UPDATE, which is the worst case for relative overhead. A larger effect
//! pays the same absolute cost.

use super::drain::warm;
use super::{ResultFields, Scale, line, median, round};
use crate::Reported;
use crate::machine::CpuMonitor;
use crate::world::{MEMORY_TOPIC, Setup, World};
use anyhow::{Context, Result, ensure};
use postbox::{EventId, Inbox};
use postbox_consumer::{Consumer, Delivery, Error, Handler, Session, Tx};
use sqlx::pool::PoolConnection;
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, Connection, PgConnection, PgPool, Postgres};
use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const CLIENTS: usize = 8;
const FILL: Duration = Duration::from_secs(1);
/// Matches the number of aggregates that the in-memory source generates.
const AGGREGATES: u64 = 10_000;

/// The tables that effects update. `bare` is for transactions that bypass the Kafka consumer.
const TABLES: &str = "CREATE EXTENSION pg_stat_statements;
CREATE SCHEMA app;
CREATE TABLE app.account (id text PRIMARY KEY, events bigint NOT NULL, last bigint NOT NULL, disorder bigint NOT NULL) WITH (fillfactor = 50);
INSERT INTO app.account SELECT 'a' || n, 0, 0, 0 FROM generate_series(0, 9999) n;
CREATE TABLE app.bare (LIKE app.account INCLUDING ALL) WITH (fillfactor = 50);
INSERT INTO app.bare SELECT * FROM app.account;
VACUUM ANALYZE app.account, app.bare";

fn effect(table: &str) -> String {
    format!(
        "UPDATE app.{table} SET events = events + 1, disorder = disorder + (last >= $2)::integer, last = $2 WHERE id = $1"
    )
}

/// Many effects in one statement.
const EFFECTS: &str = "UPDATE app.account a SET events = a.events + e.events, disorder = a.disorder + (a.last >= e.first)::integer, last = e.last
    FROM (SELECT id, count(*) AS events, min(seq) AS first, max(seq) AS last FROM unnest($1::text[], $2::bigint[]) e(id, seq) GROUP BY id) e
    WHERE a.id = e.id";

async fn setup() -> Result<(World, PgPool)> {
    let world = World::start(Setup { bench: true, statements: true, ..Setup::default() })?;
    world.run_postbox(&["migrate", "inbox", "requests"])?;
    let url = world.url().replace("&target_session_attrs=read-write", "");
    let pool = PgPoolOptions::new().max_connections(2 * CLIENTS as u32).connect(&url).await?;
    for statement in TABLES.split(';') {
        sqlx::raw_sql(AssertSqlSafe(statement)).execute(&pool).await?; // VACUUM cannot run in a multi-statement query
    }
    Ok((world, pool))
}

/// A way to run the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Variant {
    /// A driver transaction: BEGIN, this many effect statements, COMMIT.
    Driver(Dedup, u64),
    /// One statement, without BEGIN and COMMIT.
    Alone(Dedup),
    /// A transaction from the pool, started by `Inbox::begin` if `inbox` is set.
    Pool { inbox: bool },
    /// A session as the Kafka consumer uses it, with or without the inbox.
    Session { inbox: bool },
}

/// The deduplication step that accompanies the effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Dedup {
    Nothing,
    /// `Function` (SQL `accept`) and `Insert` are part of the effect's statement, which works from any language.
    Function,
    Insert,
    /// `Accept` calls `Inbox::accept` in a separate round trip. `SelectOne` is the lower bound for such a round trip.
    Accept,
    SelectOne,
    Receipt,
}

const BARE: Variant = Variant::Driver(Dedup::Nothing, 1);
const RECEIPT: Variant = Variant::Driver(Dedup::Receipt, 1);

/// The ratios that `inbox` reports: name, measured variant, and baseline without the inbox.
const RATIOS: [(&str, Variant, Variant); 9] = [
    ("consumer_ratio", Variant::Session { inbox: true }, Variant::Session { inbox: false }),
    ("function_ratio", Variant::Driver(Dedup::Function, 1), BARE),
    ("insert_ratio", Variant::Driver(Dedup::Insert, 1), BARE),
    ("begin_ratio", Variant::Pool { inbox: true }, Variant::Pool { inbox: false }),
    ("accept_ratio", Variant::Driver(Dedup::Accept, 1), BARE),
    ("select_1_ratio", Variant::Driver(Dedup::SelectOne, 1), BARE),
    ("accept_3_statements_ratio", Variant::Driver(Dedup::Accept, 3), Variant::Driver(Dedup::Nothing, 3)),
    ("autocommit_ratio", Variant::Alone(Dedup::Function), Variant::Alone(Dedup::Nothing)),
    ("receipt_ratio", RECEIPT, BARE),
];

/// Generates one client's effects, on rows that no other client updates.
struct Effects {
    next: u64,
    sql: String,
    sql_with_function: String,
    sql_with_insert: String,
}

impl Effects {
    fn new(first: u64) -> Effects {
        let sql = effect("bare");
        let insert = "INSERT INTO postbox.inbox (consumer, event_id) VALUES ('bench', $3::text::uuid)";
        Effects {
            next: first,
            sql_with_function: format!("{sql} AND (SELECT postbox.accept('bench', $3::text::uuid))"),
            sql_with_insert: format!(
                "WITH event AS ({insert} ON CONFLICT DO NOTHING RETURNING true) {sql} AND (TABLE event)"
            ),
            sql,
        }
    }

    async fn apply(&mut self, connection: &mut PgConnection, dedup: Dedup, event_id: EventId) -> Result<()> {
        self.next += CLIENTS as u64;
        let of = |sql: &str| {
            sqlx::query(AssertSqlSafe(sql)).bind(format!("a{}", self.next % AGGREGATES)).bind(self.next as i64)
        };
        let effect = match dedup {
            Dedup::Function => of(&self.sql_with_function).bind(event_id.to_string()),
            Dedup::Insert => of(&self.sql_with_insert).bind(event_id.to_string()),
            _ => of(&self.sql),
        };
        ensure!(effect.execute(connection).await?.rows_affected() == 1, "the effect was not applied");
        Ok(())
    }
}

/// A benchmark client. It reuses its connections, because a new connection must first load the catalog and plan
/// statements.
struct Client {
    pool: PgPool,
    connection: PoolConnection<Postgres>,
    session: Session,
    inbox: Inbox,
    effects: Effects,
}

impl Client {
    async fn all(pool: &PgPool) -> Result<Vec<Client>> {
        let mut clients = vec![];
        for first in 0..CLIENTS as u64 {
            let (inbox, connection) = (Inbox::new("bench"), pool.acquire().await?);
            let session = Session::open(pool, &inbox, Duration::from_secs(60)).await?;
            clients.push(Client { pool: pool.clone(), connection, session, inbox, effects: Effects::new(first) });
        }
        Ok(clients)
    }

    async fn transact(&mut self, variant: Variant) -> Result<()> {
        let event_id = postbox::Event::new("order", "42", "order.paid").id();
        match variant {
            Variant::Alone(dedup) => self.effects.apply(&mut self.connection, dedup, event_id).await,
            Variant::Session { inbox } => {
                match inbox {
                    true => {
                        ensure!(
                            self.session.accept(event_id).await.map_err(anyhow::Error::from_boxed)?,
                            "unexpected duplicate"
                        )
                    }
                    false => self.session.begin().await?,
                }
                self.effects.apply(self.session.tx(), Dedup::Nothing, event_id).await?;
                Ok(self.session.commit().await?)
            }
            Variant::Pool { inbox } => {
                let mut tx = match inbox {
                    true => self.inbox.begin(&self.pool, event_id).await?.context("unexpected duplicate")?,
                    false => self.pool.begin().await?,
                };
                self.effects.apply(&mut tx, Dedup::Nothing, event_id).await?;
                Ok(tx.commit().await?)
            }
            Variant::Driver(dedup, statements) => {
                let mut tx = self.connection.begin().await?;
                let receipt = || postbox::Receipt::new("bench", event_id.to_string(), "");
                match dedup {
                    Dedup::Accept => ensure!(self.inbox.accept(&mut tx, event_id).await?, "unexpected duplicate"),
                    Dedup::SelectOne => drop(sqlx::query("SELECT 1").fetch_one(&mut *tx).await?),
                    Dedup::Receipt => ensure!(receipt().begin(&mut tx).await?.is_none(), "unexpected duplicate"),
                    Dedup::Nothing | Dedup::Function | Dedup::Insert => {}
                }
                for _ in 0..statements {
                    self.effects.apply(&mut tx, dedup, event_id).await?;
                }
                if dedup == Dedup::Receipt {
                    receipt().finish(&mut tx, "{}").await?;
                }
                Ok(tx.commit().await?)
            }
        }
    }
}

/// Measures transactions per second in a closed loop. Every transaction uses a new event id.
async fn transactions(clients: &mut Vec<Client>, variant: Variant, time: Duration) -> Result<f64> {
    let (mut tasks, start) = (JoinSet::new(), Instant::now());
    for mut client in clients.drain(..) {
        tasks.spawn(async move {
            let mut done = 0;
            while done == 0 || start.elapsed() < time {
                client.transact(variant).await?;
                done += 1;
            }
            anyhow::Ok((client, done))
        });
    }
    let mut total = 0;
    while let Some(task) = tasks.join_next().await {
        let (client, done) = task??;
        clients.push(client);
        total += done;
    }
    Ok(f64::from(total) / start.elapsed().as_secs_f64())
}

/// Counts the statements sent per transaction, including BEGIN and COMMIT.
async fn statements(pool: &PgPool, client: &mut Client, variant: Variant) -> Result<f64> {
    const TIMES: u64 = 100;
    // Exclude the EXISTS expression that a trigger evaluates at COMMIT, because the client does not send it.
    let sql = "SELECT sum(calls)::bigint FROM pg_stat_statements WHERE query NOT LIKE 'EXISTS%'";
    let before: i64 = sqlx::query_scalar(sql).fetch_one(pool).await?;
    for _ in 0..TIMES {
        client.transact(variant).await?;
    }
    let after: i64 = sqlx::query_scalar(sql).fetch_one(pool).await?;
    Ok((after - before - 1) as f64 / TIMES as f64) // excludes the first statistics query
}

/// The ratio of two rates over all rounds, and its margin of error at 95 %: two standard errors of the ratio estimator.
fn ratio(with: &[f64], without: &[f64]) -> (f64, f64) {
    let total: f64 = without.iter().sum();
    let ratio = with.iter().sum::<f64>() / total;
    let squares: f64 = with.iter().zip(without).map(|(with, without)| (with - ratio * without).powi(2)).sum();
    (ratio, 2.0 * squares.sqrt() / total)
}

pub(super) async fn inbox(scale: Scale) -> Result<()> {
    // Use many short rounds, because the machine's speed varies from second to second.
    let (rounds, time) = (scale.rounds(100), scale.time(Duration::from_millis(100)));
    let ((_world, pool), watch) = (setup().await?, CpuMonitor::start()?);
    let mut clients = Client::all(&pool).await?;
    let mut rates: HashMap<Variant, Vec<f64>> =
        RATIOS.iter().flat_map(|&(_, with, without)| [(with, vec![]), (without, vec![])]).collect();
    for &variant in rates.keys() {
        transactions(&mut clients, variant, scale.pause(FILL)).await?; // warms up
    }
    for round in 1..=rounds {
        // Shuffle each round, so that periodic background work does not always hit the same variant.
        let (mut turns, order) = (Vec::from_iter(&mut rates), RandomState::new());
        turns.sort_by_key(|(variant, _)| order.hash_one(variant));
        for (&variant, rates) in turns {
            rates.push(transactions(&mut clients, variant, time).await?);
        }
        if round % 10 == 0 {
            eprintln!("round {round} of {rounds}: {:.0} transactions/s without events", rates[&BARE][round - 1]);
        }
    }
    let per_s = |variant| median(rates[&variant].clone()).round().into();
    let mut figures = vec![("bare_per_s", per_s(BARE))];
    let ratios = RATIOS.map(|(name, with, without)| (name, ratio(&rates[&with], &rates[&without])));
    let thousandths = |value: f64| ((value * 1e3).round() / 1e3).into();
    figures.extend(ratios.map(|(name, (ratio, _))| (name, thousandths(ratio))));
    let added = statements(&pool, &mut clients[0], RECEIPT).await? - statements(&pool, &mut clients[0], BARE).await?;
    figures.extend([
        ("margin_max", thousandths(ratios.iter().map(|(_, (_, margin))| *margin).fold(0.0, f64::max))),
        ("receipt_statements", round(added).into()),
        ("consumer_without_per_s", per_s(Variant::Session { inbox: false })),
        ("autocommit_per_s", per_s(Variant::Alone(Dedup::Function))),
        ("foreign_cores", watch.foreign_cores()?.into()),
    ]);
    report_effects("inbox", figures, 0, 0, 0)
}

/// The consumer's handler, which applies the effect.
struct Account;

impl Handler for Account {
    async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
        let effect = sqlx::query(AssertSqlSafe(effect("account"))).bind(&event.aggregate_id).bind(event.aggregate_seq);
        effect.execute(&mut **tx).await?;
        Ok(())
    }

    async fn apply_all(&self, tx: &mut Tx<'_>, events: &[&Delivery]) -> Result<(), Error> {
        if let [event] = events {
            return self.apply(tx, event).await;
        }
        let ids: Vec<&str> = events.iter().map(|event| &*event.aggregate_id).collect();
        let seqs: Vec<i64> = events.iter().filter_map(|event| event.aggregate_seq).collect();
        sqlx::query(EFFECTS).bind(ids).bind(seqs).execute(&mut **tx).await?;
        Ok(())
    }
}

/// Measures the events applied per second after startup, for `time` or until `events` are applied.
async fn consume(world: &World, pool: &PgPool, batch_max: usize, time: Duration, events: u64) -> Result<f64> {
    let consumer = Consumer::new(&world.bootstrap(), "bench", &[MEMORY_TOPIC]).workers(CLIENTS).batch_max(batch_max);
    let mut rate = 0.0;
    let measure = async {
        while consumer.figures().applied == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::sleep(FILL.min(time)).await; // skip the initial prefetch
        let (start, before) = (Instant::now(), consumer.figures().applied);
        while start.elapsed() < time && consumer.figures().applied < events {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        rate = (consumer.figures().applied - before) as f64 / start.elapsed().as_secs_f64();
    };
    consumer.clone().run(pool.clone(), Account, measure).await?;
    Ok(rate)
}

pub(super) async fn from_kafka(scale: Scale) -> Result<()> {
    let (rounds, time) = (scale.rounds(5), scale.time(Duration::from_secs(5)));
    let (world, pool) = setup().await?;
    let events = scale.events(1_000_000);
    warm(&world, events)?;
    let (watch, mut clients, mut rates) = (CpuMonitor::start()?, Client::all(&pool).await?, [vec![], vec![]]);
    let applied =
        async || sqlx::query_scalar::<_, i64>("SELECT sum(events)::bigint FROM app.account").fetch_one(&pool).await;
    for round in 0..=rounds {
        let bare = transactions(&mut clients, BARE, time).await?;
        let consumed = consume(&world, &pool, 1, time, u64::MAX).await?;
        eprintln!("round {round}: {bare:.0} transactions/s without events, {consumed:.0} events/s");
        if round > 0 {
            rates[0].push(bare);
            rates[1].push(consumed);
        }
    }
    let left = events.checked_sub(applied().await?.unsigned_abs()).context("more effects than events")?;
    let batched = consume(&world, &pool, 1_000, Duration::from_secs(600), left).await?;
    let (total, disorder): (i64, i64) =
        sqlx::query_as("SELECT sum(events)::bigint, sum(disorder)::bigint FROM app.account").fetch_one(&pool).await?;
    let [bare, single] = rates.map(median);
    let figures = vec![
        ("events", events.into()),
        ("bare_per_s", bare.round().into()),
        ("events_per_s", single.round().into()),
        ("ratio_to_bare", round(single / bare).into()),
        ("batched_per_s", batched.round().into()),
        ("foreign_cores", watch.foreign_cores()?.into()),
    ];
    let total = total.unsigned_abs();
    report_effects(
        "consumer",
        figures,
        events.saturating_sub(total),
        disorder.unsigned_abs(),
        total.saturating_sub(events),
    )
}

/// Prints the result line. Losses, reorderings and duplicates are counted from the applied effects.
fn report_effects(scenario: &str, mut figures: ResultFields, lost: u64, reordered: u64, duplicated: u64) -> Result<()> {
    figures.insert(0, ("scenario", scenario.into()));
    figures.extend([("lost", lost.into()), ("reordered", reordered.into()), ("duplicated", duplicated.into())]);
    figures.push(("cores", std::thread::available_parallelism()?.get().into()));
    println!("{}", line(&figures));
    let wrong = format!("{scenario} failed verification: {lost} lost, {reordered} reordered, {duplicated} duplicated");
    ensure!(lost + reordered + duplicated == 0, Reported(wrong));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::ratio;

    #[test]
    fn a_slow_round_is_no_error_of_a_ratio_and_a_slow_turn_is() {
        assert_eq!(ratio(&[75.0, 30.0], &[100.0, 40.0]), (0.75, 0.0));
        assert_eq!(ratio(&[85.0, 65.0, 85.0, 65.0], &[100.0; 4]), (0.75, 0.1));
    }
}
