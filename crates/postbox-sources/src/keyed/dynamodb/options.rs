//! The settings of a DynamoDB source, as `[source.dynamodb]` gives them.

use std::time::Duration;

/// Names the outbox table and the state table, and says how to reach them.
///
/// ```
/// let mut options = postbox_sources::dynamodb::DynamodbOptions::new("outbox");
/// options.region = Some("eu-central-1".into());
/// assert_eq!(options.state_table, "postbox_state");
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DynamodbOptions {
    /// The outbox table, whose stream is read.
    pub table: String,
    /// The table for leases, checkpoints and held events. Several outboxes can share it.
    pub state_table: String,
    /// Overrides the region of the AWS configuration.
    pub region: Option<String>,
    /// A profile in the shared AWS configuration files.
    pub profile: Option<String>,
    /// The URL of DynamoDB, for an emulator or a private endpoint.
    pub endpoint: Option<String>,
    /// The URL of DynamoDB Streams. Defaults to `endpoint`.
    pub streams_endpoint: Option<String>,
    /// The pause between polls of an idle shard.
    pub poll_interval: Duration,
    /// Replaces the SDK's default configuration chain, and with it `region` and `profile`.
    pub sdk_config: Option<aws_config::SdkConfig>,
}

impl DynamodbOptions {
    /// Options with the default state table and the SDK's default configuration chain.
    pub fn new(table: impl Into<String>) -> DynamodbOptions {
        DynamodbOptions {
            table: table.into(),
            state_table: "postbox_state".into(),
            region: None,
            profile: None,
            endpoint: None,
            streams_endpoint: None,
            poll_interval: Duration::from_millis(250),
            sdk_config: None,
        }
    }
}
