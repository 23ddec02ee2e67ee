//! Sends the parts of a batch concurrently, for a broker that takes one address or one ordering key per request.

use crate::outcome::Outcome;
use futures_util::{StreamExt, stream};
use postbox_engine::Message;
use std::collections::BTreeMap;

/// Passes the messages of each group to `send`, in their order. Returns the outcomes in the order of the batch.
pub(crate) async fn send_each<'a, K: Ord, F: Future<Output = Vec<Outcome>>>(
    batch: &'a [Message],
    concurrent_max: usize,
    group_of: impl Fn(&'a Message) -> K,
    send: impl Fn(K, Vec<&'a Message>) -> F,
) -> Vec<Outcome> {
    let mut groups = BTreeMap::<K, Vec<usize>>::new();
    for (position, message) in batch.iter().enumerate() {
        groups.entry(group_of(message)).or_default().push(position);
    }

    let sends = Vec::from_iter(groups.into_iter().map(|(group, positions)| {
        let messages = positions.iter().map(|position| &batch[*position]).collect();
        let sending = send(group, messages);
        async move { positions.into_iter().zip(sending.await) }
    }));

    let mut outcomes = Vec::with_capacity(batch.len());
    let mut sends = stream::iter(sends).buffer_unordered(concurrent_max);
    while let Some(finished) = sends.next().await {
        outcomes.extend(finished);
    }

    outcomes.sort_unstable_by_key(|(position, _)| *position);
    outcomes.into_iter().map(|(_, outcome)| outcome).collect()
}
