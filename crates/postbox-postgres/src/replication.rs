//! The client side of PostgreSQL's streaming replication protocol.
//!
//! A task of its own reports the confirmed position, so the connection stays alive while the caller reads nothing.

use super::error::{STATEMENT_TIMEOUT, server_error, unavailable, with_timeout};
use super::session::Session;
use super::transport::Stream;
use super::wire::{HEADER_BYTES, MESSAGE_BYTES_MAX, code_and_message};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use postbox_engine::SourceError;
use postgres_protocol::message::backend;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

const ACTION: &str = "read the WAL";
/// One read receives up to this much, unless a single message is larger.
const READ_BYTES: usize = 1 << 20;
/// Far below the session's `wal_sender_timeout`, so the server's requests for a reply need no handling.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const QUERY_TAG: u8 = b'Q';
const COPY_BOTH_RESPONSE_TAG: u8 = b'W';
const STATUS_UPDATE_TAG: u8 = b'r';
/// The length field of a status update counts itself, the tag, three positions, the clock and a flag.
const STATUS_UPDATE_BYTES: u32 = 4 + 1 + 3 * 8 + 8 + 1;
/// The SQLSTATE with which the server reports a missing publication.
const UNDEFINED_OBJECT: &str = "42704";
/// 2000-01-01, from which the protocol counts, in microseconds since the Unix epoch.
const EPOCH: i64 = 946_684_800_000_000;

/// A message of the replication stream.
pub enum Received {
    /// A message of the output plugin. `sent_at` is the server's time, in microseconds since the Unix epoch.
    Data { sent_at: i64, body: Bytes },
    /// The server has sent everything before this WAL position.
    Keepalive(u64),
    /// The publication did not exist when the next change was written, so the server cannot read the slot any further.
    /// PostgreSQL 18 only warns instead, and skips such changes.
    PublicationMissing,
    /// A warning, with its SQLSTATE. One code has several meanings, so the relay only logs it.
    Warning(String),
}

/// A connection that streams the WAL. Call `buffered` until it returns `None`, and then `fill`.
pub struct Replication {
    reader: ReadHalf<Stream>,
    buffer: BytesMut,
    /// Aborted on drop, which closes the connection.
    reporter: JoinSet<()>,
}

impl Replication {
    /// Runs a `START_REPLICATION` command. From then on, the server learns each value of `confirmed`, and may remove the
    /// WAL before it. Zero confirms nothing. The command and all received text are in the database's encoding.
    pub async fn start(
        session: Session,
        command: &[u8],
        confirmed: watch::Receiver<u64>,
    ) -> Result<Replication, SourceError> {
        // `SQL_ASCII` turns off the server's conversion. Otherwise, one byte without a Unicode equivalent would end the
        // replication, at the same row each time.
        with_timeout(STATEMENT_TIMEOUT, ACTION, session.set(&["client_encoding = SQL_ASCII"])).await?;
        let (reader, mut writer) = tokio::io::split(session.into_stream().await?);
        let mut replication = Replication { reader, buffer: BytesMut::new(), reporter: JoinSet::new() };

        let starting = async {
            let length = (HEADER_BYTES + command.len()) as u32; // counts the final NUL, but not the tag
            let query = [&[QUERY_TAG][..], &length.to_be_bytes(), command, b"\0"].concat();
            send(&mut writer, &query).await.map_err(lost)?;

            loop {
                match replication.frame()? {
                    Some((COPY_BOTH_RESPONSE_TAG, _)) => return Ok(()),
                    Some((backend::ERROR_RESPONSE_TAG, body)) => {
                        let (code, message) = code_and_message(&body);
                        return Err(server_error(ACTION, &code, &message));
                    }
                    Some(_) => {}
                    None => replication.fill().await?,
                }
            }
        };
        timeout(STATEMENT_TIMEOUT, starting).await.map_err(lost)??;

        replication.reporter.spawn(report(writer, confirmed));
        Ok(replication)
    }

    /// Converts a time of the protocol to microseconds since the Unix epoch.
    pub fn unix_micros(time: i64) -> i64 {
        time.saturating_add(EPOCH)
    }

    /// Waits for more bytes. Cancel-safe. TCP keepalives and the status reports detect a dead server.
    pub async fn fill(&mut self) -> Result<(), SourceError> {
        let missing = self.length().unwrap_or_default().saturating_sub(self.buffer.len());
        // `try_reclaim` does not allocate, so it succeeds only if the buffer has already grown to this size.
        if self.buffer.is_empty() && self.buffer.try_reclaim(4 * READ_BYTES) {
            self.buffer = BytesMut::new(); // frees the space of a large message
        }

        let spare = self.buffer.capacity() - self.buffer.len();
        if spare < missing.max(READ_BYTES / 2) {
            self.buffer.reserve(missing.max(READ_BYTES));
        }

        match self.reader.read_buf(&mut self.buffer).await.map_err(lost)? {
            0 => Err(lost("the server closed the connection")),
            _ => Ok(()),
        }
    }

