//! Decides which partition a message goes to. The producer, the first-message gate and the check for leaderless
//! partitions must all agree on it.
//!
//! That gate holds back a partition's messages until the producer's first message to it is acknowledged.

use super::topics;
use postbox_engine::{Message, SendError, SendErrorKind};

/// What determines a message's partition.
#[derive(Clone, Copy)]
pub(super) enum Placement<'a> {
    /// The producer hashes the key.
    Key(&'a [u8]),
    /// The sink names the partition.
    Partition(usize),
}

impl<'a> Placement<'a> {
    /// Places a message in a topic with this many partitions; 0 if the count is unknown.
    pub(super) fn of(message: &'a Message, partitions: usize) -> Placement<'a> {
        match (requested_partition(message), message.key()) {
            (Some(partition), _) => Placement::Partition(partition),
            (None, Some(key)) => Placement::Key(key),
            // The producer would choose at random, which the gate cannot predict and which reorders an aggregate.
            (None, None) => {
                let aggregate_id = message.event.aggregate_id().as_bytes();
                Placement::Partition(topics::partition(aggregate_id, partitions.max(1)))
            }
        }
    }

    /// The partition's index, which is below `partitions` even if that count is out of date.
    pub(super) fn index(self, partitions: usize) -> usize {
        match self {
            Placement::Key(key) => topics::partition(key, partitions),
            Placement::Partition(partition) => partition % partitions.max(1),
        }
    }
}

/// The partition that the message's source asks for.
pub(super) fn requested_partition(message: &Message) -> Option<usize> {
    message.partition().and_then(|partition| usize::try_from(partition).ok())
}

/// Rejects a message that asks for a partition beyond a known partition count. A message without a key waits until the
/// count is known, because a guess could put one aggregate into two partitions.
pub(super) fn missing_partition_error(message: &Message, partitions: usize) -> Option<SendError> {
    if partitions == 0 && message.key().is_none() && requested_partition(message).is_none() {
        let text = format!("the partitions of topic {} are not known yet", message.destination);
        return Some(SendError::new(SendErrorKind::Unavailable, text));
    }

    let partition = requested_partition(message)?;
    // An unknown count is 0. It does not show that the partition is missing, and a rejection would make the event dead.
    if partitions == 0 || partition < partitions {
        return None;
    }

    let text = format!(
        "topic {} has {partitions} partitions, so partition {partition} does not exist; hint: add partitions with \
         `kafka-topics --alter`, then run `postbox events retry`",
        message.destination
    );
    Some(SendError::new(SendErrorKind::Rejected, text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use postbox_engine::{EventParts, PageBuilder, Route, Verbatim};

    #[test]
    fn a_message_without_a_key_waits_for_the_partition_count() {
        let mut page = PageBuilder::default();
        page.push(&EventParts { aggregate_id: "1", destination: Some("orders"), ..EventParts::default() });
        // A `Verbatim` is a record that the source dictates. This one has a null key, and reserves 0 bytes for headers.
        page.set_last_verbatim(&Verbatim::new(None).encoder(0).finish());
        let message = Route::new(vec![]).unwrap().message(&page.finish()[0], false).unwrap().unwrap();

        assert_eq!(missing_partition_error(&message, 0).map(|error| error.kind), Some(SendErrorKind::Unavailable));
        assert!(missing_partition_error(&message, 2).is_none());
    }
}
