//! A service that embeds the relay. It writes orders to a SQLite file, and the relay prints their events to stdout.
//! Ctrl-C shuts both down gracefully.

use postbox_relay::config::Config;
use rusqlite::{Connection, TransactionBehavior};
use serde_json::json;
use std::error::Error;
use tokio::sync::oneshot;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Build the configuration in code, or read files and the environment with `postbox_relay::config::load`.
    let mut config = Config::default();
    config.source.url = Some("sqlite:shop.db".into());
    postbox_relay::migrate(&config).await?;

    let (stop, stopped) = oneshot::channel();
    let relay = tokio::spawn(async move {
        let stop = async { stopped.await.unwrap_or_default() };
        postbox_relay::run(&config, stop).await
    });

    let mut db = Connection::open("shop.db")?;
    db.execute_batch("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, total INTEGER NOT NULL)")?;
    for total in [10, 20, 30] {
        place_order(&mut db, total)?;
    }
    eprintln!("placed three orders; press Ctrl-C to stop");
    tokio::signal::ctrl_c().await?;

    // The relay finishes its in-flight events and releases its lease.
    let _ = stop.send(());
    let how = relay.await??;
    eprintln!("stopped: {how:?}");
    Ok(())
}

/// Saves the order and its event in one transaction.
fn place_order(db: &mut Connection, total: i64) -> Result<(), Box<dyn Error>> {
    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    tx.execute("INSERT INTO orders (total) VALUES (?1)", [total])?;
    let order = tx.last_insert_rowid().to_string();
    let event = postbox::Event::new("order", order, "order.placed").json(&json!({ "total": total }))?;
    postbox::rusqlite::publish(&tx, &event)?;
    Ok(tx.commit()?)
}
