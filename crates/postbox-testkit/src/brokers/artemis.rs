//! An ActiveMQ Artemis broker from Maven, and queues on it. `resources/artemis.xml` has its addresses.
//!
//! Through `Target`, a test points a relay here and reads what has arrived. `send_bare` sends without postbox, as a
//! baseline for benchmarks. `send_foreign` acts as another producer.

use super::target::{Foreign, Target, bare_headers, decode};
use crate::services::shared::{Shared, keep_running};
use crate::services::supervisor::{ServerSpec, Supervisor};
use crate::services::{cache, free_port};
use crate::sink_suite::Received;
use anyhow::{Context, Result, bail, ensure};
use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::link::CreditMode;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{self, ApplicationProperties, Body, Header, Message, Properties};
use fe2o3_amqp::types::primitives::{SimpleValue, Symbol, Value};
use fe2o3_amqp::{Connection, Receiver, Sender, Session};
use std::collections::VecDeque;
use std::process::Command;
use tokio::sync::Mutex;
use uuid::Uuid;

pub const PASSWORD: &str = "radish-9";
const VERSION: &str = "2.40.0";

pub(crate) static SHARED: Shared = Shared::new("Artemis", || {
    let broker = Artemis::start()?;
    let address = broker.server.address(&[broker.port]);
    keep_running(broker);
    Ok(address)
});

/// A running broker. Dropping it kills it and removes its folder.
pub struct Artemis {
    server: Supervisor,
    pub port: u16,
}

/// The URL of the user `relay`, for a broker or proxy on this port.
pub fn url(port: u16) -> String {
    format!("amqp://relay:{PASSWORD}@127.0.0.1:{port}")
}

impl Artemis {
    /// Starts a separate broker.
    pub fn start() -> Result<Artemis> {
        let home = home()?;
        let port = free_port()?;
        let folder = cache::server_folder()?;
        let command = vec![folder.join("broker/bin/artemis").display().to_string(), "run".into()];
        let env = vec![("JAVA_ARGS", "-Xmx768m -XX:+UseSerialGC".into())];
        let mut server = Supervisor::new(ServerSpec { name: "Artemis".into(), folder: folder.clone(), command, env })?;

        let mut create = Command::new(home.join(format!("apache-artemis-{VERSION}/bin/artemis")));
        create.arg("create").arg(folder.join("broker")).args(["--user", "relay", "--password", PASSWORD]);
        create.args(["--silent", "--require-login", "--no-web", "--no-autotune", "--nio"]);
        // The text is the hint for a command that cannot run.
        cache::run(&mut create, "install a JDK")?;

        let settings = include_str!("../../resources/artemis.xml").replace("{port}", &port.to_string());
        std::fs::write(folder.join("broker/etc/broker.xml"), settings)?;
        server.start_on(port)?;
        Ok(Artemis { server, port })
    }

    /// Gives the user `relay` another password, and restarts the broker.
    pub fn change_password(&mut self, password: &str) -> Result<()> {
        let users = self.server.folder().join("broker/etc/artemis-users.properties");
        std::fs::write(users, format!("relay = {password}\n"))?;

        self.crash_and_restart()
    }

    /// Kills the broker and starts it again on the same data.
    pub fn crash_and_restart(&mut self) -> Result<()> {
        self.server.kill()?;
        self.server.start_on(self.port)
    }
}

/// A queue, which has no consumer until it is first read.
pub struct Queue {
    name: String,
    pub port: u16,
    client: Mutex<Client>,
}

struct Client {
    sender: Sender,
    receiver: Option<Receiver>,
    received: Vec<Received>,
    session: SessionHandle<()>,
    _connection: ConnectionHandle<()>,
}

impl Queue {
    /// Creates a queue on the broker that all tests of the run share.
    pub async fn shared() -> Result<Queue> {
        let port = tokio::task::spawn_blocking(|| SHARED.address()).await??.ports[0];
        Box::pin(Queue::open(port, &format!("events.{}", Uuid::now_v7()))).await
    }

    /// The broker creates a queue whose name starts with `events.`.
    pub async fn open(port: u16, name: &str) -> Result<Queue> {
        let mut connection = Box::pin(Connection::open(Uuid::now_v7().to_string(), &*url(port))).await?;
        let mut session = Session::begin(&mut connection).await?;
        // The capability asks Artemis for a queue (anycast) instead of a topic (multicast).
        let target = messaging::Target::builder().address(name).capabilities(vec![Symbol::from("queue")]).build();
        let sender = Box::pin(Sender::builder().name("sender").target(target).attach(&mut session)).await?;

        let client = Client { sender, receiver: None, received: Vec::new(), session, _connection: connection };
        Ok(Queue { name: name.into(), port, client: Mutex::new(client) })
    }
}

