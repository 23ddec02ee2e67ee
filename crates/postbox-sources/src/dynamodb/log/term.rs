//! One lease term: its reader, its held rows, and the task that removes expired rows.

use super::DynamodbLog;
use super::held::HeldRows;
use crate::acts::{Act, Moment};
use crate::dynamodb::now;
use crate::dynamodb::state::lease::{Lease, Stored};
use crate::dynamodb::state::row::Row;
use crate::dynamodb::state::store::Store;
use crate::dynamodb::state::write::{Update, text};
use crate::dynamodb::stream::reader::{Mark, Numbering, Reader, Unrecorded};
use crate::{SourceConfig, crashes};
use postbox_engine::{Changes, Crashes, HeldId, HeldState, SourceError, SourceErrorKind, SourceMeter};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use uuid::Uuid;

/// The longest time between searches for expired rows. A search that finds none makes no request.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Term {
    pub(super) lease: Arc<Lease>,
    pub(super) crashes: Crashes,
    pub(super) reader: Mutex<Reader>,
    pub(super) held: Arc<Mutex<HeldRows>>,
    unrecorded: Arc<Unrecorded>,
    /// Aborted when the term is dropped.
    _expiry: JoinSet<()>,
}

impl Term {
    pub(super) fn start(log: &DynamodbLog, store: Store, taken: &Stored) -> Term {
        let config = &log.settings.config;
        let mut crashes = crashes::from_columns(taken.crashes as i32, taken.suspect.as_deref(), taken.blamed as i32);
        // An event without a held row gets a new id in each term, so the lease names such a suspect by its UUID.
        let reserved = taken.suspect.as_deref().and_then(|text| Some((text.parse().ok()?, taken.last_id + 1)));
        crashes.suspect = crashes.suspect.or(reserved.map(|(_, id)| (id, 0)));
        let ids = Numbering { next: taken.last_id + 2, reserved };
        let bytes_max = log.settings.event_bytes_max;
        let reader = Reader::start(&store.aws, taken.checkpoint.clone(), ids, bytes_max, log.meter.clone());
        let (lease, unrecorded) = (Arc::new(Lease::new(store, taken)), reader.unrecorded.clone());
        let held = Arc::new(Mutex::new(HeldRows::new(lease.clone(), taken, &config.relay, unrecorded.clone())));
        let mut expiry = JoinSet::new();
        expiry.spawn(expire_forever(lease.store.clone(), held.clone(), config.clone(), log.meter.clone()));
        Term { lease, crashes, reader: Mutex::new(reader), held, unrecorded, _expiry: expiry }
    }

    /// The update that names the only event in flight, or clears the crash history.
    pub(super) fn suspect(&self, event: Option<HeldId>) -> Update {
        let Some(id) = event else {
            let history = ["in_flight", "crashes", "suspect", "blamed"];
            return history.into_iter().fold(self.lease.fenced(), |update, name| update.set(name, None));
        };
        let stored = match self.unrecorded.get(id.0).filter(|_| id.1 == 0) {
            Some(written) => Uuid::from_bytes(written.event.event_id()).to_string(),
            None => crashes::format_id(id),
        };
        self.lease.fenced().set("in_flight", text(stored))
    }

    /// Writes in a task that keeps the lock, so that a cancelled call finishes before the next one starts.
    pub(super) async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let (mut held, changes) = (self.held.clone().lock_owned().await, changes.clone());
        let task = tokio::spawn(async move { held.record(&changes).await });
        task.await
            .map_err(|error| SourceError::new(SourceErrorKind::Disconnected, "a write stopped").caused_by(error))?
    }
}

async fn expire_forever(store: Store, held: Arc<Mutex<HeldRows>>, config: Arc<SourceConfig>, meter: Arc<SourceMeter>) {
    let interval = EXPIRY_INTERVAL.min(config.retention).min(config.dead_retention.unwrap_or(EXPIRY_INTERVAL));
    loop {
        tokio::time::sleep(interval).await;
        let error = expire(&store, &held, &config).await.err().map(|error| error.message);
        if let (None, Some(error)) = (meter.retention_is(error.clone()), error) {
            tracing::warn!(stream = %config.stream, %error, "could not remove expired held events");
        }
    }
}

/// Deletes discarded rows after `retention`, and discards dead ones after `dead_retention`.
async fn expire(store: &Store, held: &Mutex<HeldRows>, config: &SourceConfig) -> Result<(), SourceError> {
    let expired = |state: HeldState, age: Duration| {
        let before = Moment::Ago(age).micros(now());
        move |row: &Row| row.state == state && row.changed_at <= before
    };
    let mut rows = held.lock().await;
    rows.delete(expired(HeldState::Discarded, config.retention)).await?;
    let is_due = |age: &Duration| rows.index.rows().any(expired(HeldState::Dead, *age));
    let Some(age) = config.dead_retention.filter(is_due) else { return Ok(()) };
    drop(rows);
    let act = Act::discard_expired_dead(&config.stream, &config.relay, age);
    act.log_discarded(store.apply(&act, &mut |_| {}).await?);
    held.lock().await.refresh().await
}
