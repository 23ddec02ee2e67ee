//! A stream's lease item, which also holds its checkpoint, and the conditions that fence a former owner.
//!
//! DynamoDB has no clock, so a lease has no expiry time. The owner increments `renewals`, and a standby takes over once
//! it has seen the same number for a whole lease duration.

use super::store::{self, Store};
use super::write::{Fields, Update, damaged, number, short_text, text};
use crate::dynamodb::client::Aws;
use crate::dynamodb::item::Item;
use crate::dynamodb::stream::checkpoint::Checkpoint;
use crate::dynamodb::{micros, now};
use crate::error::refused;
use crate::{SourceConfig, Told};
use aws_sdk_dynamodb::types::AttributeValue;
use postbox_engine::SourceError;
use std::time::Duration;

/// The version of the state table's layout.
pub(in crate::dynamodb) const VERSION: i32 = 1;

/// A lease item as it was read.
pub(in crate::dynamodb) struct Stored {
    pub(in crate::dynamodb) stream: String,
    pub(in crate::dynamodb) epoch: i64,
    pub(in crate::dynamodb) renewals: i64,
    /// Identifies the owning process, because two relays may have the same name. `None` if the lease is free.
    pub(in crate::dynamodb) holder: Option<String>,
    owner: Option<String>,
    pub(in crate::dynamodb) duration: Duration,
    renewed_at: i64,
    pub(in crate::dynamodb) has_sink: bool,
    pub(in crate::dynamodb) error: Option<String>,
    pub(in crate::dynamodb) checkpoint: Checkpoint,
    pub(in crate::dynamodb) settled_at: Option<i64>,
    /// The highest event id that the checkpoint has passed. Held rows with a higher id are not committed.
    pub(in crate::dynamodb) last_id: i64,
    /// The number of the newest admin operation.
    pub(in crate::dynamodb) operation: i64,
    /// The admin operation that paused the stream. `None` unless the stream is paused.
    pub(in crate::dynamodb) paused_by: Option<i64>,
    /// The number of committed dead events, without dead letters.
    pub(in crate::dynamodb) dead: i64,
    /// See [`postbox_engine::Crashes`]. Events are in their stored form.
    pub(in crate::dynamodb) crashes: u32,
    pub(in crate::dynamodb) suspect: Option<String>,
    pub(in crate::dynamodb) blamed: u32,
    in_flight: Option<String>,
}

pub(in crate::dynamodb) fn encode(checkpoint: &Checkpoint) -> AttributeValue {
    text(serde_json::to_string(checkpoint).expect("a checkpoint has only string keys"))
}

/// The leases of all streams that read the outbox table.
pub(in crate::dynamodb) async fn all(aws: &Aws) -> Result<Vec<Stored>, SourceError> {
    let mut all = Vec::new();
    store::query(aws, aws.options.table.clone(), None, |item| Stored::parse(&item).map(|stored| all.push(stored)))
        .await?;
    Ok(all)
}

impl Store {
    /// `None` if the stream is new.
    pub(in crate::dynamodb) async fn lease(&self) -> Result<Option<Stored>, SourceError> {
        self.get(self.lease_key()).await?.as_ref().map(Stored::parse).transpose()
    }

    pub(in crate::dynamodb) async fn existing_lease(&self) -> Result<Stored, SourceError> {
        self.lease().await?.ok_or_else(|| {
            refused(format!("stream {} does not exist; hint: `postbox status` lists the streams", self.stream))
        })
    }

    /// Creates the lease item. `None` if another relay just did.
    pub(in crate::dynamodb) async fn register(&self, start: &Checkpoint) -> Result<Option<Stored>, SourceError> {
        let new = Update::new(self.lease_key()).require("pk", None).set("version", number(VERSION));
        let counters = ["epoch", "renewals", "last_id", "operation", "dead"];
        let new = counters.into_iter().fold(new, |new, name| new.set(name, number(0)));
        self.update(new.set("checkpoint", encode(start))).await?.as_ref().map(Stored::parse).transpose()
    }

    /// An update that fails if the lease has been acquired or renewed since `stored` was read, and starts a new epoch.
    pub(in crate::dynamodb) fn next_epoch(&self, stored: &Stored) -> Update {
        let unchanged = Update::new(self.lease_key()).require("epoch", number(stored.epoch));
        unchanged.require("renewals", number(stored.renewals)).set("epoch", number(stored.epoch + 1))
    }

