//! Commands that change a whole stream: `recover` and `retire`.

use crate::admin::Resend;
use crate::dynamodb::now;
use crate::dynamodb::state::lease::{self, Stored};
use crate::dynamodb::state::row::Described;
use crate::dynamodb::state::store::{ITEMS_MAX, Store};
use crate::dynamodb::state::write::{Fields, Update, Write, number};
use crate::dynamodb::stream::{ReadError, shards};
use crate::error::refused;
use postbox_engine::{HeldState, SourceError};

pub(super) fn still_draining(stream: &str) -> SourceError {
    refused(format!(
        "the table has a new DynamoDB stream, and stream {stream} has not read the old one to its end; hint: run a \
         relay until it reports a lost position, then run `postbox recover {stream}`"
    ))
}

/// Why the stream cannot continue, or `None` if it can.
async fn loss(store: &Store, stored: &Stored) -> Result<Option<String>, SourceError> {
    let arn = store.aws.stream_arn().await?; // without a stream, there is nothing to continue with
    match shards::peek(&store.aws, &stored.checkpoint, 1).await {
        Ok(_) if arn != stored.checkpoint.arn => Err(still_draining(&store.stream)),
        Ok(_) => Ok(None),
        Err(ReadError::Lost(reason)) => Ok(Some(reason)),
        Err(ReadError::Failed(error)) => Err(error),
    }
}

pub(super) async fn plan_recovery(store: &Store, resend: Resend) -> Result<Option<String>, SourceError> {
    let Some(reason) = loss(store, &store.existing_lease().await?).await? else { return Ok(None) };
    let (stream, table) = (&store.stream, &store.aws.options.table);
    let scan = |items: &str| {
        format!(
            "The relay will scan table {table} and send {items} again, with the same event ids and in no particular \
             order. Such an event can overtake older events of its aggregate.\n\
             Not recoverable: missed events whose item has been overwritten or deleted"
        )
    };
    let resent = match resend {
        Resend::All => scan("every item") + ".",
        Resend::Since(_) => scan("the items since that time") + ", or is older than that time.",
        Resend::Nothing => "No item will be sent again, so every missed event stays undelivered.".into(),
    };
    Ok(Some(format!(
        "Stream {stream} has lost its position: {reason}.\n\
         DynamoDB does not tell how many events were missed.\n\
         {resent}\n\
         The stream continues with the oldest unread records that DynamoDB still has. Held events are kept."
    )))
}

pub(super) async fn recover(store: &Store, resend: Resend) -> Result<(), SourceError> {
    let (stored, stream) = (store.existing_lease().await?, &store.stream);
    if loss(store, &stored).await?.is_none() {
        return Err(refused(format!("stream {stream} has not lost its position; nothing was changed")));
    }
    let scan = match resend {
        Resend::All => Some(None),
        Resend::Since(moment) => Some(Some(moment.micros(now()))),
        Resend::Nothing => None,
    };
    let start = shards::restart(&store.aws, &stored.checkpoint, scan).await.map_err(|e| e.for_stream(stream))?;
    // The holder stays, so that another relay still waits for the lease of one that is sending.
    let update = store.next_epoch(&stored).set("checkpoint", lease::encode(&start)).set("error", None);
    store.update(update).await?.map(drop).ok_or_else(|| changed_meanwhile(stream))
}

fn changed_meanwhile(stream: &str) -> SourceError {
    refused(format!("a relay used stream {stream} meanwhile; hint: stop its relays, and run the command again"))
}

pub(super) async fn retire(store: &Store) -> Result<u64, SourceError> {
    let Some(stored) = store.lease().await? else { return Ok(0) };
    if let Some(owner) = stored.live_owner() {
        return Err(refused(format!("stream {} is in use by relay {owner}", store.stream)));
    }
    // A new epoch first, so that no former owner can add a row after the count.
    store.update(store.next_epoch(&stored)).await?.ok_or_else(|| changed_meanwhile(&store.stream))?;
    let (last_id, mut unsent) = (store.existing_lease().await?.last_id, 0);
    let count = |Described { row, .. }: Described| {
        unsent += u64::from(row.id.0 <= last_id && row.id.1 == 0 && row.state != HeldState::Discarded);
    };
    store.each_row(count).await?;
    if unsent > 0 {
        return Ok(unsent);
    }
    let mut deletions = Vec::new();
    let everything = ["a".into(), "z".into()];
    store
        .query(everything, |item| item.required("sk").map(|sort| deletions.push(Write::Delete(store.key(sort)))))
        .await?;
    // The lease goes last, so that a new stream with this name never finds old rows.
    let epoch = number(stored.epoch + 1);
    let fence = Update::new(store.lease_key()).require("epoch", epoch.clone()).set("epoch", epoch.clone());
    for batch in deletions.chunks(ITEMS_MAX - 1) {
        if !store.transact([batch, &[fence.clone().into()]].concat()).await? {
            return Err(changed_meanwhile(&store.stream));
        }
    }
    match store.transact(vec![Write::DeleteLease { key: store.lease_key(), epoch }]).await? {
        true => Ok(0),
        false => Err(changed_meanwhile(&store.stream)),
    }
}
