//! Sink rules for message content: body, headers, key, size and destination.
//!
//! A rule is a test that every sink (the relay's connector for a broker) must pass. The message "a2" is the second of the
//! key (aggregate id) `a`. `send_ok` asserts that each send succeeds. `assert_order` asserts that exactly the given
//! messages arrived, with each key's first deliveries in order.
//! `sole_delivery` asserts that a message arrived exactly once.

use super::helpers::*;
use super::{Destination, Harness};
use bytes::Bytes;
use postbox_engine::{Headers, Message, SendErrorKind, Sink};

/// JSON and binary bodies arrive unchanged. If a message has an envelope body, the sink sends that body instead
/// of the event's payload.
pub async fn bodies_arrive_byte_for_byte<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;

    // These bodies reveal a sink that parses and rewrites JSON, or that treats bytes as UTF-8.
    let mut bodies: Vec<Vec<u8>> =
        ["9007199254740993", "1e400", "-0.0", r#""\u0000\ud800""#, "null", r#""""#, "\"🐘 é\""]
            .iter()
            .map(|text| text.as_bytes().to_vec())
            .collect();
    bodies.push(br#"{"b":1,"a":  2,"b":3}"#.to_vec());
    bodies.push((0..=255).collect());
    bodies.push(vec![0xff; 1000]);

    let key = |i: usize| format!("key-{i}");
    let to = destination.name();
    let mut sent: Vec<_> = bodies.iter().enumerate().map(|(i, b)| message(&to, &key(i), Some(b))).collect();
    let envelope = Message { body: Some(Bytes::from_static(b"{\"data\":1}")), ..message(&to, "envelope", Some(b"1")) };
    sent.push(envelope);
    bodies.push(b"{\"data\":1}".to_vec());

    send_ok(&sink, &sent).await;
    let all = received(&destination, sent.len()).await;

    for (message, body) in sent.iter().zip(&bodies) {
        assert_eq!(sole_delivery(&all, message).body.as_ref(), Some(body), "{}", String::from_utf8_lossy(body));
    }
}

/// A tombstone (no body) arrives as the harness declares in `Capabilities::tombstone`. An empty body arrives empty.
pub async fn a_tombstone_is_not_an_empty_body<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;
    let sent = [message(&destination.name(), "a", None), message(&destination.name(), "b", Some(b""))];

    send_ok(&sink, &sent).await;
    let all = received(&destination, 2).await;

    assert_eq!(sole_delivery(&all, &sent[0]).body, destination.capabilities().tombstone);
    assert_eq!(sole_delivery(&all, &sent[1]).body.as_deref(), Some(&b""[..]));
}

/// Ordinary headers arrive unchanged. Unless `Capabilities::any_header` is set, the sink may return `Rejected` for a
/// message with unusual headers. A rejection does not affect the rest of the batch, and a value never injects a header.
pub async fn headers_arrive_or_are_rejected<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;
    let with = |key: &str, headers: &[(&str, &[u8])]| {
        let mut message = message(&destination.name(), key, Some(b"{}"));
        let mut all = Headers::default();
        for (name, value) in headers {
            all.push(name, value);
        }
        message.headers = all;
        message
    };

    let plain = [
        with(
            "a",
            &[("tenant_id", b"t-1"), ("traceparent", b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")],
        ),
        with("b", &[]),
        with("c", &[("x-long", "v".repeat(4000).as_bytes())]),
    ];
    let unusual = [
        with("d", &[("x-same", b"one"), ("x-same", b"two"), ("x-same", b"one")]),
        with("e", &[("x-empty", b"")]),
        with("f", &[("x-binary", &[0x00, 0xff, 0xfe, 0x80])]),
        with("g", &[("x-break", b"a\r\nx-injected: b")]),
        with("h", &[("größe ☃", b"1")]),
    ];
    // Ordinary messages come both before and after the unusual ones, so that a rejection's effect on either side shows.
    let sent = [&plain[..2], &unusual[..], &plain[2..]].concat();

    let outcomes = send(&sink, &sent).await;
    let accepted = outcomes.iter().filter(|o| o.is_ok()).count();
    let all = received(&destination, accepted).await;

    let any_header = destination.capabilities().any_header;
    for (message, outcome) in sent.iter().zip(outcomes) {
        let is_plain = plain.iter().any(|p| p.event.event_id() == message.event.event_id());
        match outcome {
            Ok(()) => assert_headers(&sole_delivery(&all, message).headers, message, is_plain || any_header),
            Err(e) => {
                assert!(
                    !is_plain && !any_header,
                    "the sink rejected headers that it must accept, {:?}: {e}",
                    message.headers
                );
                assert_eq!(e.kind, SendErrorKind::Rejected, "{e}");
            }
        }
    }
    assert_eq!(all.len(), accepted, "a rejected message must not arrive");
}

/// Without `exactly`, the sink may have renamed or encoded the headers, so only injection is checked.
fn assert_headers(arrived: &[(String, Vec<u8>)], message: &Message, exactly: bool) {
    assert!(!arrived.iter().any(|(name, _)| name.contains("injected")), "a header value injected another header");
    for (name, _) in message.headers.iter() {
        let same = |n: &str| n.eq_ignore_ascii_case(name);
        let sent: Vec<_> = message.headers.iter().filter(|(n, _)| same(n)).map(|(_, v)| v.to_vec()).collect();
        let seen: Vec<_> = arrived.iter().filter(|(n, _)| same(n)).map(|(_, v)| v.clone()).collect();
        if exactly {
            assert!(seen == sent, "header {name}: received {seen:?}, sent {sent:?}");
        }
    }
}

/// The sink accepts keys that are empty, 300 characters long, or contain whitespace, quotes or non-ASCII text.
pub async fn long_and_odd_keys_arrive<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;
    let keys = ["k".repeat(300), "ж".repeat(300), " \"'/\\ %00 ☃".into(), "a\nb".into(), String::new()];
    let sent: Vec<_> = keys.iter().map(|key| message(&destination.name(), key, Some(b"{}"))).collect();

    send_ok(&sink, &sent).await;
    let all = received(&destination, sent.len()).await;

    for (message, key) in sent.iter().zip(&keys) {
        let arrived = sole_delivery(&all, message);
        if destination.capabilities().keyed {
            assert!(arrived.key == *key, "received key {:?}, sent {key:?}", arrived.key);
        }
    }
}

