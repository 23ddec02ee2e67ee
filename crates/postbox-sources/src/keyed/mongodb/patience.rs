//! Limits the time of a request. The driver has no such limit, and would wait forever on a connection that has gone silent.

use postbox_engine::{SourceError, SourceErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

const FIRST_LIMIT: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u32 = 10;

/// A timeout for requests. It doubles each time that it expires and never shrinks, because a healthy server can need a
/// long time to sort documents or to search its oplog.
#[derive(Clone, Default)]
pub(super) struct Patience {
    /// How often the limit has doubled. All clones share it.
    doublings: Arc<AtomicU32>,
}

impl Patience {
    /// Runs the request once. After a timeout, fails with `Disconnected` and doubles the limit for later requests.
    pub(super) async fn wait<T, E: From<SourceError>>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let doublings = self.doublings.load(Relaxed);
        let limit = FIRST_LIMIT * (1 << doublings);

        tokio::time::timeout(limit, request).await.unwrap_or_else(|_| {
            self.doublings.store(DOUBLINGS_MAX.min(doublings + 1), Relaxed);
            let problem =
                format!("MongoDB has not answered for {} s; hint: check its load, and the network", limit.as_secs());
            Err(SourceError::new(SourceErrorKind::Disconnected, problem).into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_mongodb_request_fails_at_first_and_then_gets_its_time() {
        let patience = Patience::default();
        let slow = async || {
            tokio::time::sleep(3 * FIRST_LIMIT).await;
            Ok::<_, SourceError>(())
        };
        for succeeds in [false, false, true] {
            assert_eq!(patience.wait(slow()).await.is_ok(), succeeds);
        }
    }
}
