//! The sink's one connection, and its pool of channels in confirm mode.
//!
//! A broken connection is replaced by the next call. A blocked connection is kept, because only that connection learns
//! when the server's alarm ends, and each new one would leave another copy of a batch in the server's buffers.

use crate::outcome::unavailable;
use crate::reloading::Reloading;
use crate::valve::Valve;
use futures_util::StreamExt;
use lapin::options::ConfirmSelectOptions;
use lapin::protocol::{AMQPErrorKind, AMQPSoftError};
use lapin::tcp::RustlsConnector;
use lapin::uri::AMQPUri;
use lapin::{AsyncTcpStream, Channel, ConnectionProperties, ErrorKind};
use postbox_engine::{SendError, SendErrorKind};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Below the default `relay.send_timeout`, so that the log names the cause.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Each channel is a process on the server. Further calls wait for a free channel.
const CHANNELS_MAX: usize = 32;

/// The server's address, credentials and TLS settings.
pub(super) struct Server {
    pub(super) uri: AMQPUri,
    pub(super) tls: Option<RustlsConnector>,
}

impl Server {
    fn explain(&self, error: &lapin::Error) -> SendError {
        let hint = if error.is_amqp_error() {
            "check the user, the password and the user's access to the virtual host"
        } else {
            "check `url`, the TLS options and that the server is running"
        };

        let address = &self.uri.authority;
        unavailable(format!("cannot connect to RabbitMQ at {}:{}: {error}; hint: {hint}", address.host, address.port))
    }
}

/// The server, and the current connection to it.
pub(super) struct Endpoint {
    server: Reloading<Server>,
    /// Limits how much a receiver reads ahead from the socket. Only a receiver's connection has one.
    pub(super) valve: Option<Arc<Valve>>,
    current: tokio::sync::Mutex<Option<Arc<Connection>>>,
}

impl Endpoint {
    pub(super) fn new(server: Reloading<Server>) -> Endpoint {
        Endpoint { server, valve: None, current: tokio::sync::Mutex::default() }
    }

    /// Returns the open connection, or connects.
    pub(super) async fn connection(&self) -> Result<Arc<Connection>, SendError> {
        let connecting = async {
            let mut current = self.current.lock().await;
            let connection = match current.take().filter(|connection| connection.is_open()) {
                Some(connection) => connection,
                None => {
                    // Read the credential and TLS files again, because they may have been rotated.
                    let server = self.server.reload().map_err(unavailable)?;
                    Arc::new(Box::pin(self.connect(&server)).await.map_err(|error| server.explain(&error))?)
                }
            };
            Ok(current.insert(connection).clone())
        };

        let timeout = self.server.latest().uri.query.connection_timeout().unwrap_or(CONNECT_TIMEOUT);
        tokio::time::timeout(timeout, connecting).await.unwrap_or_else(|_| {
            let timed_out = std::io::Error::from(std::io::ErrorKind::TimedOut);
            Err(self.server.latest().explain(&timed_out.into()))
        })
    }

    async fn connect(&self, server: &Server) -> lapin::Result<Connection> {
        let socket = Socket::default();
        let handle = socket.stream.clone();
        let tls = server.tls.clone();
        let valve = self.valve.as_ref().map(Arc::downgrade);

        let amqp = lapin::Connection::connector(
            server.uri.clone(),
            lapin::runtime::default_runtime()?,
            async move |uri, runtime| {
                let host = uri.authority.host.trim_matches(['[', ']']);
                let address = runtime.to_socket_addrs((host.to_owned(), uri.authority.port));
                let mut stream = AsyncTcpStream::connect(&runtime, address).await?;
                // The stream is still plain, because TLS is added below. `Socket` gets its second handle here.
                if let AsyncTcpStream::Plain(plain) = &mut stream {
                    _ = handle.set(plain.get_ref().as_fd().try_clone_to_owned()?.into());
                    if let Some(valve) = valve.as_ref().and_then(Weak::upgrade) {
                        valve.install(plain.get_mut())?;
                    }
                }

                match &tls {
                    Some(tls) => Ok(stream.into_rustls(tls, host).await?),
                    None => Ok(stream),
                }
            },
            ConnectionProperties::default().with_connection_name("postbox".into()),
        )
        .await?;

        // A channel that is still closing counts towards the server's limit, so the pool uses only half of that limit.
        let channels = usize::from(amqp.configuration().channel_max() / 2).clamp(1, CHANNELS_MAX);
        let permits = Semaphore::new(channels);
        Ok(Connection { socket, amqp, permits, idle: Mutex::default(), delivered: AtomicBool::new(false) })
    }
}

