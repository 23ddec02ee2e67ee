//! The default sink: writes one JSON object per line to standard output.
//!
//! A failed write, including a closed pipe, is reported as an outage. It must never panic or silently lose a line.

mod connector;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use postbox_engine::{Limits, Message, SendError, SendErrorKind, Sink};
use serde::Deserialize;
use std::io::{self, Write};
use std::sync::mpsc;
use tokio::sync::oneshot;

/// An estimate of what the JSON keys and punctuation add to a message, for sizing the buffer.
const LINE_OVERHEAD_BYTES: usize = 128;

/// Configuration of the stdout sink, which has no options.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StdoutConfig {}

/// Writes events as JSON lines.
pub struct StdoutSink {
    writer: mpsc::Sender<Job>,
}

/// One batch for the writer thread.
struct Job {
    lines: Vec<u8>,
    done: oneshot::Sender<io::Result<()>>,
}

impl StdoutSink {
    /// Creates a sink that writes to this process's standard output.
    pub fn new() -> StdoutSink {
        StdoutSink::to(io::stdout())
    }

    /// Creates a sink that writes to `out`.
    ///
    /// A full pipe can block its writer indefinitely. Writes therefore run on a dedicated thread, where they cannot
    /// delay lease renewal, signal handling or shutdown.
    pub fn to(mut out: impl Write + Send + 'static) -> StdoutSink {
        let (writer, jobs) = mpsc::channel::<Job>();
        std::thread::spawn(move || {
            // A failed write may leave a partial line, which the next write must terminate.
            let mut partial_line = false;
            for Job { lines, done } in jobs {
                if done.is_closed() {
                    continue; // The send was cancelled while queued.
                }

                let terminated = if partial_line { out.write_all(b"\n") } else { Ok(()) };
                let written = terminated.and_then(|()| out.write_all(&lines)).and_then(|()| out.flush());
                partial_line = written.is_err();
                let _ = done.send(written); // The caller may have cancelled.
            }
        });

        StdoutSink { writer }
    }

    async fn write(&self, batch: &[Message]) -> io::Result<()> {
        let message_bytes: usize = batch.iter().map(Message::bytes).sum();
        let mut lines = Vec::with_capacity(message_bytes + LINE_OVERHEAD_BYTES * batch.len());
        for message in batch {
            write_line(message, &mut lines)?;
        }

        let (done, written) = oneshot::channel();
        let thread_exited = || io::Error::other("the writer thread has exited");
        self.writer.send(Job { lines, done }).map_err(|_| thread_exited())?;
        written.await.map_err(|_| thread_exited())?
    }
}

impl Default for StdoutSink {
    fn default() -> StdoutSink {
        StdoutSink::new()
    }
}

impl Sink for StdoutSink {
    fn limits(&self) -> Limits {
        // Writes are sequential, so concurrent batches would gain nothing.
        Limits { batch_max: 500, bytes_max: 1 << 20, in_flight_max: 1, keeps_key_order: true }
    }

    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        let outcome = self.write(batch).await.map_err(|error| match error.kind() {
            // Part of the batch may have been written. The relay resends all of it.
            io::ErrorKind::BrokenPipe => unavailable("standard output is closed: the reader has exited".into()),
            _ => unavailable(format!("cannot write to standard output: {error}")),
        });
        batch.iter().map(|_| outcome.clone()).collect()
    }

    async fn check(&self) -> Result<(), SendError> {
        Ok(())
    }
}

fn unavailable(message: String) -> SendError {
    SendError::new(SendErrorKind::Unavailable, message)
}

fn write_line(message: &Message, out: &mut Vec<u8>) -> io::Result<()> {
    let event = &message.event;
    write!(out, "{{\"id\":\"{}\"", message.id_text())?;
    for (name, value) in [
        ("aggregate_type", event.aggregate_type()),
        ("aggregate_id", event.aggregate_id()),
        ("type", event.event_type()),
        ("destination", &*message.destination),
    ] {
        write!(out, ",\"{name}\":")?;
        serde_json::to_writer(&mut *out, value)?;
    }

    out.extend_from_slice(b",\"headers\":{");
    for (n, (name, value)) in message.headers.iter().enumerate() {
        if n > 0 {
            out.push(b',');
        }
        serde_json::to_writer(&mut *out, name)?;
        out.push(b':');
        serde_json::to_writer(&mut *out, &String::from_utf8_lossy(value))?;
    }
    out.push(b'}');

    match message.body() {
        None => out.extend_from_slice(b",\"payload\":null,\"tombstone\":true"),
        Some(body) => write_payload(body, out),
    }
    out.extend_from_slice(b"}\n");
    Ok(())
}

/// Embeds a JSON payload verbatim, except for line breaks. Encodes any other payload as base64.
fn write_payload(body: &[u8], out: &mut Vec<u8>) {
    let is_json =
        std::str::from_utf8(body).is_ok_and(|text| serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok());

    if is_json {
        out.extend_from_slice(b",\"payload\":");
        // Valid JSON has raw line breaks only between tokens, where a space is equivalent. Replacing bytes instead of
        // reserializing preserves every token, including the exact digits of numbers.
        out.extend(body.iter().map(|&b| if b == b'\n' || b == b'\r' { b' ' } else { b }));
    } else {
        out.extend_from_slice(b",\"payload_base64\":\"");
        out.extend_from_slice(STANDARD.encode(body).as_bytes());
        out.push(b'"');
    }
}

#[cfg(test)]
mod tests;
