//! One module per broker: its test server, and a [`Target`] on it for end-to-end tests, crash runs and benchmarks.

pub mod rabbitmq;
mod target;

pub use target::{Target, decode};

use anyhow::{Result, bail};

/// Creates an empty destination for the sink with this name, on a server that the process shares.
pub async fn target(sink: &str) -> Result<Box<dyn Target>> {
    match sink {
        "rabbitmq" => Ok(Box::new(rabbitmq::Queue::shared().await?)),
        _ => bail!("no test broker for the sink {sink}"),
    }
}
