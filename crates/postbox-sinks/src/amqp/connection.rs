//! One connection to an AMQP 1.0 broker: TCP, TLS and SASL, and the sessions on it.

use super::producer::Producer;
use crate::link::Endpoint;
use crate::outcome::unavailable;
use crate::valve::Valve;
use async_trait::async_trait;
use fe2o3_amqp::Session;
use fe2o3_amqp::connection::{ConnectionHandle, OpenError};
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::session::SessionHandle;
use postbox_engine::SendError;
use secrecy::{ExposeSecret, SecretString};
use std::collections::VecDeque;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio::net::TcpStream;

/// The connection counts as dead after this many milliseconds without a frame. The broker sends empty ones in between.
const IDLE_TIMEOUT_MS: u32 = 60_000;

/// Everything that is needed to open a connection.
#[derive(Clone)]
pub(super) struct Broker {
    pub(super) host: String,
    pub(super) port: u16,
    /// The field `hostname` of the frame that opens the connection.
    pub(super) virtual_host: String,
    pub(super) login: Option<(String, SecretString)>,
    pub(super) tls: Option<Arc<rustls::ClientConfig>>,
    /// The capability that a sender asks its address for.
    pub(super) address_type: Option<&'static str>,
    /// Whether a receiver must lock a session of Service Bus before it gets messages.
    pub(super) has_sessions: bool,
    /// Limits how much a receiver reads ahead from the socket. Only a receiver's connection has one.
    pub(super) valve: Option<Arc<Valve>>,
}

pub(super) struct Connection {
    handle: tokio::sync::Mutex<ConnectionHandle<()>>,
    socket: Socket,
    pub(super) address_type: Option<&'static str>,
    /// Sending links that can be reused, because the broker has answered all their messages. The oldest comes first.
    pub(super) idle: Mutex<VecDeque<Producer>>,
}

/// A second handle on the client's socket. The client itself would transmit its queue before it closes.
struct Socket {
    stream: std::net::TcpStream,
    is_closed: AtomicBool,
}

impl Socket {
    fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        _ = self.stream.shutdown(Shutdown::Both); // it may be closed already
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.close();
    }
}

#[async_trait]
impl Endpoint for Broker {
    type Connection = Connection;

    fn name(&self) -> String {
        format!("the AMQP broker at {}:{}", self.host, self.port)
    }

    async fn connect(&self) -> Result<Connection, String> {
        let unreachable = |error: std::io::Error| format!("{error}; hint: check the address, the network and TLS");
        let mut tcp = TcpStream::connect((&*self.host, self.port)).await.map_err(unreachable)?;
        tcp.set_nodelay(true).map_err(unreachable)?;

        let stream = tcp.as_fd().try_clone_to_owned().map_err(unreachable)?.into();
        let socket = Socket { stream, is_closed: false.into() };
        if let Some(valve) = &self.valve {
            valve.install(&mut tcp).map_err(unreachable)?;
        }

        let builder = fe2o3_amqp::Connection::builder()
            .container_id(unique_name())
            .hostname(&*self.virtual_host)
            .idle_time_out(IDLE_TIMEOUT_MS)
            .sasl_profile(self.sasl_profile());
        let opened = match &self.tls {
            None => Box::pin(builder.open_with_stream(tcp)).await,
            Some(tls) => {
                let name = self.host.clone().try_into().map_err(|_| "the host has no valid name; hint: check `url`")?;
                let encrypted = tokio_rustls::TlsConnector::from(tls.clone()).connect(name, tcp).await;
                Box::pin(builder.open_with_stream(encrypted.map_err(unreachable)?)).await
            }
        };

        let handle = opened.map_err(explain)?.into();
        Ok(Connection { handle, socket, address_type: self.address_type, idle: Mutex::default() })
    }

    fn is_closed(connection: &Connection) -> bool {
        // This check cannot wait. While `session` holds the lock, the handle counts as open.
        connection.socket.is_closed.load(Ordering::Relaxed)
            || connection.handle.try_lock().is_ok_and(|handle| handle.is_closed())
    }
}

impl Broker {
    fn sasl_profile(&self) -> SaslProfile {
        match &self.login {
            Some((user, password)) => {
                SaslProfile::Plain { username: user.clone(), password: password.expose_secret().into() }
            }
            None => SaslProfile::Anonymous,
        }
    }
}

fn explain(error: OpenError) -> String {
    match error {
        OpenError::SaslError { .. } => "the login was refused; hint: check the user and the password".into(),
        OpenError::ProtocolHeaderMismatch(_) => {
            "it does not answer in AMQP 1.0; hint: check the port and amqp:// or amqps://; for RabbitMQ 3, use sink = \
             \"rabbitmq\""
                .into()
        }
        error => format!("{error}; hint: check the user, the password, `virtual_host` and the broker's log"),
    }
}

/// AMQP requires unique names for containers and links.
pub(super) fn unique_name() -> String {
    format!("postbox-{}", uuid::Uuid::now_v7())
}

impl Connection {
    /// Each link has a session of its own, because some brokers refuse a link by ending its session.
    pub(super) async fn session(&self) -> Result<SessionHandle<()>, SendError> {
        let mut handle = self.handle.lock().await;
        let begun = Box::pin(Session::begin(&mut handle)).await;

        // Artemis accepts an anonymous login, and refuses its first session.
        let hint = "check the user and the password, and see the broker's log";
        begun.map_err(|error| unavailable(format!("cannot begin an AMQP session: {error}; hint: {hint}")))
    }

    /// Dropping the future closes the connection, which discards the messages that the client has queued.
    /// They must not arrive after a cancelled send, because another relay may have taken over and sent later events.
    pub(super) async fn closed_if_cancelled<T>(&self, work: impl Future<Output = T>) -> T {
        struct CloseOnDrop<'a>(&'a Socket);

        impl Drop for CloseOnDrop<'_> {
            fn drop(&mut self) {
                self.0.close();
            }
        }

        let cancelled = CloseOnDrop(&self.socket);
        let output = work.await;
        std::mem::forget(cancelled);
        output
    }
}