fn decode_message(message: Message<Body<Value>>) -> Result<Received> {
    let properties = message.application_properties.context("no application properties")?.0.into_iter();
    let text = |(name, value)| if let SimpleValue::String(text) = value { Some((name, text)) } else { None };
    let Body::Data(sections) = message.body else { bail!("the body is not data") };

    let body = Vec::from_iter(sections.into_iter().flat_map(|data| data.0.into_vec()));
    decode(properties.filter_map(text).collect(), &body)
}

#[async_trait::async_trait]
impl Target for Queue {
    fn topic(&self) -> String {
        self.name.clone()
    }

    fn options(&self) -> String {
        format!("url = {:?}\n", url(self.port))
    }

    fn keeps_order(&self) -> bool {
        true
    }

    async fn send_foreign(&self, message: &Foreign) -> Result<()> {
        let value = |bytes: &Vec<u8>| {
            String::from_utf8(bytes.clone()).map_or(SimpleValue::Binary(bytes.clone().into()), SimpleValue::String)
        };
        let headers = message.headers.iter().map(|(name, bytes)| (name.clone(), value(bytes)));
        let message = Message::builder()
            .header(Header { durable: true, ..Header::default() })
            .properties(Properties { group_id: Some(message.key.clone()), ..Properties::default() })
            .application_properties(ApplicationProperties(headers.collect()))
            .data(message.body.clone());

        let settled = Box::pin(self.client.lock().await.sender.send(message.build())).await?;
        ensure!(settled.is_accepted(), "the queue {} refused a message", self.name);
        Ok(())
    }

    /// Returns all messages so far. Reading removes them from the queue, so the client keeps those of earlier calls.
    async fn received(&self) -> Result<Vec<Received>> {
        let Client { sender, receiver, received, session, .. } = &mut *self.client.lock().await;
        let receiver = match receiver {
            Some(receiver) => receiver,
            None => {
                let source = messaging::Source::builder().address(&self.name).capabilities(vec![Symbol::from("queue")]);
                let link =
                    Receiver::builder().name("receiver").source(source.build()).credit_mode(CreditMode::Auto(1_000));
                receiver.insert(Box::pin(link.auto_accept(true).attach(session)).await?)
            }
        };

        // Every message that was accepted before this call is ahead of the marker, so reading can end without a timeout.
        let marker = Uuid::now_v7().to_string();
        let properties = Properties { subject: Some(marker.clone()), ..Properties::default() };
        let settled = Box::pin(sender.send(Message::builder().properties(properties).value("marker").build())).await?;
        ensure!(settled.is_accepted(), "the queue {} refused a message", self.name);

        loop {
            let message = Box::pin(receiver.recv::<Body<Value>>()).await?.into_message();
            match message.properties.as_ref().and_then(|properties| properties.subject.as_ref()) {
                Some(subject) if *subject == marker => return Ok(received.clone()),
                Some(_) => {} // the marker of a cancelled call
                None => received.push(decode_message(message)?),
            }
        }
    }

    async fn send_bare(&self, count: usize, body: &[u8]) -> Result<()> {
        const IN_FLIGHT_MAX: usize = 1_000;

        let sender = &mut self.client.lock().await.sender;
        let mut in_flight = VecDeque::new();
        for n in 0..count {
            let headers = bare_headers(n);
            let [(_, event_id), _, _, (_, aggregate_id)] = &headers;
            let properties = Properties {
                message_id: Some(event_id.clone().into()),
                group_id: Some(aggregate_id.clone()),
                ..Properties::default()
            };
            let headers = headers.into_iter().map(|(name, value)| (name.to_owned(), SimpleValue::String(value)));
            let message =
                Message::builder().header(Header { durable: true, ..Header::default() }).properties(properties);
            let message = message.application_properties(ApplicationProperties(headers.collect())).data(body.to_vec());
            in_flight.push_back(sender.send_batchable(message.build()).await?);

            let is_last = n + 1 == count;
            let limit = if is_last { 0 } else { IN_FLIGHT_MAX };
            let excess = in_flight.len().saturating_sub(limit);
            for settlement in Vec::from_iter(in_flight.drain(..excess)) {
                ensure!(settlement.await?.is_accepted(), "the queue {} refused a message", self.name);
            }
        }
        Ok(())
    }
}

/// Downloads the server, unless it is cached.
pub(super) fn home() -> Result<std::path::PathBuf> {
    let artifact = format!("org.apache.activemq:apache-artemis:{VERSION}:tar.gz:bin");
    cache::once(&format!("artemis-{VERSION}"), |folder| cache::maven_archive(&artifact, folder))
}
