//! Limits the transactions of all workers on one pool, so that a connection stays free for heartbeats and for the
//! handlers' reads.

use ::sqlx::{Database, Pool};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Once, PoisonError, Weak};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The key is the address of a pool's options, which all of its clones share. A worker's pool outlives its turns.
static BY_POOL: Mutex<BTreeMap<usize, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());

pub(super) struct Turns {
    shared: Arc<Semaphore>,
    total: usize,
    warning: Once,
}

impl Turns {
    pub(super) fn of<DB: Database>(pool: &Pool<DB>) -> Turns {
        let total = (pool.options().get_max_connections() as usize).clamp(2, Semaphore::MAX_PERMITS) - 1;

        let mut pools = BY_POOL.lock().unwrap_or_else(PoisonError::into_inner);
        pools.retain(|_, turns| turns.strong_count() > 0);

        let known = pools.entry(std::ptr::from_ref(pool.options()).addr()).or_default();
        let shared = known.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(total)));
        *known = Arc::downgrade(&shared);

        Turns { shared, total, warning: Once::new() }
    }

    /// Returns how many of these transactions can ever run at once.
    pub(super) fn limit(&self, transactions: usize) -> usize {
        if transactions > self.total {
            self.warn();
        }
        transactions.min(self.total)
    }

    pub(super) fn is_free(&self) -> bool {
        self.shared.available_permits() > 0
    }

    pub(super) async fn take(&self) -> SemaphorePermit<'_> {
        if !self.is_free() {
            self.warn();
        }
        self.shared.acquire().await.expect("the semaphore is never closed")
    }

    fn warn(&self) {
        self.warning.call_once(|| {
            tracing::warn!(
                "the pool limits its workers to {} transactions at once; hint: give it one connection more than the \
                 sum of their concurrency",
                self.total
            );
        });
    }
}
