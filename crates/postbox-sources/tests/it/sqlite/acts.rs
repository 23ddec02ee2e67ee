//! Admin operations on SQLite.

use super::File;
use crate::acts;

macro_rules! on_sqlite {
    ($($name:ident: $rule:ident)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() {
            let file = File::new();
            acts::$rule(&file, &acts::desk(&format!("sqlite:{}", file.path.display()))).await;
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