    /// The next message that has fully arrived. Its body shares the receive buffer, and should be dropped soon.
    pub fn buffered(&mut self) -> Result<Option<Received>, SourceError> {
        while let Some((tag, body)) = self.frame()? {
            match tag {
                backend::COPY_DATA_TAG => return copy_data(body).map(Some).ok_or_else(|| lost("invalid message")),
                backend::ERROR_RESPONSE_TAG | backend::NOTICE_RESPONSE_TAG => {
                    let (code, message) = code_and_message(&body);
                    return match (tag, &*code) {
                        (backend::ERROR_RESPONSE_TAG, UNDEFINED_OBJECT) => Ok(Some(Received::PublicationMissing)),
                        (backend::ERROR_RESPONSE_TAG, _) => Err(server_error(ACTION, &code, &message)),
                        _ => Ok(Some(Received::Warning(format!("{message} (SQLSTATE {code})")))),
                    };
                }
                backend::PARAMETER_STATUS_TAG => {}
                _ => return Err(lost("the server ended the replication")),
            }
        }
        Ok(None)
    }

    /// The length of the next message including its header, or `None` if the header is incomplete.
    fn length(&self) -> Option<usize> {
        let mut length = self.buffer.get(1..HEADER_BYTES)?;
        // The length field excludes the tag. The minimum keeps a corrupt length from making `frame` advance past the end.
        Some(HEADER_BYTES.max(1 + length.get_u32() as usize))
    }

    /// Consumes the next message if it is fully buffered, and returns its tag and its body.
    fn frame(&mut self) -> Result<Option<(u8, Bytes)>, SourceError> {
        match self.length() {
            Some(length) if length > MESSAGE_BYTES_MAX => Err(lost(format!("invalid message length {length}"))),
            Some(length) if length <= self.buffer.len() => {
                let mut message = self.buffer.split_to(length).freeze();
                let tag = message[0];
                message.advance(HEADER_BYTES);
                Ok(Some((tag, message)))
            }
            _ => Ok(None),
        }
    }
}

/// Parses the body of `CopyData`, which is a keepalive (`k`) or WAL data (`w`).
fn copy_data(mut body: Bytes) -> Option<Received> {
    match body.try_get_u8().ok()? {
        b'k' => body.try_get_u64().ok().map(Received::Keepalive),
        b'w' => {
            body.try_get_u128().ok()?; // two WAL positions, which do not follow the commit order
            Some(Received::Data { sent_at: Replication::unix_micros(body.try_get_i64().ok()?), body })
        }
        _ => None,
    }
}

/// Sends standby status updates until the connection fails, which the reader then notices too.
async fn report(mut writer: WriteHalf<Stream>, mut confirmed: watch::Receiver<u64>) {
    loop {
        let position = *confirmed.borrow_and_update();
        let message = status_update(position);
        if send(&mut writer, &message).await.is_err() {
            return;
        }

        // A new position or the end of the interval causes the next update. The inner error means that the sender is gone.
        if let Ok(Err(_)) = timeout(STATUS_INTERVAL, confirmed.changed()).await {
            return;
        }
    }
}

fn status_update(position: u64) -> BytesMut {
    let mut message = BytesMut::new();
    message.put_u8(backend::COPY_DATA_TAG);
    message.put_u32(STATUS_UPDATE_BYTES);
    message.put_u8(STATUS_UPDATE_TAG);

    message.put_u64(position); // written
    message.put_u64(position); // flushed
    message.put_u64(position); // applied
    message.put_i64(0); // no clock
    message.put_u8(0); // no reply requested
    message
}

async fn send(writer: &mut WriteHalf<Stream>, bytes: &[u8]) -> std::io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}

fn lost(cause: impl std::fmt::Display) -> SourceError {
    unavailable(format!("PostgreSQL: could not {ACTION}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::Plain;
    use proptest::{collection::vec, prelude::*};

    /// Feeds the bytes in chunks. Returns the data messages, and whether the stream stayed valid.
    fn receive(bytes: &[u8], chunk_size: usize) -> (Vec<Vec<u8>>, bool) {
        let (reader, _) = tokio::io::split(Box::new(Plain(tokio::io::duplex(1).0)) as Stream);
        let mut replication = Replication { reader, buffer: BytesMut::new(), reporter: JoinSet::new() };
        let mut data = vec![];
        for chunk in bytes.chunks(chunk_size) {
            replication.buffer.put_slice(chunk);
            while let Some(received) = replication.buffered().transpose() {
                match received {
                    Ok(Received::Data { body, .. }) => data.push(body.to_vec()),
                    Ok(_) => {}
                    Err(_) => return (data, false),
                }
            }
        }
        (data, true)
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn messages_arrive_whole_before_any_damage(
            bodies in vec(vec(any::<u8>(), 0..30), 0..5),
            // The damage consists of tags and bytes of lengths. It is too short for a data message, which needs 30 bytes.
            damage in vec(prop::sample::select(&b"dwkEN\0\0\0\0\x05\xff"[..]), 0..20),
            chunk_size in 1..50_usize,
        ) {
            // `CopyData` with WAL data. The length counts itself (4), the `w` (1), and two positions and a time (24).
            let frame = |body: &Vec<u8>| [&b"d"[..], &(29 + body.len() as u32).to_be_bytes(), b"w", &[0; 24], body].concat();
            let valid = Vec::from_iter(bodies.iter().flat_map(frame));
            prop_assert_eq!(&receive(&[&valid[..], &damage].concat(), chunk_size).0, &bodies);
            prop_assert_eq!(receive(&valid, chunk_size), (bodies, true));
        }
    }
}
