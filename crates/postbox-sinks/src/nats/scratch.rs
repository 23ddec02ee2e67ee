//! A temporary JetStream stream for `postbox verify`. The stream and its only subject have the same name.

use super::{NatsSink, streams};
use crate::scratch::{ReadBack, Scratch};
use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

pub(super) struct ScratchStream {
    sink: NatsSink,
    name: String,
    /// The sequence number of the last message that was read.
    read: u64,
}

impl ScratchStream {
    pub(super) fn new(sink: NatsSink, name: &str) -> ScratchStream {
        ScratchStream { sink, name: name.into(), read: 0 }
    }

    async fn request(&self, operation: &str, body: Value) -> Result<Value, String> {
        let connection = self.sink.link.open().await.map_err(|error| error.message)?;
        let reply = streams::query(&connection, &format!("STREAM.{operation}.{}", self.name), body).await;
        // Without `finish`, the shared connection would be discarded as broken.
        connection.finish(&[]);
        reply.map_err(|error| error.message)
    }
}

#[async_trait]
impl Scratch for ScratchStream {
    fn kind(&self) -> &'static str {
        "JetStream stream"
    }

    fn topic(&self) -> &str {
        &self.name
    }

    async fn create(&self) -> Result<(), String> {
        self.request("CREATE", json!({ "name": self.name, "subjects": [self.name], "storage": "file" })).await.map(drop)
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        let info = self.request("INFO", json!({})).await?;
        let number = |name: &str| info["state"][name].as_u64().unwrap_or_default();

        let mut messages = Vec::new();
        let first_unread = number("first_seq").max(self.read + 1);
        for sequence in first_unread..=number("last_seq") {
            let reply = self.request("MSG.GET", json!({ "seq": sequence })).await?;
            // JetStream returns the body (`data`) and the block of `Name: value` header lines (`hdrs`) in Base64.
            let field = |name: &str| BASE64_STANDARD.decode(reply["message"][name].as_str().unwrap_or_default());
            let headers = String::from_utf8_lossy(&field("hdrs").unwrap_or_default()).into_owned();
            let id = headers.lines().find_map(|line| line.strip_prefix(ReadBack::ID_HEADER)?.strip_prefix(':'));

            messages.push(ReadBack::new(id.map(|id| id.trim().as_bytes()), &field("data").unwrap_or_default()));
            self.read = sequence;
        }
        Ok(messages)
    }

    async fn remove(&self) -> Result<(), String> {
        self.request("DELETE", json!({})).await.map(drop)
    }
}
