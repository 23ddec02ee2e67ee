//! Backpressure for the RabbitMQ and AMQP 1.0 receivers: bounds the bytes that a client library reads ahead.
//!
//! Prefetch counts messages of any size, and both clients buffer whatever arrives. The valve is a proxy between the
//! broker's socket and the client. It closes, which means that it stops reading, after [`READ_AHEAD_BYTES`]. It opens again
//! when the client has no whole message left.

use futures_util::FutureExt;
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

const READ_AHEAD_BYTES: usize = 16 << 20;
const BUFFER_BYTES: usize = 128 << 10;

/// Controls the proxy. Dropping it closes the connection.
pub(crate) struct Valve {
    /// The bytes that have passed since the valve last opened.
    passed: watch::Sender<usize>,
    tasks: Mutex<JoinSet<std::io::Result<()>>>,
}

impl Valve {
    pub(crate) fn new() -> Valve {
        Valve { passed: watch::Sender::new(0), tasks: Mutex::default() }
    }

    /// Replaces the socket with one that leads through the valve. The RabbitMQ client, lapin, accepts no custom type of
    /// stream, so the replacement is a Unix socket whose file descriptor is wrapped in a `TcpStream`.
    pub(crate) fn install(&self, socket: &mut TcpStream) -> std::io::Result<()> {
        let (client_end, proxy_end) = UnixStream::pair()?;
        let client_end = TcpStream::from_std(OwnedFd::from(client_end.into_std()?).into())?;

        let broker = std::mem::replace(socket, client_end);
        let proxy = forward(broker, proxy_end, self.passed.clone());
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).spawn(proxy);
        Ok(())
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.passed.borrow() >= READ_AHEAD_BYTES
    }

    /// The client's next message, if it has one. Otherwise the valve opens.
    pub(crate) fn try_next<T>(&self, next: impl Future<Output = T>) -> Option<T> {
        // Without `unconstrained`, Tokio's cooperative scheduling could report a buffered message as pending, and open
        // the valve.
        let found = tokio::task::unconstrained(next).now_or_never();
        if found.is_none() {
            self.passed.send_replace(0);
        }
        found
    }

    /// Waits for the client's next message. That may be larger than the limit, so the valve opens again whenever it closes.
    pub(crate) async fn next<T>(&self, next: impl Future<Output = T>) -> T {
        let mut next = std::pin::pin!(tokio::task::unconstrained(next));
        let mut passed = self.passed.subscribe();

        loop {
            tokio::select! {
                biased; // the valve stays closed while the client has a message
                found = &mut next => return found,
                () = passed.wait_for(|bytes| *bytes >= READ_AHEAD_BYTES).map(drop) => self.passed.send_replace(0),
            };
        }
    }
}

/// Copies bytes in both directions until one side ends. Only those from the broker are limited.
async fn forward(mut broker: TcpStream, mut client: UnixStream, passed: watch::Sender<usize>) -> std::io::Result<()> {
    let (mut from_broker, mut to_broker) = broker.split();
    let (mut from_client, mut to_client) = client.split();

    let inbound = async {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut changes = passed.subscribe();
        loop {
            drop(changes.wait_for(|bytes| *bytes < READ_AHEAD_BYTES).await);
            let count = from_broker.read(&mut buffer).await?;
            if count == 0 {
                return Ok(());
            }

            to_client.write_all(&buffer[..count]).await?;
            passed.send_modify(|bytes| *bytes += count);
        }
    };

    tokio::select! {
        biased; // acknowledgements and heartbeats go first
        sent = tokio::io::copy(&mut from_client, &mut to_broker) => sent.map(drop),
        received = inbound => received,
    }
}
