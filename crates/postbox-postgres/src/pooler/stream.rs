//! Moves bytes between the driver, the [`Rewriter`] and the pooler.
//!
//! The rewriter changes each request so that any of the pooler's server sessions can run it.

use super::rewrite::Rewriter;
use super::scope::Scope;
use crate::transport::{Stream, closed_stream};
use bytes::Buf;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsStream};

/// A stream to a pooler. One task must both read and write it, because a reply starts the next request.
pub(crate) struct PooledStream {
    stream: Stream,
    rewriter: Rewriter,
}

impl PooledStream {
    /// Takes over a connection that has no request or transaction in progress.
    pub(crate) fn new(stream: Stream, scope: Arc<Scope>) -> PooledStream {
        PooledStream { stream, rewriter: Rewriter::new(scope) }
    }

    /// Closes the socket at once, which frees the pooler's server session. It logs the error, because the driver would not
    /// report the cause.
    fn abandon(&mut self, error: io::Error) -> io::Error {
        tracing::warn!(%error, "closing a connection to PostgreSQL");
        self.stream = closed_stream();
        error
    }
}

impl AsyncWrite for PooledStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.rewriter.push_request(bytes).map_err(|error| this.abandon(error))?;

        // The rewriter answers some requests itself, such as closing a statement that no server knows. The socket will not
        // become readable for such a reply, so the task must be woken here.
        if !this.rewriter.to_driver.is_empty() {
            context.waker().wake_by_ref();
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let PooledStream { stream, rewriter } = self.get_mut();

        while !rewriter.to_server.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(context, &rewriter.to_server))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => rewriter.to_server.advance(written),
            }
        }
        Pin::new(stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsyncRead for PooledStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = into.filled().len();

        loop {
            // A reply may have released the next request, which must be sent now. `Pending` is ignored: reading continues
            // while the socket is full, because the server may be waiting to write.
            let _ = Pin::new(&mut *this).poll_flush(context)?;

            let replies = &mut this.rewriter.to_driver;
            if !replies.is_empty() {
                into.put_slice(&replies.split_to(replies.len().min(into.remaining())));
                return Poll::Ready(Ok(()));
            }

            // The caller's buffer serves as scratch space.
            ready!(Pin::new(&mut this.stream).poll_read(context, into))?;
            if into.filled().len() == start {
                // The pooler has closed the connection.
                return Poll::Ready(Ok(()));
            }

            let pushed = this.rewriter.push_response(&into.filled()[start..]);
            into.set_filled(start);
            pushed.map_err(|error| this.abandon(error))?;
        }
    }
}

impl TlsStream for PooledStream {
    fn channel_binding(&self) -> ChannelBinding {
        self.stream.channel_binding()
    }
}
