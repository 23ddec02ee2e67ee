//! Counts the cache's fetches in virtual time.

use super::*;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use tokio::task::JoinSet;
use tokio::time::{advance, sleep, timeout};

const LIFETIME: Duration = Duration::from_secs(300);
const FETCH_TIME: Duration = Duration::from_secs(5);

/// Each secret is the number of its fetch.
struct Counter {
    cache: Cache<&'static str, u32>,
    fetches: AtomicU32,
}

impl Counter {
    fn new() -> Arc<Counter> {
        Arc::new(Counter { cache: Cache::new(), fetches: AtomicU32::new(0) })
    }

    async fn get(&self, key: &'static str) -> Cached<u32> {
        let fetch = || {
            let value = self.fetches.fetch_add(1, SeqCst) + 1;
            async move {
                sleep(FETCH_TIME).await;
                Ok(Fetched { value, lifetime: LIFETIME })
            }
        };
        self.cache.get(&key, fetch).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn callers_share_one_fetch_per_key_and_lifetime() {
    let counter = Counter::new();
    let mut callers = JoinSet::new();
    for counter in std::iter::repeat_n(counter.clone(), 200) {
        callers.spawn(async move { counter.get("a").await.value });
    }
    assert_eq!(callers.join_all().await, [1; 200]);

    // `BACKOFF_MIN` serves only as a small step, to just before the expiry and then to the expiry itself.
    advance(LIFETIME - BACKOFF_MIN).await;
    assert_eq!(counter.get("a").await.value, 1);

    advance(BACKOFF_MIN).await;
    assert_eq!(counter.get("a").await.value, 2);
    assert_eq!(counter.get("b").await.value, 3);
}

#[tokio::test(start_paused = true)]
async fn a_fetch_outlives_a_caller_that_gives_up() {
    let counter = Counter::new();
    assert!(timeout(FETCH_TIME / 2, counter.get("a")).await.is_err());
    assert_eq!(counter.get("a").await.value, 1);
}

#[tokio::test(start_paused = true)]
async fn rejections_cause_fetches_at_growing_intervals() {
    let counter = Counter::new();
    // `reject` reports that a server has refused the secret. The cache still returns that secret during the backoff, which
    // doubles from `BACKOFF_MIN` (1 s) up to `BACKOFF_MAX` (30 s).
    for backoff in [1, 2, 4, 8, 16, 30, 30] {
        let rejected = counter.get("a").await;
        counter.cache.reject(&"a", &rejected).await;

        advance(Duration::from_secs(backoff - 1)).await;
        assert_eq!(counter.get("a").await.value, rejected.value);

        advance(Duration::from_secs(1)).await;
        assert_eq!(counter.get("a").await.value, rejected.value + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_rejection_keeps_the_newer_secret() {
    let counter = Counter::new();
    let old = counter.get("a").await;
    advance(LIFETIME).await;
    assert_eq!(counter.get("a").await.value, 2);

    counter.cache.reject(&"a", &old).await;
    // If the rejection had applied to the newer secret, its backoff would be over after this time, and a third fetch
    // would run.
    advance(BACKOFF_MAX).await;
    assert_eq!(counter.get("a").await.value, 2);
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_cached_during_the_backoff() {
    let counter = Counter::new();
    let succeed = || async { Ok(Fetched { value: 7, lifetime: LIFETIME }) };
    assert!(counter.cache.get(&"a", || async { Err(LoginError::new("down", "wait")) }).await.is_err());
    assert!(counter.cache.get(&"a", succeed).await.is_err());

    advance(BACKOFF_MIN).await;
    assert_eq!(counter.cache.get(&"a", succeed).await.unwrap().value, 7);
}
