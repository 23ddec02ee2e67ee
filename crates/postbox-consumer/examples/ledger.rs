//! Counts the events of each account.
//!
//! Run `postbox migrate inbox` and `CREATE TABLE ledger (account text PRIMARY KEY, events bigint NOT NULL)`, then
//! `DATABASE_URL=.. BROKERS=localhost:9092 cargo run --example ledger -- TOPIC`.

use postbox_consumer::{Consumer, Delivery, Error, Handler, Tx};

struct Ledger;

impl Handler for Ledger {
    async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
        let add = "INSERT INTO ledger VALUES ($1, 1) ON CONFLICT (account) DO UPDATE SET events = ledger.events + 1";
        sqlx::query(add).bind(&event.aggregate_id).execute(&mut **tx).await?;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    tracing_subscriber::fmt::init(); // shows the consumer's retries and dead letters
    let topic = std::env::args().nth(1).ok_or("usage: ledger TOPIC")?;
    let pool = sqlx::PgPool::connect(&std::env::var("DATABASE_URL")?).await?;
    let stop = async { tokio::signal::ctrl_c().await.expect("a handler for Ctrl-C") };
    let consumer = Consumer::new(&std::env::var("BROKERS")?, "ledger", &[&topic]).batch_max(5);
    // With static membership, a restarted process gets its partitions back immediately.
    consumer.option("group.instance.id", "ledger-1").run(pool, Ledger, stop).await?;
    Ok(())
}