    /// Takes the lease, unless it has changed since `stored` was read. Returns the item as it is afterwards.
    pub(in crate::dynamodb) async fn take_lease(
        &self,
        stored: &Stored,
        config: &SourceConfig,
        holder: &str,
    ) -> Result<Option<Stored>, SourceError> {
        let evicts = !stored.has_sink && config.told == Told::Place;
        let crashed = stored.holder.as_deref().is_some_and(|before| before != holder) && !evicts;
        let mut update = (self.next_epoch(stored).require("holder", stored.holder.clone().map(text)))
            .set("holder", text(holder))
            .set("owner", short_text(&config.relay))
            .set("duration", number(micros(config.lease)))
            .set("renewed_at", number(now()))
            .set("has_sink", (stored.has_sink || evicts).then(|| number(1)))
            .set("in_flight", None)
            .add("crashes", crashed.into());
        // A crash is blamed on the only event in flight, unless the sink was unavailable: relays are then killed for
        // unrelated reasons.
        if let Some(event) = stored.in_flight.as_ref().filter(|_| crashed && stored.error.is_none()) {
            let blamed = if stored.suspect == stored.in_flight { stored.blamed + 1 } else { 1 };
            update = update.set("suspect", text(event)).set("blamed", number(blamed));
        }
        self.update(update).await?.as_ref().map(Stored::parse).transpose()
    }
}

impl Stored {
    fn parse(item: &Item) -> Result<Stored, SourceError> {
        if item.optional("version") != Some(VERSION) {
            return Err(damaged("version"));
        }
        let checkpoint = serde_json::from_str(&item.required::<String>("checkpoint")?);
        Ok(Stored {
            stream: item.required("sk")?,
            epoch: item.required("epoch")?,
            renewals: item.required("renewals")?,
            holder: item.optional("holder"),
            owner: item.optional("owner"),
            duration: Duration::from_micros(item.optional("duration").unwrap_or(0)),
            renewed_at: item.optional("renewed_at").unwrap_or(0),
            has_sink: item.contains_key("has_sink"),
            error: item.optional("error"),
            checkpoint: checkpoint.map_err(|error| damaged("checkpoint").caused_by(error))?,
            settled_at: item.optional("settled_at"),
            last_id: item.required("last_id")?,
            operation: item.required("operation")?,
            paused_by: item.optional("paused_by"),
            dead: item.required("dead")?,
            crashes: item.optional("crashes").unwrap_or(0),
            suspect: item.optional("suspect"),
            blamed: item.optional("blamed").unwrap_or(0),
            in_flight: item.optional("in_flight"),
        })
    }

    /// The relay that holds the lease, judged by comparing its clock with this host's. Only for operators: a relay
    /// never relies on it.
    pub(in crate::dynamodb) fn live_owner(&self) -> Option<&str> {
        let is_live = self.holder.is_some() && now() < self.renewed_at.saturating_add(micros(self.duration));
        self.owner.as_deref().filter(|_| is_live)
    }
}

/// An acquired lease.
pub(in crate::dynamodb) struct Lease {
    pub(in crate::dynamodb) store: Store,
    epoch: i64,
    holder: Option<String>,
    /// Held during each write. DynamoDB rejects a write to an item that a transaction is using.
    pub(in crate::dynamodb) writing: tokio::sync::Mutex<()>,
}

impl Lease {
    pub(in crate::dynamodb) fn new(store: Store, taken: &Stored) -> Lease {
        Lease { store, epoch: taken.epoch, holder: taken.holder.clone(), writing: tokio::sync::Mutex::default() }
    }

    /// An update of the lease item that fails unless this term still owns it.
    pub(in crate::dynamodb) fn fenced(&self) -> Update {
        let update = Update::new(self.store.lease_key()).require("epoch", number(self.epoch));
        update.require("holder", self.holder.clone().map(text))
    }

    /// Applies an update from [`Lease::fenced`], and returns the number of the newest admin operation.
    pub(in crate::dynamodb) async fn write(&self, update: Update) -> Result<i64, SourceError> {
        let _writing = self.writing.lock().await;
        self.store.update(update).await?.ok_or_else(SourceError::lease_lost)?.required("operation")
    }

    /// Fails unless this term still owns the lease. Returns the item.
    pub(in crate::dynamodb) async fn verify(&self) -> Result<Stored, SourceError> {
        let stored = self.store.lease().await?;
        let owned = stored.filter(|stored| stored.epoch == self.epoch && stored.holder == self.holder);
        owned.ok_or_else(SourceError::lease_lost)
    }
}
