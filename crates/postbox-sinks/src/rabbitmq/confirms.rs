//! Publishes a batch on a channel of its own, and works out the server's reply to each message.
//!
//! RabbitMQ returns an unroutable message and then confirms it like any other. lapin queues the returns and attaches
//! the oldest to whichever confirm it completes next, which may be another message's. Trusting that pairing would lose
//! the unroutable event. So the returns of the whole batch are collected, and matched by message id and routing key.

use super::address::Address;
use super::connection::{Connection, reply_code};
use super::message::Publish;
use futures_util::future::join_all;
use lapin::Confirmation;
use lapin::options::BasicPublishOptions;
use lapin::protocol::AMQPSoftError;
use lapin::types::ShortString;
use postbox_engine::{SendError, SendErrorKind};
use std::collections::HashSet;

/// What happened to one message.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Reply {
    /// The message reached at least one queue, and all of its queues have confirmed it.
    Accepted,
    /// No queue matches the routing key.
    Returned,
    /// A queue refused the message.
    Nacked,
    /// The channel was closed with 406 (precondition failed), because of some message of the batch.
    Invalid(String),
    /// The channel was closed with 403 (access refused), because of some message of the batch.
    Forbidden(String),
    /// The channel was closed with 404.
    NoExchange,
    /// The connection is blocked or broken.
    Outage(SendError),
}

impl Reply {
    /// Whether the message must be published alone, to find out if it was the one that closed the channel.
    pub(super) fn needs_isolation(&self) -> bool {
        matches!(self, Reply::Invalid(_) | Reply::Forbidden(_))
    }
}

/// Returns one reply per message. All messages go to the same exchange.
pub(super) async fn publish(connection: &Connection, batch: &[&Publish<'_>]) -> Vec<Reply> {
    let confirms = connection.with_channel(|channel| async move {
        // Without `mandatory`, RabbitMQ would drop an unroutable message instead of returning it.
        let options = BasicPublishOptions { mandatory: true, immediate: false };
        let channel = &channel;
        join_all(batch.iter().map(|publish| async move {
            let Address { exchange, key, .. } = &publish.address;
            let body = publish.message.body().unwrap_or_default();
            channel.basic_publish(exchange.clone(), (*key).into(), options, body, publish.properties()).await?.await
        }))
        .await
    });

    let replies = match confirms.await {
        Ok(confirms) => replies(batch, &confirms),
        Err(error) => vec![Reply::Outage(error); batch.len()],
    };

    // The connection remembers an accepted message as evidence that the exchange is writable.
    if replies.contains(&Reply::Accepted) {
        connection.record_delivery();
    }
    replies
}

fn replies(batch: &[&Publish<'_>], confirms: &[lapin::Result<Confirmation>]) -> Vec<Reply> {
    let mut returned = HashSet::new();
    for confirm in confirms.iter().flatten() {
        if let Confirmation::Ack(Some(message)) | Confirmation::Nack(Some(message)) = confirm {
            let id = message.properties.message_id().as_ref().map_or("", ShortString::as_str);
            returned.insert((id, message.routing_key.as_str()));
        }
    }

    // Publishes after a close fail with a local error, so prefer the server's.
    let errors = confirms.iter().filter_map(|confirm| confirm.as_ref().err());
    let closed = errors.max_by_key(|error| reply_code(error).is_some()).map(closed);

    let replies = batch.iter().zip(confirms).map(|(Publish { message, address, .. }, confirm)| {
        if !returned.is_empty() && returned.contains(&(message.id_text().as_str(), address.key)) {
            return Reply::Returned;
        }

        match (confirm, &closed) {
            // A close discards lapin's queue of returns, which may have held this message's. After a close, only
            // `Ack(None)` proves that the message was routed, because the queue was empty when that confirm arrived.
            (Ok(Confirmation::Ack(None)), _) | (Ok(Confirmation::Ack(Some(_))), None) => Reply::Accepted,
            (Ok(Confirmation::Nack(_)), _) => Reply::Nacked,
            (_, Some(closed)) => closed.clone(),
            (_, None) => unconfirmed("the channel is not in confirm mode"),
        }
    });
    replies.collect()
}

/// Classifies the error with which a channel was closed.
fn closed(error: &lapin::Error) -> Reply {
    let refused = |reason| format!("RabbitMQ refused the message: {reason}");
    match reply_code(error) {
        Some((AMQPSoftError::PRECONDITIONFAILED, reason)) => Reply::Invalid(refused(reason)),
        Some((AMQPSoftError::ACCESSREFUSED, reason)) => Reply::Forbidden(refused(reason)),
        Some((AMQPSoftError::NOTFOUND, _)) => Reply::NoExchange,
        _ => unconfirmed(error),
    }
}

fn unconfirmed(cause: impl std::fmt::Display) -> Reply {
    let text = format!("RabbitMQ did not confirm the message: {cause}; hint: check the network and the server's log");
    Reply::Outage(SendError::new(SendErrorKind::Unknown, text))
}
