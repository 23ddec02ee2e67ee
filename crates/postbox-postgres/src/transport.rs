//! The byte stream of a connection, plain or TLS. tokio-postgres uses it through a shared handle, so that `wire` can
//! take over the stream once the connection is set up.
//!
//! tokio-postgres exposes the stream only to its TLS connector. A plain connection is therefore configured as direct
//! TLS, with a connector that passes the bytes through unchanged.

use super::startup::ReplicationStartup;
use bytes::BytesMut;
use postgres_protocol::message::backend::Message;
use std::error::Error;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::Config;
use tokio_postgres::config::{SslMode, SslNegotiation};
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_postgres_rustls::MakeRustlsConnect;

/// A connection's stream.
pub(crate) type Stream = Box<dyn TlsStream + Send + Sync + Unpin>;

/// A stream that is at its end.
pub(crate) fn closed_stream() -> Stream {
    Box::new(Plain(tokio::io::empty()))
}

/// Creates the stream of a connection, and keeps a handle to the most recent stream.
#[derive(Clone)]
pub(crate) struct Connector {
    tls: Option<MakeRustlsConnect>,
    host: String,
    is_replication: bool,
    last_stream: Arc<Mutex<Option<SharedStream>>>,
}

impl Connector {
    /// Pass `None` as `tls` for plain text. `config` is then adjusted so that the driver still calls this connector.
    pub(crate) fn new(tls: Option<MakeRustlsConnect>, config: &mut Config, is_replication: bool) -> Connector {
        if tls.is_none() {
            // With direct negotiation, the driver sends no `SSLRequest`, so the server sees an ordinary plain connection.
            config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct);
        }
        Connector { tls, host: String::new(), is_replication, last_stream: Arc::default() }
    }

    /// Takes the stream of the most recent connection.
    pub(crate) fn take_stream(&self) -> Option<SharedStream> {
        lock(&self.last_stream).take()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static> MakeTlsConnect<S> for Connector {
    type Stream = SharedStream;
    type TlsConnect = Connector;
    type Error = io::Error;

    fn make_tls_connect(&mut self, host: &str) -> io::Result<Connector> {
        Ok(Connector { host: host.to_owned(), ..self.clone() })
    }
}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static> TlsConnect<S> for Connector {
    type Stream = SharedStream;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = Pin<Box<dyn Future<Output = Result<SharedStream, Self::Error>> + Send>>;

    fn connect(mut self, stream: S) -> Self::Future {
        Box::pin(async move {
            let stream: Stream = match &mut self.tls {
                None => Box::new(Plain(stream)),
                Some(tls) => {
                    let tls = MakeTlsConnect::<S>::make_tls_connect(tls, &self.host)?;
                    Box::new(tls.connect(stream).await?)
                }
            };
            // This layer adds `replication=database` to the startup packet, for which the driver has no option.
            let stream = if self.is_replication { Box::new(ReplicationStartup::new(stream)) } else { stream };

            let shared = SharedStream {
                stream: Arc::new(Mutex::new(stream)),
                startup_messages: Arc::new(Mutex::new(Some(Vec::new()))),
            };
            *lock(&self.last_stream) = Some(shared.clone());
            Ok(shared)
        })
    }
}

/// The handle through which tokio-postgres uses the stream.
#[derive(Clone)]
pub(crate) struct SharedStream {
    stream: Arc<Mutex<Stream>>,
    /// A copy of what the server has sent so far. `None` after `finish_startup`.
    startup_messages: Arc<Mutex<Option<Vec<u8>>>>,
}

impl SharedStream {
    /// Stops copying, and returns the process id announced at startup, which tokio-postgres does not expose.
    pub(crate) fn finish_startup(&self) -> Option<i32> {
        let mut messages = BytesMut::from(&lock(&self.startup_messages).take()?[..]);
        loop {
            if let Message::BackendKeyData(key) = Message::parse(&mut messages).ok()?? {
                return Some(key.process_id());
            }
        }
    }

    /// Puts a layer between the driver and the stream, such as the one for a connection through a pooler.
    pub(crate) fn add_layer(&self, layer: impl FnOnce(Stream) -> Stream) {
        let mut stream = lock(&self.stream);
        let inner = std::mem::replace(&mut *stream, closed_stream());
        *stream = layer(inner);
    }

    /// Returns the inner stream if this is the last handle to it.
    pub(crate) fn into_stream(self) -> Option<Stream> {
        Arc::into_inner(self.stream).map(|stream| stream.into_inner().unwrap_or_else(PoisonError::into_inner))
    }
}

impl TlsStream for SharedStream {
    fn channel_binding(&self) -> ChannelBinding {
        lock(&self.stream).channel_binding()
    }
}

impl AsyncRead for SharedStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = Pin::new(&mut *lock(&self.stream)).poll_read(context, into);

        if let Some(startup) = &mut *lock(&self.startup_messages) {
            startup.extend_from_slice(&into.filled()[before..]);
        }
        read
    }
}

impl AsyncWrite for SharedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *lock(&self.stream)).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.stream)).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.stream)).poll_shutdown(context)
    }
}

/// Implements `TlsStream` for an unencrypted stream.
pub(crate) struct Plain<S>(pub(crate) S);

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream for Plain<S> {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Plain<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Plain<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
