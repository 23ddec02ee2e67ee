//! The messages of `google.pubsub.v1` that postbox exchanges, with only the fields that it uses.
//!
//! Google's Rust publisher queues and retries in background tasks, so it could transmit a message after the relay has
//! cancelled the send or lost its lease. The sink therefore makes the unary calls itself.

use std::collections::BTreeMap;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PubsubMessage {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) data: Vec<u8>,
    #[prost(btree_map = "string, string", tag = "2")]
    pub(super) attributes: BTreeMap<String, String>,
    #[prost(string, tag = "3")]
    pub(super) message_id: String,
    #[prost(string, tag = "5")]
    pub(super) ordering_key: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PublishRequest {
    #[prost(string, tag = "1")]
    pub(super) topic: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) messages: Vec<PubsubMessage>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PublishResponse {
    #[prost(string, repeated, tag = "1")]
    pub(super) message_ids: Vec<String>,
}

/// Any request whose only required field is the name of a resource: to get, list, create or delete.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Named {
    #[prost(string, tag = "1")]
    pub(super) name: String,
}

/// Any message of which only the presence matters.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Present {}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Topic {
    /// If set, the topic keeps messages even while it has no subscription.
    #[prost(message, optional, tag = "8")]
    pub(super) message_retention_duration: Option<Present>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ListTopicSubscriptionsResponse {
    #[prost(string, repeated, tag = "1")]
    pub(super) subscriptions: Vec<String>,
    #[prost(string, tag = "2")]
    pub(super) next_page_token: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Subscription {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) topic: String,
    /// `Named` can decode a `PushConfig`, whose first field is its endpoint. A pull subscription has no endpoint.
    #[prost(message, optional, tag = "4")]
    pub(super) push_config: Option<Named>,
    #[prost(bool, tag = "10")]
    pub(super) enable_message_ordering: bool,
    /// Only a policy without a `ttl` means that the subscription never expires.
    #[prost(message, optional, tag = "11")]
    pub(super) expiration_policy: Option<ExpirationPolicy>,
    #[prost(string, tag = "12")]
    pub(super) filter: String,
    /// If set, messages can move to a dead-letter topic, which breaks their order.
    #[prost(message, optional, tag = "13")]
    pub(super) dead_letter_policy: Option<Present>,
    /// A detached subscription gets no new messages from its topic.
    #[prost(bool, tag = "15")]
    pub(super) detached: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ExpirationPolicy {
    #[prost(message, optional, tag = "1")]
    pub(super) ttl: Option<Present>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PullRequest {
    #[prost(string, tag = "1")]
    pub(super) subscription: String,
    #[prost(int32, tag = "3")]
    pub(super) max_messages: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PullResponse {
    #[prost(message, repeated, tag = "1")]
    pub(super) received_messages: Vec<ReceivedMessage>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ReceivedMessage {
    #[prost(string, tag = "1")]
    pub(super) ack_id: String,
    #[prost(message, optional, tag = "2")]
    pub(super) message: Option<PubsubMessage>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct AcknowledgeRequest {
    #[prost(string, tag = "1")]
    pub(super) subscription: String,
    #[prost(string, repeated, tag = "2")]
    pub(super) ack_ids: Vec<String>,
}
