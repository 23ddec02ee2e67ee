//! One module per broker: its test server, and a [`Target`] on it for end-to-end tests, crash runs and benchmarks.

pub mod aws;
pub mod dynamodb;
pub mod emulators;
pub mod nats;
pub mod postgres;
pub mod rabbitmq;
pub mod redis;
mod target;

pub use target::{Target, decode};

use anyhow::{Result, bail};
use aws::AwsTarget;
use serde_json::json;

/// Creates an empty destination for the sink with this name, on a server that the process shares.
pub async fn target(sink: &str) -> Result<Box<dyn Target>> {
    Ok(match sink {
        "eventbridge" => Box::new(Box::pin(AwsTarget::bus(json!({ "source": ["postbox"] }))).await?),
        "nats" => Box::new(Box::pin(nats::Stream::shared(Default::default())).await?),
        "postgres" => Box::new(postgres::Table::shared().await?),
        "rabbitmq" => Box::new(rabbitmq::Queue::shared().await?),
        "redis" => Box::new(redis::Stream::shared().await?),
        "sns" => Box::new(Box::pin(AwsTarget::topic(true)).await?),
        "sqs" => Box::new(Box::pin(AwsTarget::queue(true)).await?),
        _ => bail!("no test broker for the sink {sink}"),
    })
}
