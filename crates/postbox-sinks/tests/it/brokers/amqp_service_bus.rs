//! The AMQP sink and receiver against a scripted server that answers as Microsoft documents for Service Bus. No emulator
//! of Service Bus runs without a container.

use super::common::*;
use fe2o3_amqp::acceptor::{ConnectionAcceptor, LinkAcceptor, LinkEndpoint, SaslPlainMechanism, SessionAcceptor};
use fe2o3_amqp::types::definitions::{Error, ErrorCondition};
use fe2o3_amqp::types::messaging::{Body, Message};
use fe2o3_amqp::types::primitives::{Symbol, Value};
use fe2o3_amqp::{Receiver, Sender};
use postbox_engine::SendErrorKind::{Doubtful, PlaceUnavailable, Rejected, Unavailable, Unknown};
use postbox_engine::Sink;
use postbox_sinks::amqp::{AmqpConfig, AmqpSink};
use postbox_sinks::connector::SinkOptions;
use postbox_sinks::internal::receive::{Fetched, Subscription};
use postbox_testkit::run_rule;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::net::{TcpListener, TcpStream};

const KEY: &str = "a+b/c=";

/// The messages of each session that no link has locked. A Service Bus session is an ordered group of messages with the same
/// `group_id`, and is unrelated to the AMQP sessions that `serve` accepts.
type Sessions = Arc<Mutex<BTreeMap<String, Vec<Message<Body<Value>>>>>>;

/// Starts the server. All addresses lead to one queue with sessions. As an exception, an address with a colon rejects each
/// message, with that address as the error condition.
async fn namespace() -> (AmqpConfig, Sessions) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let sessions = Sessions::default();

    let shared = sessions.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(Box::pin(serve(stream, shared.clone())));
        }
    });

    // `UseDevelopmentEmulator` turns TLS off.
    let text =
        format!("Endpoint=sb://{address}/;SharedAccessKeyName=relay;SharedAccessKey={KEY};UseDevelopmentEmulator=true");
    (toml::from_str(&format!("connection_string = {text:?}\nsessions = true")).unwrap(), sessions)
}

async fn serve(stream: TcpStream, sessions: Sessions) {
    let acceptor =
        ConnectionAcceptor::builder().container_id("bus").sasl_acceptor(SaslPlainMechanism::new("relay", KEY));
    let Ok(mut connection) = Box::pin(acceptor.build().accept(stream)).await else { return };

    while let Ok(mut session) = Box::pin(SessionAcceptor::new().accept(&mut connection)).await {
        let sessions = sessions.clone();
        tokio::spawn(async move {
            let links = LinkAcceptor::builder().max_message_size(1_000u64).build();
            while let Ok(link) = Box::pin(links.accept(&mut session)).await {
                match link {
                    LinkEndpoint::Receiver(receiver) => Box::pin(store(receiver, &sessions)).await,
                    LinkEndpoint::Sender(sender) => Box::pin(deliver(sender, &sessions)).await,
                }
            }
        });
    }
}

fn error(condition: &str) -> Error {
    Error::new(ErrorCondition::Custom(condition.into()), None, None)
}

async fn store(mut receiver: Receiver, sessions: &Sessions) {
    let target = receiver.target().clone().unwrap();
    // The sink names the address's type in a capability for other brokers, but must not do so for Service Bus.
    assert!(target.capabilities.is_none());
    let address = target.address.unwrap();

    while let Ok(delivery) = receiver.recv::<Body<Value>>().await {
        if address.contains(':') {
            _ = receiver.reject(&delivery, error(&address)).await;
            continue;
        }

        let session = delivery.message().properties.clone().unwrap().group_id.unwrap();
        sessions.lock().unwrap().entry(session).or_default().push(delivery.message().clone());
        _ = receiver.accept(&delivery).await;
    }
}

/// Delivers one session's messages on the link, and requeues those that the receiver does not accept.
async fn deliver(mut sender: Sender, sessions: &Sessions) {
    // A null filter asks for any session that has messages. If there is none, Service Bus answers with a timeout.
    let filters = sender.source().clone().unwrap().filter.unwrap();
    assert_eq!(filters.get(&Symbol::from("com.microsoft:session-filter")), Some(&Value::Null));

    let next = sessions.lock().unwrap().pop_first();
    let Some((session, messages)) = next else {
        _ = sender.close_with_error(error("com.microsoft:timeout")).await;
        return;
    };

    let mut settlements = Vec::new();
    for message in &messages {
        let Ok(settlement) = sender.send_batchable(message.clone()).await else { break };
        settlements.push(settlement);
    }

    let outcomes = futures_util::future::join_all(settlements).await;
    let accepted =
        outcomes.iter().take_while(|outcome| outcome.as_ref().is_ok_and(|outcome| outcome.is_accepted())).count();
    if accepted < messages.len() {
        sessions.lock().unwrap().insert(session, messages[accepted..].into());
    }
    sender.on_detach().await;
}

#[test]
fn the_errors_of_service_bus_have_their_effects() {
    run_rule(async {
        let sink = AmqpSink::new(&namespace().await.0).unwrap();
        // A busy server pauses the stream, and after a timeout the message may have arrived. A disabled or full queue
        // delays only its own events (`PlaceUnavailable`). For an unknown condition, either the server or the message
        // may be at fault.
        for (condition, kind) in [
            ("com.microsoft:server-busy", Unavailable),
            ("com.microsoft:timeout", Unknown),
            ("com.microsoft:entity-disabled", PlaceUnavailable),
            ("amqp:resource-limit-exceeded", PlaceUnavailable),
            ("com.microsoft:something-new", Doubtful),
        ] {
            assert_error(&send_one(&sink, condition).await, kind, condition);
        }

        // With its headers, a body of 1,000 bytes exceeds the link's limit. The small message still succeeds, which
        // `None` means.
        assert_eq!(kinds(&sink.send(&[message("orders", 1_000), message("orders", 1)]).await), [Some(Rejected), None]);
    });
}

#[test]
fn each_aggregate_is_a_session_and_is_received_in_order() {
    run_rule(async {
        let (config, sessions) = namespace().await;
        let sink = AmqpSink::new(&config).unwrap();
        for number in ["1", "2", "3", "4", "5"] {
            let batch = ["a", "b", "c"].map(|aggregate| event_of(aggregate, "orders", number.as_bytes()));
            assert_eq!(kinds(&sink.send(&batch).await), [None; 3]);
        }
        assert_eq!(Vec::from_iter(sessions.lock().unwrap().keys()), ["order/a", "order/b", "order/c"]);

        // `reservation` is how long a crashed receiver's messages stay reserved. A batch of 4 cannot hold a whole session.
        let reservation = std::time::Duration::from_secs(10);
        let subscription =
            Subscription { topic: "orders".into(), batch_max: 4, reservation, ..Subscription::default() };
        let mut reader = config.receiver().unwrap().open(&subscription).await.unwrap();

        let mut received = BTreeMap::<Vec<u8>, Vec<u8>>::new();
        while received.values().flatten().count() < 15 {
            for fetched in reader.fetch().await.unwrap() {
                let Fetched::Message(message) = fetched else { panic!("AMQP has no gaps") };
                received
                    .entry(message.headers.get("aggregate_id").unwrap().into())
                    .or_default()
                    .extend(message.body.unwrap());
            }
            reader.acknowledge().await.unwrap();
        }

        assert_eq!(Vec::from_iter(received.into_values()), [b"12345"; 3]);
        assert!(reader.fetch().await.unwrap().is_empty(), "an idle queue is no error");
    });
}
