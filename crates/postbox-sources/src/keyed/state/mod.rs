//! Lays out a stream's state as items, for both the relay and the admin commands.
//!
//! | Partition | Sort key | Item |
//! |---|---|---|
//! | `OUTBOX` | `STREAM` | The stream's `lease`, with its checkpoint |
//! | `OUTBOX#STREAM` | `destinations` | Where the stream's relays send its events |
//! | `OUTBOX#STREAM` | `held#ID#REPLAY` | A held `row`, with the start of its event's `copy` |
//! | `OUTBOX#STREAM` | `part#ID#REPLAY#N` | The rest of a large copy |
//! | `OUTBOX#STREAM` | `operation#N` | One batch of an admin `operation` |

mod copy;
pub(super) mod index;
pub(crate) mod lease;
pub(super) mod operation;
mod retention;
pub(crate) mod row;
pub(crate) mod store;

use super::Outbox;
use super::items::{Update, Write, number};
use postbox_engine::SourceError;
use std::sync::Arc;

/// For `postbox check`: sends each kind of request that a relay sends, to test the permissions. Nothing is changed,
/// because the writes require the lease of a stream that does not exist.
pub(crate) async fn try_requests(outbox: &Arc<dyn Outbox>) -> Result<(), SourceError> {
    let store = store::Store::new(outbox, &format!("check-{}", uuid::Uuid::now_v7()));

    store.lease().await?;
    store.get_all(&["check".into()]).await?;
    store.batches_after(0).await?;

    let impossible = Update::new(store.lease_key()).require("epoch", number(0)).set("epoch", number(0));
    outbox.update(impossible.clone()).await?;
    outbox.transact(vec![impossible.into(), Write::Delete(store.key("check".into()))]).await.map(drop)
}
