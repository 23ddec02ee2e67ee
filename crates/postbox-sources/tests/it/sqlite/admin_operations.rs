//! Admin operations on SQLite.

use super::File;
use crate::admin_operations;
use postbox_sources::acts::{Selection, Verb};

macro_rules! on_sqlite {
    ($($name:ident: $rule:ident)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            let file = File::new();
            admin_operations::$rule(&file, &admin_operations::admin_of(&format!("sqlite:{}", file.path.display()))).await;
        }
    )*};
}

on_sqlite! {
    case_o3_dead_events_go_again_in_order_with_no_attempt_spent: dead_events_go_again_in_order_with_no_attempt_spent
    what_is_given_up_in_hand_stays_so: what_is_given_up_in_hand_stays_so
    case_o8_each_request_sends_each_event_once_more_in_order: each_request_sends_each_event_once_more_in_order
    what_is_brought_back_keeps_its_time: what_is_brought_back_keeps_its_time
    a_large_act_is_done_in_pieces: a_large_act_is_done_in_pieces
}

/// The runtime has one thread. If the operation blocked it, the lock could never be released.
#[tokio::test]
async fn an_operation_waits_for_a_lock_without_blocking_the_runtime() {
    let file = File::new();
    let writer = file.connect();
    super::insert(&writer, "a", 1);
    admin_operations::publish_all(&file.source("one").await, 1).await;
    writer.execute_batch("BEGIN IMMEDIATE").unwrap();

    let admin = admin_operations::admin_of(&format!("sqlite:{}", file.path.display()));
    let replay = admin_operations::an_act(Verb::Replay, Selection::default());
    let (done, ()) = tokio::join!(biased; admin_operations::done(&admin, &replay), async { writer.execute_batch("COMMIT").unwrap() });
    assert_eq!(done.events, 1);
}
