//! Status, checks and maintenance of a SQLite outbox. See [`crate::admin`](mod@crate::admin) for the types.
//!
//! Each function opens its own connection, and works with or without running relays. Each fails if the file or the
//! outbox does not exist, if this build cannot use the schema, or if SQLite reports an error.

pub(super) mod archive_replay;
#[cfg(feature = "postgres")]
pub(crate) mod copies;
mod destinations;
pub(super) mod erase;
mod health;
pub(super) mod indexes;
pub(super) mod interface;
pub(super) mod pause;
pub(super) mod repair;
mod reports;
pub(super) mod reused_ids;
pub(super) mod scan;
pub(super) mod streams;

pub use health::check;
pub use reports::{status, trace};
pub use streams::rebase;

use crate::outbox::sqlite::connection::error::refused;
use crate::outbox::sqlite::schema::open_any_version;
use postbox_engine::SourceError;
use rusqlite::{Transaction, TransactionBehavior};
use std::path::Path;

/// Writes one event in its own transaction. The event is durable when the call returns. An outbox that needs a
/// migration accepts it too.
pub async fn publish(path: &Path, schema: &str, event: &postbox::Event) -> Result<(), SourceError> {
    let outbox = postbox::rusqlite::Outbox::new(schema);
    let event = event.clone();
    let path = path.to_owned();
    let schema = schema.to_owned();

    let task = tokio::task::spawn_blocking(move || {
        let database = open_any_version(&path, &schema)?.0;

        database.run("write the event", |connection| {
            connection.pragma_update(None, "synchronous", "FULL")?;
            let tx = Transaction::new_unchecked(connection, TransactionBehavior::Immediate)?;
            outbox.publish(&tx, &event).map_err(|e| refused(e.to_string()).caused_by(e))?;
            Ok(tx.commit()?)
        })
    });
    task.await.expect("the SQLite admin task panicked")
}
