//! Builds the stdout sink for the relay. Every destination name is valid, so the default checks apply.

use super::{StdoutConfig, StdoutSink};
use crate::connector::{Connector, SinkOptions};
use crate::error::BuildError;

impl SinkOptions for StdoutConfig {
    fn build(&self) -> Result<Box<dyn Connector>, BuildError> {
        Ok(Box::new(StdoutSink::new()))
    }
}

impl Connector for StdoutSink {}