/// An oversized message gets `Rejected`, with a size in the error text. Messages of other keys still arrive.
///
/// A sink with `keeps_key_order` returns `Behind` for later messages of the same key in the batch, and accepts them
/// when the relay sends them again.
pub async fn only_the_oversized_message_is_rejected<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let Some(max) = destination.capabilities().body_bytes_max else { return assert_large_arrives(&destination).await };
    let sink = destination.sink().await;
    let to = destination.name();
    let large = vec![b'x'; max + 1];
    let small = vec![b'x'; max / 2];

    // The second message is oversized. It first has a key of its own, and then shares the key of its neighbours.
    for keys in [["a", "b", "c", "d"], ["e", "e", "e", "f"]] {
        let bodies = [&b"1"[..], &large, b"3", &small];
        let sent: Vec<_> = keys.iter().zip(bodies).map(|(key, body)| message(&to, key, Some(body))).collect();

        let outcomes = send(&sink, &sent).await;
        let error = outcomes[1].as_ref().expect_err("an oversized message must be rejected");
        assert_eq!(error.kind, SendErrorKind::Rejected, "{error}");
        assert!(error.message.chars().any(|c| c.is_ascii_digit()), "the error must state the size: {error}");
        for i in [0, 3] {
            assert_eq!(outcomes[i], Ok(()), "message {i} must succeed despite the oversized message");
        }

        // `send` splits the messages by the sink's limits. `Behind` applies only within the oversized message's batch.
        let shares_batch = batches(sink.limits(), &sent[..3]).last().is_some_and(|batch| batch.len() > 1);
        let shares_key = keys[2] == keys[1];
        if shares_key && sink.limits().keeps_key_order && shares_batch {
            let behind = outcomes[2].as_ref().expect_err("a message must not overtake a rejected message of its key");
            assert_eq!(behind.kind, SendErrorKind::Behind, "{behind}");
            send_ok(&sink, &sent[2..3]).await;
        } else {
            assert_eq!(outcomes[2], Ok(()), "the message after the oversized message must succeed");
        }

        let accepted = [sent[0].clone(), sent[2].clone(), sent[3].clone()];
        let all = received_each(&destination, &accepted).await;
        assert!(!all.iter().any(|r| r.event_id == sent[1].event.event_id()), "a rejected message arrived");
    }
}

/// For a destination without a size limit: checks that a 3 MiB body arrives intact.
async fn assert_large_arrives(destination: &impl Destination) {
    let sink = destination.sink().await;
    let sent = [message(&destination.name(), "a", Some(&vec![b'x'; 3 << 20]))];

    send_ok(&sink, &sent).await;
    assert_eq!(sole_delivery(&received(destination, 1).await, &sent[0]).body.as_deref(), sent[0].body());
}

/// A message for a destination that does not exist, such as a missing topic, gets `PlaceUnavailable`, `Rejected`
/// or `Failed`, with the destination's name in the error. Other messages arrive, and the sink stays usable.
pub async fn a_missing_destination_fails_only_its_own_messages<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;
    let Some(missing) = destination.capabilities().missing else {
        return send_ok(&sink, &messages(&destination.name(), "a1")).await; // this sink accepts any destination
    };
    let mut sent = messages(&destination.name(), "a1 b1 c1");
    sent[1].destination = missing.as_str().into();

    let outcomes = send(&sink, &sent).await;
    let error = outcomes[1].as_ref().expect_err("a send to a missing destination must fail");
    assert!(
        matches!(error.kind, SendErrorKind::PlaceUnavailable | SendErrorKind::Rejected | SendErrorKind::Failed),
        "{:?}: {error}",
        error.kind
    );
    assert!(error.message.contains(&missing), "the error must name {missing}: {error}");
    assert_eq!((&outcomes[0], &outcomes[2]), (&Ok(()), &Ok(())));

    let later = messages(&destination.name(), "b2");
    send_ok(&sink, &later).await;
    let accepted = [sent[0].clone(), sent[2].clone(), later[0].clone()];
    assert_order(&received(&destination, 3).await, &accepted);
}
