//! Runs one contender of `cargo x bench workers`, and prints its rate and its CPU time from the first handler call to the last
//! write. Usage: bench-worker MODE URL EVENTS BYTES

use postbox::worker::{Consumer, HandlerError, QueuedEvent};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, PgTransaction};
use std::cell::{Cell, OnceCell};
use std::error::Error;
use std::time::Instant;

const HANDLERS: usize = 16;

#[derive(serde::Deserialize)]
struct Order {
    text: String,
}

/// A time, with the CPU time that the process had used by then.
struct Moment {
    at: Instant,
    cpu_ns: u64,
}

impl Moment {
    /// The file is about the main thread, on which everything runs.
    fn now() -> Moment {
        let statistics = std::fs::read_to_string("/proc/self/schedstat").expect("the benchmark runs on Linux");
        let cpu_ns =
            statistics.split(' ').next().and_then(|time| time.parse().ok()).expect("the first field is a number");

        Moment { at: Instant::now(), cpu_ns }
    }
}

#[derive(Default)]
struct Effects {
    expected: usize,
    bytes: usize,
    written: Cell<usize>,
    first: OnceCell<Moment>,
    last: OnceCell<Moment>,
}

impl Effects {
    async fn write(&self, tx: &mut PgTransaction<'_>, events: &[QueuedEvent]) -> Result<(), HandlerError> {
        self.first.get_or_init(Moment::now);

        let mut ids = Vec::new();
        for event in events {
            assert_eq!(event.json::<Order>()?.text.len(), self.bytes);
            ids.push(event.event_id.to_string());
        }

        let insert = match &ids[..] {
            [id] => sqlx::query("INSERT INTO effect VALUES ($1)").bind(id),
            ids => sqlx::query("INSERT INTO effect SELECT unnest($1)").bind(ids),
        };
        insert.execute(&mut **tx).await?;

        self.written.update(|written| written + events.len());
        if self.written.get() == self.expected {
            self.last.get_or_init(Moment::now);
        }
        Ok(())
    }
}

/// The handlers alone, without a queue.
async fn bare(pool: &PgPool, effects: &Effects) -> Result<(), HandlerError> {
    let handler = async |first: usize| {
        let mut event = QueuedEvent::default();
        event.payload = Some(format!(r#"{{"text":"{}"}}"#, "a".repeat(effects.bytes)).into());

        for number in (first..effects.expected).step_by(HANDLERS) {
            event.event_id = postbox::EventId::from_u128(number as u128);

            let mut tx = pool.begin().await?;
            effects.write(&mut tx, std::slice::from_ref(&event)).await?;
            tx.commit().await?;
        }
        Ok(())
    };
    futures_util::future::try_join_all((0..HANDLERS).map(handler)).await.map(drop)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, mode, url, events, bytes] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: bench-worker MODE URL EVENTS BYTES".into());
    };
    let effects = Effects { expected: events.parse()?, bytes: bytes.parse()?, ..Effects::default() };
    let pool = PgPoolOptions::new().max_connections(HANDLERS as u32 + 4).connect(url).await?;
    let consumer = Consumer::new(pool.clone(), "billing", &["order"]).concurrency(HANDLERS);

    match &**mode {
        "postbox" => {
            consumer.run_until_empty(async |tx, event| effects.write(tx, std::slice::from_ref(event)).await).await?
        }
        "postbox-list" => {
            consumer.batches(async |tx, events| effects.write(tx, events).await).run_until_empty().await?
        }
        "bare" => bare(&pool, &effects).await.map_err(|error| error.to_string())?,
        _ => return Err(format!("unknown mode {mode}").into()),
    }

    let count = sqlx::query_as("SELECT count(*), count(DISTINCT event) FROM effect");
    let counts: (i64, i64) = count.fetch_one(&pool).await?;
    assert_eq!(counts, (effects.expected as i64, effects.expected as i64));

    let first = effects.first.get().ok_or("no handler has run")?;
    let last = effects.last.get().ok_or("not all handlers have run")?;
    let rate = effects.expected as f64 / (last.at - first.at).as_secs_f64();
    let cpu_us = (last.cpu_ns - first.cpu_ns) as f64 / 1e3 / effects.expected as f64;

    println!("{}", serde_json::json!({ "rate": rate.round(), "cpu_us": cpu_us.round() }));
    Ok(())
}
