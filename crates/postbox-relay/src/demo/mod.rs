//! Generates sample orders for `postbox relay --demo`. Each step of an order is one transaction that also writes an
//! event, as in a real service.

mod billing;

pub(crate) use billing::runner;

use crate::failure::Failure;
use postbox::Event;
use postbox::rusqlite::Outbox;
use rusqlite::{Connection, Transaction, TransactionBehavior};
use serde_json::json;
use std::error::Error;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

/// Five steps a second look live, but are slow enough to read.
const STEP_INTERVAL: Duration = Duration::from_millis(200);

/// The running order generator. Dropping it stops its thread.
pub(crate) struct Shop {
    stop: Option<Sender<()>>,
    worker: Option<JoinHandle<()>>,
}

/// Creates the orders table and starts generating orders.
pub(crate) fn open(path: &Path, schema: &str) -> Result<Shop, Failure> {
    let failed = |error: rusqlite::Error| Failure::failed(format!("demo: could not set up the database: {error}"));
    let mut db = Connection::open(path).map_err(failed)?;
    // The relay writes to the same file, and SQLite allows one writer at a time.
    db.busy_timeout(Duration::from_secs(5)).map_err(failed)?;

    let table =
        "CREATE TABLE IF NOT EXISTS shop_order (id INTEGER PRIMARY KEY, customer TEXT, total INTEGER, status TEXT)";
    db.execute_batch(table).map_err(failed)?;

    let outbox = Outbox::new(schema);
    let (stop, stopped) = mpsc::channel();
    let worker = std::thread::spawn(move || {
        for step in 0.. {
            // A failed step rolls back both the order and its event.
            if let Err(error) = run_step(&mut db, &outbox, step) {
                tracing::warn!(%error, "demo: could not write an order");
            }

            match stopped.recv_timeout(STEP_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => {}
                Ok(()) | Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    });
    Ok(Shop { stop: Some(stop), worker: Some(worker) })
}

impl Drop for Shop {
    fn drop(&mut self) {
        // Closing the channel ends the thread's wait between two steps.
        drop(self.stop.take());
        if let Some(worker) = self.worker.take() {
            let _ = worker.join(); // its panic was printed already
        }
    }
}

type StepResult = Result<(), Box<dyn Error>>;

/// Writes an order's row and its event atomically.
fn run_step(db: &mut Connection, outbox: &Outbox, step: i64) -> StepResult {
    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    match step % 3 {
        0 => place_order(&tx, outbox, step)?,
        1 => advance_order(&tx, outbox, "placed", "paid")?,
        _ => advance_order(&tx, outbox, "paid", "shipped")?,
    }
    Ok(tx.commit()?)
}

const CUSTOMERS: [&str; 4] = ["Ada", "Grace", "Edsger", "Barbara"];

fn place_order(tx: &Transaction<'_>, outbox: &Outbox, step: i64) -> StepResult {
    let customer = CUSTOMERS[step as usize / 3 % CUSTOMERS.len()];
    let total = 5 + step * 7 % 90; // an arbitrary amount that varies between orders
    tx.execute("INSERT INTO shop_order (customer, total, status) VALUES (?1, ?2, 'placed')", (customer, total))?;
    let order = tx.last_insert_rowid();

    let payload = json!({ "customer": customer, "total": total });
    outbox.publish(tx, &event("order", order, "order.placed").json(&payload)?)?;

    // Only the first orders request an invoice. `billing` fails these until they are dead, which gives the user something to
    // retry. They have an aggregate of their own, so they do not hold up the order's events.
    if order <= billing::FAILING_INVOICES {
        outbox.publish(tx, &event("invoice", order, billing::EVENT_TYPE).json(&payload)?)?;
    }
    Ok(())
}

/// All events of an order share a correlation id.
fn event(aggregate_type: &str, order: i64, event_type: &str) -> Event {
    Event::new(aggregate_type, order.to_string(), event_type).header("correlation_id", format!("checkout-{order}"))
}

/// Moves the oldest order with the status `from` to the status `to`.
fn advance_order(tx: &Transaction<'_>, outbox: &Outbox, from: &str, to: &str) -> StepResult {
    let sql = "UPDATE shop_order
               SET status = ?2
               WHERE id = (SELECT min(id) FROM shop_order WHERE status = ?1)
               RETURNING id";
    let order: i64 = tx.query_row(sql, (from, to), |row| row.get(0))?;

    let payload = json!({ "status": to });
    outbox.publish(tx, &event("order", order, &format!("order.{to}")).json(&payload)?)?;
    Ok(())
}
