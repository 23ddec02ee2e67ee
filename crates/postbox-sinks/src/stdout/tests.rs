//! Tests of the stdout sink's line format and its handling of failed or blocked writes.

use super::*;
use postbox_engine::{Event, EventParts, Route, Rule};
use std::sync::{Arc, Mutex};

fn message(parts: &EventParts<'_>) -> Message {
    let rule = Rule { topic: "t".into(), ..Rule::default() };
    // `false` says that this is not a replay.
    Route::new(vec![rule]).unwrap().message(&Event::new(parts), false).unwrap().unwrap()
}

fn parts(payload: Option<&[u8]>) -> EventParts<'_> {
    EventParts {
        event_id: [7; 16],
        aggregate_type: "order",
        // The quote must be escaped in the output.
        aggregate_id: "4\"2",
        event_type: "placed",
        schema_version: 1,
        payload,
        ..Default::default()
    }
}

#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

async fn written(batch: &[Message]) -> String {
    let out = SharedBuffer::default();
    let sink = StdoutSink::to(out.clone());
    assert!(sink.send(batch).await.iter().all(Result::is_ok));

    let bytes = out.0.lock().unwrap().clone();
    String::from_utf8(bytes).unwrap()
}

/// A writer that fails once with a full disk, after `bytes_free` bytes.
struct FullDisk {
    out: SharedBuffer,
    bytes_free: usize,
}

impl Write for FullDisk {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match std::mem::replace(&mut self.bytes_free, usize::MAX) {
            0 => Err(io::ErrorKind::StorageFull.into()),
            room if room < bytes.len() => {
                self.bytes_free = 0;
                self.out.write(&bytes[..room])
            }
            _ => self.out.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_partial_line_does_not_corrupt_the_next() {
    let out = SharedBuffer::default();
    let sink = StdoutSink::to(FullDisk { out: out.clone(), bytes_free: 10 });
    let batch = [message(&parts(Some(b"1")))];

    assert_eq!(sink.send(&batch).await[0].as_ref().unwrap_err().kind, SendErrorKind::Unavailable);
    assert!(sink.send(&batch).await[0].is_ok());

    // The sink ends the fragment with a line break, so that the repeated event has a line of its own.
    let text = String::from_utf8(out.0.lock().unwrap().clone()).unwrap();
    assert_eq!(text.lines().map(|line| line.ends_with('}')).collect::<Vec<_>>(), [false, true], "{text}");
}

#[tokio::test]
async fn each_event_is_one_line_whatever_its_payload() {
    // Line breaks must become spaces, and all else must stay. The number is 2^53 + 1, which a float would round.
    let pretty = b"{\r\n  \"a\": 9007199254740993,\n  \"b\": \"x\\ny\"\n}";
    let batch = [
        message(&parts(Some(pretty))),
        message(&parts(Some(b"\0\xff"))),
        message(&parts(Some(b""))),
        message(&parts(None)),
    ];

    let text = written(&batch).await;
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.len(), 4);

    let id = "07070707-0707-0707-0707-070707070707";
    assert_eq!(
        lines[0],
        format!(
            "{{\"id\":\"{id}\",\"aggregate_type\":\"order\",\"aggregate_id\":\"4\\\"2\",\"type\":\"placed\",\
             \"destination\":\"t\",\
             \"headers\":{{\"event_id\":\"{id}\",\"event_type\":\"placed\",\"aggregate_type\":\"order\"}},\
             \"payload\":{{    \"a\": 9007199254740993,   \"b\": \"x\\ny\" }}}}"
        )
    );
    assert!(lines[1].ends_with(r#","payload_base64":"AP8="}"#), "{}", lines[1]);
    assert!(lines[2].ends_with(r#","payload_base64":""}"#), "an empty payload is not a tombstone: {}", lines[2]);
    assert!(lines[3].ends_with(r#","payload":null,"tombstone":true}"#), "{}", lines[3]);

    for line in lines {
        serde_json::from_str::<serde_json::Value>(line).unwrap();
    }
}

#[tokio::test]
async fn output_matches_the_documented_example() {
    let page = postbox_testkit::page("docs/sinks/stdout.md");
    let line = page.split("```json\n").nth(1).unwrap().split("```").next().unwrap();

    let event_id = *b"\x01\x93\xab\xcd\xef\0\x70\x01\x80\x02\x10\x20\x30\x40\x50\x60";
    let placed =
        EventParts { event_id, aggregate_id: "42", event_type: "order.placed", ..parts(Some(br#"{"total": 10}"#)) };
    let rule = Rule { topic: "orders".into(), ..Rule::default() };
    let message = Route::new(vec![rule]).unwrap().message(&Event::new(&placed), false).unwrap().unwrap();

    assert_eq!(written(&[message]).await, line);
}

#[tokio::test]
async fn a_closed_pipe_is_an_outage() {
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);

    let outcomes = StdoutSink::to(writer).send(&[message(&parts(None))]).await;

    let error = outcomes[0].clone().unwrap_err();
    assert_eq!(error.kind, SendErrorKind::Unavailable);
    assert!(error.message.contains("standard output is closed"), "{error}");
}

#[tokio::test]
async fn a_full_pipe_does_not_block_and_a_cancelled_batch_is_skipped() {
    let (mut reader, writer) = io::pipe().unwrap();
    let sink = StdoutSink::to(writer);
    let big = vec![b'x'; 1 << 20]; // more than a pipe holds
    let first = [message(&EventParts { aggregate_id: "first", ..parts(Some(&big)) })];
    let second = [message(&EventParts { aggregate_id: "second", ..parts(None) })];
    let third = [message(&EventParts { aggregate_id: "third", ..parts(None) })];

    // If a write blocked this thread, polling these futures would hang the test.
    let mut first = Box::pin(sink.send(&first));
    let mut second = Box::pin(sink.send(&second));
    assert!(futures_util::poll!(&mut first).is_pending());
    assert!(futures_util::poll!(&mut second).is_pending());
    drop(second);

    let reading = std::thread::spawn(move || {
        let mut text = String::new();
        io::Read::read_to_string(&mut reader, &mut text).unwrap();
        text
    });
    assert!(first.await.iter().all(Result::is_ok));
    assert!(sink.send(&third).await.iter().all(Result::is_ok));
    // This closes the pipe, so that the reading thread ends.
    drop(sink);

    let text = reading.join().unwrap();
    let were_written: Vec<bool> = ["\"first\"", "\"second\"", "\"third\""].map(|id| text.contains(id)).into();
    assert_eq!(were_written, [true, false, true]);
}
