//! A temporary stream for `postbox verify`.

use super::{PAYLOAD, RedisSink};
use crate::scratch::{ReadBack, Scratch};
use async_trait::async_trait;
use std::collections::BTreeMap;

pub(super) struct ScratchStream {
    sink: RedisSink,
    key: String,
    /// Where the next read starts, in the syntax of `XRANGE`.
    start: String,
}

impl ScratchStream {
    pub(super) fn new(sink: RedisSink, key: &str) -> ScratchStream {
        ScratchStream { sink, key: key.into(), start: "-".into() }
    }
}

#[async_trait]
impl Scratch for ScratchStream {
    fn kind(&self) -> &'static str {
        "Redis stream"
    }

    fn topic(&self) -> &str {
        &self.key
    }

    async fn create(&self) -> Result<(), String> {
        // Redis has no command that only creates an empty stream. `MKSTREAM` does so as a side effect. The group is unused.
        self.sink.run(redis::cmd("XGROUP").arg("CREATE").arg(&self.key).arg(&["verify", "$", "MKSTREAM"][..])).await
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        let entries: Vec<(String, BTreeMap<String, Vec<u8>>)> =
            self.sink.run(redis::cmd("XRANGE").arg(&self.key).arg(&self.start).arg("+")).await?;
        if let Some((id, _)) = entries.last() {
            // The parenthesis excludes this entry from the next range.
            self.start = format!("({id}");
        }

        let message = |(_, fields): &(_, BTreeMap<String, Vec<u8>>)| {
            let field = |name: &str| fields.get(name).map(Vec::as_slice);
            ReadBack::new(field(ReadBack::ID_HEADER), field(PAYLOAD).unwrap_or_default())
        };
        Ok(entries.iter().map(message).collect())
    }

    async fn remove(&self) -> Result<(), String> {
        self.sink.run(redis::cmd("DEL").arg(&self.key)).await
    }
}
