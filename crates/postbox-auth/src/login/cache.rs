//! Keeps a fetched secret for its lifetime, runs one fetch per key at a time, and spaces out the fetches after a
//! failure or a rejection.

use super::LoginError;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The least time between two fetches. It doubles with each consecutive failure or rejection.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Bounds both the delay after a repair, and the fetches that one misconfigured database causes.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A new secret, and how long it may be used.
pub(super) struct Fetched<V> {
    pub(super) value: V,
    pub(super) lifetime: Duration,
}

/// A secret from the cache.
pub(super) struct Cached<V> {
    pub(super) value: V,
    fetched_at: Instant,
}

impl<V> Cached<V> {
    /// Whether the secret has just been fetched, so that fetching it again would not help.
    pub(super) fn is_new(&self) -> bool {
        self.fetched_at.elapsed() < BACKOFF_MIN
    }

    pub(super) fn is_same_fetch(&self, other: &Cached<V>) -> bool {
        self.fetched_at == other.fetched_at
    }
}

/// The result of the last fetch.
struct Entry<V> {
    result: Result<V, LoginError>,
    fetched_at: Instant,
    lifetime: Duration,
    is_rejected: bool,
    /// How long this entry stays if it is a failure, or is rejected.
    backoff: Duration,
}

impl<V: Clone> Entry<V> {
    fn new(fetched: Result<Fetched<V>, LoginError>, previous: Option<&Entry<V>>, now: Instant) -> Entry<V> {
        let unsuccessful = previous.filter(|previous| previous.is_rejected || previous.result.is_err());
        let backoff = unsuccessful.map_or(BACKOFF_MIN, |previous| BACKOFF_MAX.min(previous.backoff * 2));
        let lifetime = fetched.as_ref().map_or(backoff, |fetched| fetched.lifetime.max(BACKOFF_MIN));

        Entry { result: fetched.map(|fetched| fetched.value), fetched_at: now, lifetime, is_rejected: false, backoff }
    }

    fn is_current(&self, now: Instant) -> bool {
        let lifetime = if self.is_rejected { self.lifetime.min(self.backoff) } else { self.lifetime };
        now < self.fetched_at + lifetime
    }

    fn cached(&self) -> Result<Cached<V>, LoginError> {
        self.result.clone().map(|value| Cached { value, fetched_at: self.fetched_at })
    }
}

/// One key's entry. It is locked during a fetch, so the other callers wait for that fetch.
type Slot<V> = Arc<tokio::sync::Mutex<Option<Entry<V>>>>;

pub(super) struct Cache<K, V>(Mutex<BTreeMap<K, Slot<V>>>);

impl<K: Clone + Ord, V: Clone + Send + 'static> Cache<K, V> {
    pub(super) const fn new() -> Cache<K, V> {
        Cache(Mutex::new(BTreeMap::new()))
    }

    /// The current secret or failure for `key`. Calls `fetch` if there is none.
    pub(super) async fn get<F>(&self, key: &K, fetch: impl FnOnce() -> F) -> Result<Cached<V>, LoginError>
    where
        F: Future<Output = Result<Fetched<V>, LoginError>> + Send + 'static,
    {
        let mut slot = self.slot(key).lock_owned().await;
        if let Some(entry) = slot.as_ref().filter(|entry| entry.is_current(Instant::now())) {
            return entry.cached();
        }

        // The fetch has a task of its own. Callers with a shorter timeout would otherwise restart it forever.
        let fetching = Box::pin(fetch());
        let task = tokio::spawn(async move {
            let fetched = fetching.await;
            let entry = Entry::new(fetched, slot.as_ref(), Instant::now());
            slot.insert(entry).cached()
        });
        task.await.unwrap_or_else(|_| Err(LoginError::new("fetching the password was interrupted", "try again")))
    }

    /// Shortens the lifetime of a secret that a server rejected to its backoff, unless a newer one has replaced it.
    /// Removing it at once would cause a fetch for every failed login.
    pub(super) async fn reject(&self, key: &K, rejected: &Cached<V>) {
        let mut slot = self.slot(key).lock_owned().await;
        if let Some(entry) = slot.as_mut().filter(|entry| entry.fetched_at == rejected.fetched_at) {
            entry.is_rejected = true;
        }
    }

    fn slot(&self, key: &K) -> Slot<V> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(key.clone()).or_default().clone()
    }
}

#[cfg(test)]
mod tests;
