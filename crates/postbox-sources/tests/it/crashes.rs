//! A test of crash counting that PostgreSQL and SQLite share.
//!
//! A relay has crashed if it did not release its lease. The next relay blames the crash on the suspect, which is the
//! event that the lease row names as the only one in flight.

use postbox_engine::{Crashes, Log};
use std::time::Duration;

/// Runs one relay after another. `relay` must return a log with a short lease, and `store_error` must write a
/// retention error into the lease row.
pub(crate) async fn assert_crash_counting<L: Log>(relay: impl Fn() -> L, store_error: impl AsyncFn(&str)) {
    let one = Some((7, 0));
    let other = Some((8, 0));
    let no_event = Some((0, 0));

    // Starts the next relay, and checks which crashes it finds.
    let next = async |expected: Crashes| {
        let log = relay();
        let taken = async {
            while log.acquire().await.unwrap().is_err() {
                postbox_testkit::poll_pause().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(180), taken).await.expect("the previous lease did not expire");
        assert_eq!(log.crashes(), expected);
        log
    };
    let crashes = |relays, suspect, alone| Crashes { relays, suspect, alone };

    next(Crashes::default()).await.suspect(one).await.unwrap();
    let log = next(crashes(1, one, 1)).await;

    // No event is blamed for a crash while the destination is unavailable.
    log.trouble(Some("the destination is out"));
    log.suspect(one).await.unwrap();
    drop(log);
    next(crashes(2, one, 1)).await.suspect(one).await.unwrap();

    // A retention error does not excuse the suspect.
    store_error("the disk is full").await;
    next(crashes(3, one, 2)).await.suspect(other).await.unwrap();
    let log = next(crashes(4, other, 1)).await;

    // A clean release adds no crash, and keeps the history.
    log.suspect(no_event).await.unwrap();
    log.release().await.unwrap();
    let log = next(crashes(4, other, 1)).await;

    // `None` clears the history.
    log.suspect(None).await.unwrap();
    drop(log);
    next(crashes(1, None, 0)).await.release().await.unwrap();
}