pub(super) struct Connection {
    socket: Socket,
    amqp: lapin::Connection,
    permits: Semaphore,
    /// Channels without an outstanding request, confirm or return.
    idle: Mutex<Vec<Channel>>,
    delivered: AtomicBool,
}

impl Connection {
    pub(super) fn frame_max(&self) -> usize {
        self.amqp.configuration().frame_max() as usize
    }

    /// Whether the server has accepted a message on this connection, which shows that the exchange is writable.
    pub(super) fn has_delivered(&self) -> bool {
        self.delivered.load(Ordering::Relaxed)
    }

    pub(super) fn record_delivery(&self) {
        self.delivered.store(true, Ordering::Relaxed);
    }

    fn is_open(&self) -> bool {
        self.amqp.status().connected() && !self.socket.closed.load(Ordering::Relaxed)
    }

    /// Gives `work` the exclusive use of a channel. `work` must await the replies to all of its requests.
    ///
    /// Dropping the future closes the connection. That discards unsent messages, and replaces a half-open connection
    /// long before its heartbeat would.
    pub(super) async fn with_channel<F: Future>(
        &self,
        work: impl FnOnce(Channel) -> F,
    ) -> Result<F::Output, SendError> {
        let _permit = self.permits.acquire().await;
        if let Some(problem) = self.problem() {
            return Err(SendError::new(SendErrorKind::Unavailable, problem));
        }

        let working = async {
            let channel = self.channel().await.map_err(|error| {
                // lapin cannot reuse the number of a channel that the server closed, so only a new connection helps.
                self.socket.close();
                let text = format!("cannot open a channel: {error}; hint: if this repeats, check RabbitMQ's log");
                SendError::new(SendErrorKind::Unavailable, text)
            })?;

            let output = work(channel.clone()).await;
            self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(channel);
            Ok(output)
        };

        let cancelled = CloseOnDrop(&self.socket);
        let result = tokio::select! {
            biased;
            // Replies that have arrived count, whatever happened afterwards.
            result = working => result,
            // Messages may already have reached the server, so their outcome is unknown.
            problem = self.next_problem() => Err(SendError::new(SendErrorKind::Unknown, problem)),
        };

        // The call was not cancelled, so the guard must not close the connection.
        std::mem::forget(cancelled);
        result
    }

    /// A channel outside the pool, without confirms.
    pub(super) async fn plain_channel(&self) -> lapin::Result<Channel> {
        self.amqp.create_channel().await
    }

    async fn channel(&self) -> lapin::Result<Channel> {
        let pop = || self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        if let Some(channel) = std::iter::from_fn(pop).find(|channel| channel.status().connected()) {
            return Ok(channel);
        }

        let channel = self.amqp.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(channel)
    }

    /// Returns the reason why the connection cannot publish, if it is lost or blocked.
    fn problem(&self) -> Option<&'static str> {
        if !self.is_open() {
            return Some("the connection to RabbitMQ was lost; hint: check the network and the server's log");
        }
        self.amqp.status().blocked().then_some(
            "RabbitMQ has blocked publishing because it is low on memory or disk space; hint: run \
             `rabbitmq-diagnostics alarms`",
        )
    }

    async fn next_problem(&self) -> &'static str {
        // An event only prompts another check. `pending` keeps the loop from spinning once the events have ended.
        let mut events = pin!(self.amqp.events_listener().chain(futures_util::stream::pending()));
        loop {
            if let Some(problem) = self.problem() {
                return problem;
            }
            events.next().await;
        }
    }
}

/// A second handle on lapin's socket. lapin only closes with a handshake, which a blocked or unreachable server never
/// completes, and would then keep its thread, its socket and its unsent messages.
#[derive(Default)]
struct Socket {
    stream: Arc<OnceLock<TcpStream>>,
    closed: AtomicBool,
}

impl Socket {
    fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        if let Some(stream) = self.stream.get() {
            _ = stream.shutdown(Shutdown::Both); // fails only if the socket is already disconnected
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.close();
    }
}

struct CloseOnDrop<'a>(&'a Socket);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The code and text with which the server closed a channel.
pub(super) fn reply_code(error: &lapin::Error) -> Option<(&AMQPSoftError, &str)> {
    let ErrorKind::ProtocolError(error) = error.kind() else { return None };
    let AMQPErrorKind::Soft(code) = error.kind() else { return None };
    Some((code, error.get_message().as_str()))
}
