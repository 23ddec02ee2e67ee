//! Messages, assertions and a suite harness that the tests of all brokers share.

use postbox_engine::{DynSink, Event, EventParts, Headers, Message, SendError, SendErrorKind, Sink};
use postbox_sinks::connector::{Connector, Destinations};
use postbox_testkit::brokers::Target;
use postbox_testkit::services::{Certificates, Mode, TcpProxy};
use postbox_testkit::sink_suite::{Capabilities, Destination, Harness, Received};
use std::collections::BTreeSet;
use std::time::Duration;
use uuid::Uuid;

pub(crate) type Outcome = Result<(), SendError>;

/// A message of a new aggregate, with a body of this size.
pub(crate) fn message(to: &str, bytes: usize) -> Message {
    event_of(&Uuid::now_v7().to_string(), to, &vec![b'x'; bytes])
}

pub(crate) fn event_of(aggregate_id: &str, to: &str, payload: &[u8]) -> Message {
    let event = Event::new(&EventParts {
        event_id: Uuid::now_v7().into_bytes(),
        aggregate_type: "order",
        aggregate_id,
        event_type: "order.placed",
        content_type: "text/plain",
        payload: Some(payload),
        ..EventParts::default()
    });
    Message { event, destination: to.into(), headers: Headers::default(), body: None }
}

pub(crate) fn kinds(outcomes: &[Outcome]) -> Vec<Option<SendErrorKind>> {
    outcomes.iter().map(|outcome| outcome.as_ref().err().map(|error| error.kind)).collect()
}

pub(crate) async fn send_one(sink: &impl Sink, to: &str) -> Outcome {
    sink.send(&[message(to, 1)]).await.remove(0)
}

/// Asserts the error's kind and a part of its text, and that it has a hint and no test server's password.
#[track_caller]
pub(crate) fn assert_error(outcome: &Outcome, kind: SendErrorKind, text: &str) {
    use postbox_testkit::brokers::{artemis, nats, rabbitmq, redis};

    let error = outcome.as_ref().unwrap_err();
    assert!(error.kind == kind && error.message.contains(text) && error.message.contains("; hint: "), "{error:?}");

    let passwords = [artemis::PASSWORD, nats::PASSWORD, rabbitmq::PASSWORD, redis::PASSWORD];
    assert!(passwords.iter().all(|secret| !error.message.contains(secret)));
}

/// The failed lines of `postbox check` for a stream with this topic.
pub(crate) async fn diagnostics(sink: &dyn Connector, name: &str) -> Vec<String> {
    // `false` says that the stream has no further topics with placeholders.
    let lines = sink.diagnose(&Destinations::new(vec![name], false)).await;
    lines.into_iter().filter(|line| !line.is_ok()).map(|line| line.message).collect()
}

/// The ids of the events that the destination has stored.
pub(crate) async fn arrived(target: &impl Target) -> BTreeSet<[u8; 16]> {
    target.received().await.unwrap().iter().map(|received| received.event_id).collect()
}

/// The ids of the events that the sink has acknowledged.
pub(crate) fn accepted(batch: &[Message], outcomes: &[Outcome]) -> BTreeSet<[u8; 16]> {
    batch.iter().zip(outcomes).filter(|(_, outcome)| outcome.is_ok()).map(|(m, _)| m.event.event_id()).collect()
}

/// The options that trust the test servers, and those that identify the client to them.
pub(crate) fn tls_options() -> (String, String) {
    let Certificates { ca, certificate, key } = Certificates::shared().unwrap();
    (format!("ca_file = {ca:?}\n"), format!("certificate_file = {certificate:?}\nkey_file = {key:?}\n"))
}

/// Sends one event twice and then its dead letter. The destination must drop only the second message: the dead letter has
/// the same event id too, but its replay number makes it a separate delivery.
pub(crate) async fn assert_deduplicates(sink: &impl Sink, target: &impl Target) {
    let first = message(&target.topic(), 1);
    let replay = Message { event: first.event.letter(), body: Some("again".into()), ..first.clone() };

    for message in [first.clone(), first, replay] {
        assert_eq!(sink.send(&[message]).await, [Ok(())]);
    }

    let bodies = target.received().await.unwrap().into_iter().map(|received| received.body.unwrap());
    assert_eq!(Vec::from_iter(bodies), [&b"x"[..], b"again"]);
}

/// The sink must use a new connection after a send on a half-open one was abandoned.
pub(crate) async fn assert_replaces_half_open(sink: &impl Sink, proxy: &TcpProxy, to: &str) {
    send_one(sink, to).await.unwrap();

    // The open connection never forwards data again, while new connections work.
    proxy.hang();
    tokio::time::timeout(Duration::from_millis(50), send_one(sink, to)).await.unwrap_err();

    send_one(sink, to).await.unwrap();
    assert_eq!(proxy.accepted(), 2);
}

/// Runs the sink suite on the destinations that a function creates.
pub(crate) struct Suite<F>(pub(crate) fn() -> F);

impl<F: Future<Output = Proxied> + Send> Harness for Suite<F> {
    type Destination = Proxied;

    async fn destination(&self) -> Proxied {
        Box::pin(self.0()).await
    }
}

/// A destination behind a proxy that simulates its outages.
pub(crate) struct Proxied {
    target: Box<dyn Target>,
    proxy: TcpProxy,
    /// Builds a sink for a port.
    build: Box<dyn Fn(u16) -> Box<dyn Connector> + Send + Sync>,
    pub(crate) capabilities: Capabilities,
}

impl Proxied {
    /// `port` is the broker's, and `build` gets the proxy's. The sink must reject a body above `body_bytes_max`.
    pub(crate) fn new<S: Connector>(
        target: impl Target + 'static,
        port: u16,
        body_bytes_max: Option<usize>,
        build: impl Fn(u16) -> S + Send + Sync + 'static,
    ) -> Proxied {
        // The suite sends to this name when it needs a destination that does not exist.
        let missing = Some("missing".into());
        Proxied {
            target: Box::new(target),
            proxy: TcpProxy::start(port).unwrap(),
            build: Box::new(move |port| Box::new(build(port))),
            capabilities: Capabilities {
                body_bytes_max,
                // A tombstone arrives without a body.
                tombstone: None,
                // The sink may reject binary or repeated headers.
                any_header: false,
                keyed: true,
                outage: true,
                missing,
            },
        }
    }
}

impl Destination for Proxied {
    type Sink = Box<dyn DynSink>;

    fn capabilities(&self) -> Capabilities {
        self.capabilities.clone()
    }

    fn name(&self) -> String {
        self.target.topic()
    }

    async fn sink(&self) -> Box<dyn DynSink> {
        (self.build)(self.proxy.port())
    }

    async fn received(&self, at_least: usize) -> Vec<Received> {
        let all = self.target.received().await.unwrap();
        assert!(all.len() >= at_least, "an acknowledged message is not at the destination");
        all
    }

    async fn down(&self) {
        self.proxy.set(Mode::Refuse);
    }

    async fn up(&self) {
        self.proxy.set(Mode::Pass);
    }

    /// Builds another sink, because only a `Connector` can diagnose, and the suite's sink has lost that type.
    async fn diagnostics(&self, _: &Box<dyn DynSink>, name: &str) -> Option<Vec<String>> {
        Some(diagnostics(&*(self.build)(self.proxy.port()), name).await)
    }
}
