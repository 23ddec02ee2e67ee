//! Adds `replication=database` to the startup packet, for which tokio-postgres has no option. The driver still
//! negotiates TLS and authenticates.

use super::transport::Stream;
use bytes::{Buf, Bytes};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, TlsStream};

/// The parameter, and the NUL that ends the packet.
const ENDING: &[u8] = b"replication\0database\0\0";

/// A stream whose first write is the whole startup packet.
pub(crate) struct ReplicationStartup {
    stream: Stream,
    /// The part of the extended packet that is not written yet. `None` before the first write.
    unsent: Option<Bytes>,
}

impl ReplicationStartup {
    pub(crate) fn new(stream: Stream) -> ReplicationStartup {
        ReplicationStartup { stream, unsent: None }
    }

    fn poll_unsent(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(unsent) = self.unsent.as_mut().filter(|unsent| !unsent.is_empty()) {
            match ready!(Pin::new(&mut self.stream).poll_write(context, unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => unsent.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Appends the parameter and corrects the packet's length. Returns `None` if the packet is incomplete.
fn extend(packet: &[u8]) -> Option<Bytes> {
    let (length, rest) = packet.split_first_chunk()?;
    let is_complete = u32::from_be_bytes(*length) as usize == packet.len();
    let parameters = rest.strip_suffix(b"\0").filter(|_| is_complete)?;

    let length = u32::try_from(length.len() + parameters.len() + ENDING.len()).ok()?;
    Some([&length.to_be_bytes(), parameters, ENDING].concat().into())
}

impl AsyncWrite for ReplicationStartup {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // The driver must be told the length of its own packet, not of the extended one. So the packet is only
        // buffered here, and the next flush or write sends it.
        if self.unsent.is_none() {
            self.unsent = Some(extend(bytes).ok_or_else(|| io::Error::other("the startup packet is incomplete"))?);
            return Poll::Ready(Ok(bytes.len()));
        }

        ready!(self.poll_unsent(context))?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unsent(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsyncRead for ReplicationStartup {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, into)
    }
}

impl TlsStream for ReplicationStartup {
    fn channel_binding(&self) -> ChannelBinding {
        self.stream.channel_binding()
    }
}
