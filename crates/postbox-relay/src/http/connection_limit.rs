//! Limits the number and lifetime of HTTP connections, so that clients cannot exhaust the file descriptors that the
//! relay needs for its database and its broker.

use axum::serve::Listener;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

/// A connection is closed this long after its first byte. A scraper that uses keep-alive then reconnects.
const LIFETIME_MAX: Duration = Duration::from_secs(120);

/// A connection that sends nothing for this long is closed. Scrapers and probes send their request immediately.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);

/// A listener that accepts a connection only while it is below its limit.
pub(crate) struct LimitedListener {
    listener: TcpListener,
    permits: Arc<Semaphore>,
}

impl LimitedListener {
    pub(crate) fn new(listener: TcpListener, connections_max: usize) -> LimitedListener {
        LimitedListener { listener, permits: Arc::new(Semaphore::new(connections_max)) }
    }
}

impl Listener for LimitedListener {
    type Io = LimitedConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (LimitedConnection, SocketAddr) {
        // The permit comes first, so that further clients wait in the kernel's backlog, where they use no file descriptor.
        let permit = self.permits.clone().acquire_owned().await.expect("the semaphore is never closed");
        let (stream, from) = Listener::accept(&mut self.listener).await;

        let deadline = Box::pin(sleep(FIRST_BYTE_TIMEOUT));
        let connection = LimitedConnection { stream, deadline, received_data: false, _permit: permit };
        (connection, from)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection that releases its permit when it is dropped.
pub(crate) struct LimitedConnection {
    stream: TcpStream,
    /// Reads and writes fail after this deadline, so that no client keeps a permit indefinitely.
    deadline: Pin<Box<Sleep>>,
    received_data: bool,
    _permit: OwnedSemaphorePermit,
}

impl AsyncRead for LimitedConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.deadline.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }

        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if !self.received_data && buf.filled().len() > before {
            self.received_data = true;
            self.deadline.as_mut().reset(Instant::now() + LIFETIME_MAX);
        }
        read
    }
}

impl AsyncWrite for LimitedConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.deadline.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn closing_a_connection_frees_its_permit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut limited = LimitedListener::new(listener, 1);
        let _clients = [TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap()];

        let (first, _) = limited.accept().await;
        assert!(tokio::time::timeout(Duration::from_millis(100), limited.accept()).await.is_err());

        drop(first);
        limited.accept().await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut limited = LimitedListener::new(listener, 1);
        let _silent = TcpStream::connect(address).await.unwrap();
        let (mut first, _) = limited.accept().await;

        let began = Instant::now();
        assert_eq!(first.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(began.elapsed() <= 2 * FIRST_BYTE_TIMEOUT, "{:?}", began.elapsed());

        let mut client = TcpStream::connect(address).await.unwrap();
        drop(first);
        let (mut second, _) = limited.accept().await;
        client.write_u8(1).await.unwrap();
        // The paused clock jumps to the next timer whenever the runtime is idle. A read would start the deadline's timer,
        // so the test first waits for the byte on the bare socket.
        second.stream.readable().await.unwrap();
        second.read_u8().await.unwrap();

        let began = Instant::now();
        assert_eq!(second.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(began.elapsed() > LIFETIME_MAX / 2, "a scraper keeps its connection: {:?}", began.elapsed());
    }
}
