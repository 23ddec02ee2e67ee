//! A temporary stream for `postbox verify`.

use super::{PAYLOAD, RedisSink};
use crate::scratch::{ReadBack, Scratch};
use async_trait::async_trait;
use redis::{Cmd, FromRedisValue};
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

    async fn run<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, String> {
        let connection = self.sink.link.open().await.map_err(|error| error.message)?;
        let reply = self.sink.link.limited(command.query_async(&mut connection.clone())).await;
        let reply = reply.map_err(|error| error.message)?.map_err(|error| error.to_string())?;
        connection.finish(&[]);
        Ok(reply)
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
        self.run(redis::cmd("XGROUP").arg("CREATE").arg(&self.key).arg(&["verify", "$", "MKSTREAM"][..])).await
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        let entries: Vec<(String, BTreeMap<String, Vec<u8>>)> =
            self.run(redis::cmd("XRANGE").arg(&self.key).arg(&self.start).arg("+")).await?;
        if let Some((id, _)) = entries.last() {
            self.start = format!("({id}");
        }
        let message = |(_, fields): &(_, BTreeMap<String, Vec<u8>>)| {
            let field = |name: &str| fields.get(name).map(Vec::as_slice);
            ReadBack::new(field(ReadBack::ID_HEADER), field(PAYLOAD).unwrap_or_default())
        };
        Ok(entries.iter().map(message).collect())
    }

    async fn remove(&self) -> Result<(), String> {
        self.run(redis::cmd("DEL").arg(&self.key)).await
    }
}
