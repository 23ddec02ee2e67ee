//! What a lease's row says of relays that ended without a word: the same on every database.

use postbox_engine::{Crashes, Log};
use std::time::Duration;

/// Relays, one after another, each with a short lease that nobody gives back. `say` writes what keeps the last one from
/// working into its lease's row.
pub(crate) async fn only_who_was_alone_in_hand_is_blamed<L: Log>(relay: impl Fn() -> L, say: impl AsyncFn(&str)) {
    let (one, other, nobody) = (Some((7, 0)), Some((8, 0)), Some((0, 0)));
    let next = async |expected: Crashes| {
        let log = relay();
        let taken = async {
            while log.acquire().await.unwrap().is_err() {
                postbox_testkit::poll_pause().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(180), taken).await.expect("the lease before ends");
        assert_eq!(log.crashes(), expected);
        log
    };
    let crashes = |relays, suspect, alone| Crashes { relays, suspect, alone };

    next(Crashes::default()).await.suspect(one).await.unwrap();
    let log = next(crashes(1, one, 1)).await;
    log.trouble(Some("the destination is out"));
    log.suspect(one).await.unwrap();
    drop(log);
    next(crashes(2, one, 1)).await.suspect(one).await.unwrap();
    say("retention: the disk is full").await;
    next(crashes(3, one, 2)).await.suspect(other).await.unwrap();
    let log = next(crashes(4, other, 1)).await;
    log.suspect(nobody).await.unwrap();
    log.release().await.unwrap(); // it ended well: nobody's fault, and nothing is forgotten
    let log = next(crashes(4, other, 1)).await;
    log.suspect(None).await.unwrap();
    drop(log);
    next(crashes(1, None, 0)).await.release().await.unwrap();
}
