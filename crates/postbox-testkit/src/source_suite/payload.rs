//! Source rules for event content: payloads and all other fields are returned exactly as written.
//!
//! A rule is a test that every source (the relay's reader of an outbox) must pass. A relay claims (reads) events, and then
//! settles each with a verdict: published, retry, dead (failed permanently) or release (give it back). `open` acquires the
//! source's lease as the relay `ONE`, and `take` claims exactly that many events.

use super::helpers::*;
use super::{Draft, End, Harness, Outbox, Payload};
use postbox_engine::{Claimed, Verdict};

/// Payloads are opaque bytes. JSON that a parser would normalize, binary data, NULL and empty payloads are all
/// returned unchanged.
pub async fn payloads_arrive_unchanged<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    let payloads = payloads(H::Outbox::PAYLOAD_BYTES_MAX);
    for (i, payload) in payloads.iter().enumerate() {
        let draft = Draft { aggregate_id: i.to_string(), payload: payload.clone(), ..Draft::default() };
        outbox.write(&[draft], End::Commit).await;
    }

    let source = open(&outbox, ONE).await;
    let taken = take(&source, payloads.len()).await;
    for (i, payload) in payloads.iter().enumerate() {
        let claimed = of_aggregate(&taken, &i.to_string());
        let same = claimed.event.payload() == payload.bytes();
        assert!(same, "payload {i} was altered: {:.80}", format!("{payload:?}"));
    }

    // Retry every event, so that its payload is also read back the way that a failed event's is.
    let failed: Vec<_> = taken.iter().map(|c| verdict(c, retry(std::time::Duration::ZERO, 1))).collect();
    settle(&source, &failed).await;
    let again = take(&source, payloads.len()).await;
    for (i, payload) in payloads.iter().enumerate() {
        let same = of_aggregate(&again, &i.to_string()).event.payload() == payload.bytes();
        assert!(same, "payload {i} was altered on retry: {:.80}", format!("{payload:?}"));
    }
}

fn of_aggregate<'a>(taken: &'a [Claimed], id: &str) -> &'a Claimed {
    taken.iter().find(|c| c.event.aggregate_id() == id).unwrap_or_else(|| panic!("no event for aggregate {id}"))
}

fn payloads(bytes_max: usize) -> Vec<Payload> {
    let texts = [
        "9007199254740993",
        "1e400",
        "-0.0",
        r#""\u0000""#,
        r#""\ud800 \udc00\ud800""#,
        r#"{"b": 1, "a": 2, "b": 3}"#,
        " {\t\"white\" :\n \"space\" } ",
        "\"🐘 漢字 é e\u{301}\"",
        "null",
        r#""""#,
        "{}",
    ];

    let mut payloads: Vec<Payload> = texts.iter().map(|t| Payload::Json((*t).into())).collect();
    payloads.push(Payload::Json(format!("{}{}", "[".repeat(500), "]".repeat(500))));
    payloads.push(Payload::Json(format!("\"{}\"", "x".repeat(bytes_max))));
    payloads.push(Payload::Null);
    payloads.push(Payload::Binary(Vec::new()));
    payloads.push(Payload::Binary((0..=255).collect()));
    payloads.push(Payload::Binary(b"\\x00 \\\\ '\"".to_vec()));
    payloads.push(Payload::Binary([0xff, 0x00, 0xfe].repeat(100_000)));
    payloads
}

/// Every field is returned as written, including an event id that the writer supplied.
pub async fn all_fields_arrive_as_written<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    let event_id = *uuid::Uuid::now_v7().as_bytes();
    let full = Draft {
        event_id: Some(event_id),
        aggregate_type: "Invoice \"x\"'; --".into(),
        aggregate_id: "größe/☃\\".into(),
        aggregate_seq: Some(i64::MAX),
        event_type: "invoice.sent".into(),
        schema_version: 7,
        payload: Payload::Binary(vec![1, 2, 3]),
        content_type: "application/avro".into(),
        headers: r#"{"tenant_id": "é", "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}"#
            .into(),
        destination: Some("invoices".into()),
        delay: None,
    };

    outbox.write(&[full.clone(), draft("a1"), draft("b1")], End::Commit).await;
    let source = open(&outbox, ONE).await;
    let taken = take(&source, 3).await;

    let event = &of_aggregate(&taken, &full.aggregate_id).event;
    assert_eq!(event.event_id(), event_id);
    assert_eq!(event.aggregate_type(), full.aggregate_type);
    assert_eq!(event.aggregate_seq(), full.aggregate_seq);
    assert_eq!(event.event_type(), full.event_type);
    assert_eq!(event.schema_version(), full.schema_version);
    assert_eq!(event.payload(), Some(&[1, 2, 3][..]));
    assert_eq!(event.content_type(), full.content_type);
    assert_eq!(event.destination(), full.destination.as_deref());
    let parse = |text: &str| serde_json::from_str::<serde_json::Value>(text).expect("headers must be valid JSON");
    assert_eq!(parse(event.headers()), parse(&full.headers));

    let a = &of_aggregate(&taken, "a").event;
    let b = &of_aggregate(&taken, "b").event;
    assert_eq!((a.aggregate_seq(), a.destination(), a.content_type()), (None, None, "application/json"));
    assert_ne!(a.event_id(), b.event_id());
    assert_ne!(a.event_id(), [0; 16]);

    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .expect("the system clock is before 1970")
        .as_micros();
    let age = i128::try_from(now).expect("the current time fits in an i128") - i128::from(a.created_at());
    assert!((0..600_000_000).contains(&age), "created_at must be in microseconds since 1970, but is {age} µs old");
}

/// Types and aggregate ids of 300 characters, including multi-byte characters, are not truncated.
pub async fn long_names_are_not_truncated<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    let long = Draft {
        aggregate_type: "t".repeat(300),
        aggregate_id: "ж".repeat(300),
        event_type: "e".repeat(300),
        ..Draft::default()
    };
    outbox.write(&[long.clone(), long.clone()], End::Commit).await;

    let source = open(&outbox, ONE).await;
    let taken = take(&source, 2).await;
    // The first event has failed one attempt and is due at once. The second must be released, because it is behind it.
    let failed = [verdict(&taken[0], retry(std::time::Duration::ZERO, 1)), verdict(&taken[1], Verdict::Release)];
    settle(&source, &failed).await;

    let mut again = claim(&source).await;
    assert_eq!(again[0].attempts, 1);
    publish(&source, &again).await;
    // A source may return the second event with the retry, or only after the retry has succeeded.
    if again.len() == 1 {
        again.extend(take(&source, 1).await);
    }

    for claimed in taken.iter().chain(&again) {
        let event = &claimed.event;
        assert_eq!((event.aggregate_type(), event.aggregate_id()), (&*long.aggregate_type, &*long.aggregate_id));
        assert_eq!(event.event_type(), long.event_type);
    }
}
