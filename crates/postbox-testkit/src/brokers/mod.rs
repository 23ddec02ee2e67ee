//! One module per broker: its test server, and a [`Target`] on it for end-to-end tests, crash runs and benchmarks.
//!
//! `apicurio`, `dynamodb`, `mongodb` and `emulators` only start servers. Kafka is in [`crate::services`].

pub mod apicurio;
pub mod artemis;
pub mod aws;
pub mod dynamodb;
pub mod emulators;
pub mod mongodb;
pub mod nats;
pub mod postgres;
pub mod pubsub;
pub mod rabbitmq;
pub mod redis;
mod target;

pub use target::{Foreign, Target, decode};

use anyhow::{Result, bail};
use aws::AwsTarget;
use serde_json::json;

/// Downloads the servers and emulators in advance, so that tests do not wait for them.
pub fn ensure_all() -> Result<()> {
    eprintln!("services: preparing Artemis, MongoDB and the emulators");
    let downloads = [
        artemis::home,
        dynamodb::home,
        emulators::elasticmq_jars,
        emulators::moto_home,
        mongodb::program,
        pubsub::home,
    ];

    let threads = downloads.map(std::thread::spawn);
    for thread in threads {
        thread.join().expect("a download does not panic")?;
    }
    Ok(())
}

/// Creates an empty destination for the sink with this name, on a server that tests share.
pub async fn target(sink: &str) -> Result<Box<dyn Target>> {
    // On SNS and SQS, only FIFO destinations keep the order of an aggregate's events.
    let is_fifo = true;

    Ok(match sink {
        "amqp" => Box::new(Box::pin(artemis::Queue::shared()).await?),
        "eventbridge" => Box::new(Box::pin(AwsTarget::bus(json!({ "source": ["postbox"] }))).await?),
        "nats" => Box::new(Box::pin(nats::Stream::shared(Default::default())).await?),
        "postgres" => Box::new(postgres::Table::shared().await?),
        "pubsub" => Box::new(pubsub::Topic::shared().await?),
        "rabbitmq" => Box::new(rabbitmq::Queue::shared().await?),
        "redis" => Box::new(redis::Stream::shared().await?),
        "sns" => Box::new(Box::pin(AwsTarget::topic(is_fifo)).await?),
        "sqs" => Box::new(Box::pin(AwsTarget::queue(is_fifo)).await?),
        _ => bail!("no test broker for the sink {sink}"),
    })
}
