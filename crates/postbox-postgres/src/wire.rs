//! A minimal client for PostgreSQL's wire protocol (version 3), with which the outbox's reader runs prepared statements.
//! Rows are borrowed from the receive buffer, so no row needs an allocation.
//!
//! tokio-postgres connects, negotiates TLS and authenticates. `Session::into_wire` then hands the stream to this
//! module.

use super::error::{STATEMENT_TIMEOUT, server_error, unavailable};
use super::transport::Stream;
use bytes::BytesMut;
use postbox_engine::SourceError;
use postgres_protocol::IsNull;
use postgres_protocol::message::{backend, frontend};
use std::future::Future;
use std::io;
use std::ops::Range;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The size of the receive buffer, chosen so that one read returns many rows. A larger row grows the buffer
/// temporarily.
const BUFFER_BYTES: usize = 128 << 10;
/// PostgreSQL's limit on the size of one message.
pub(crate) const MESSAGE_BYTES_MAX: usize = 1 << 30;
/// The size of a message's header: its tag and its length.
pub(crate) const HEADER_BYTES: usize = 5;

/// A row starts with the number of its columns.
const COLUMN_COUNT_BYTES: usize = 2;

// The format codes of parameters and results.
const TEXT: i16 = 0;
const BINARY: i16 = 1;

pub struct Wire {
    stream: Stream,
    out: BytesMut,
    buffer: Vec<u8>,
    /// The part of `buffer` that was received but is not parsed yet.
    unread: Range<usize>,
}

impl Wire {
    /// Takes over a connection that has no request in progress.
    pub fn new(stream: Stream) -> Wire {
        Wire { stream, out: BytesMut::new(), buffer: vec![0; BUFFER_BYTES], unread: 0..0 }
    }

    /// Prepares statements in one round trip. Each is a name and its SQL.
    pub async fn prepare_all(&mut self, statements: &[(&str, &str)]) -> Result<(), SourceError> {
        for (name, sql) in statements {
            frontend::parse(name, sql, [], &mut self.out).map_err(encode_error)?;
        }
        frontend::sync(&mut self.out);

        self.send().await?;
        self.finish().await
    }

    /// Executes a prepared statement with text parameters. Queries may be pipelined, and responses arrive in order.
    pub async fn send_query(&mut self, name: &str, parameters: &[&str]) -> Result<(), SourceError> {
        let write = |text: &&str, out: &mut BytesMut| {
            out.extend_from_slice(text.as_bytes());
            Ok(IsNull::No)
        };
        // "" is the unnamed portal, and 0 sets no limit on the rows.
        frontend::bind("", name, [TEXT], parameters, write, [BINARY], &mut self.out).map_err(|e| match e {
            frontend::BindError::Conversion(e) => encode_error(e),
            frontend::BindError::Serialization(e) => encode_error(e),
        })?;
        frontend::execute("", 0, &mut self.out).map_err(encode_error)?;
        frontend::sync(&mut self.out);

        self.send().await
    }

    /// Returns the next row, or `None` at the end of the response. After an error, the connection is unusable.
    pub async fn row(&mut self) -> Result<Option<Columns<'_>>, SourceError> {
        loop {
            let Some((tag, body)) = self.message() else {
                self.fill().await?;
                continue;
            };

            match tag {
                backend::DATA_ROW_TAG if body.len() >= COLUMN_COUNT_BYTES => {
                    return Ok(Some(Columns { rest: &self.buffer[body.start + COLUMN_COUNT_BYTES..body.end] }));
                }
                backend::READY_FOR_QUERY_TAG => return Ok(None),
                backend::ERROR_RESPONSE_TAG => return Err(parse_error_response(&self.buffer[body])),
                backend::PARSE_COMPLETE_TAG
                | backend::BIND_COMPLETE_TAG
                | backend::COMMAND_COMPLETE_TAG
                | backend::NOTICE_RESPONSE_TAG
                | backend::NOTIFICATION_RESPONSE_TAG
                | backend::PARAMETER_STATUS_TAG => {}
                other => return Err(unavailable(format!("PostgreSQL: unexpected message type {other}"))),
            }
        }
    }

    /// Discards the rest of the current response.
    pub async fn finish(&mut self) -> Result<(), SourceError> {
        while self.row().await?.is_some() {}
        Ok(())
    }

    /// Executes a statement that returns one row, and decodes the row with `read`.
    pub async fn query_one<T>(
        &mut self,
        name: &str,
        parameters: &[&str],
        read: impl FnOnce(Columns<'_>) -> T,
    ) -> Result<T, SourceError> {
        self.send_query(name, parameters).await?;
        let row =
            self.row().await?.ok_or_else(|| unavailable(format!("PostgreSQL: statement {name} returned no row")))?;
        let read = read(row);

        self.finish().await?;
        Ok(read)
    }

    /// Consumes the next message if it is fully buffered, and returns its tag and the range of its body.
    fn message(&mut self) -> Option<(u8, Range<usize>)> {
        let length = self.length()?;
        if self.unread.len() < length {
            return None;
        }

        let start = self.unread.start;
        self.unread.start += length;
        Some((self.buffer[start], start + HEADER_BYTES..start + length))
    }

    /// The length of the next message including its header, or `None` if the header is incomplete.
    fn length(&self) -> Option<usize> {
        let head = self.buffer[self.unread.clone()].first_chunk::<HEADER_BYTES>()?;
        let length = u32::from_be_bytes([head[1], head[2], head[3], head[4]]);
        // The length counts its own four bytes, but not the tag. An invalid smaller one is read as an empty body.
        Some(1 + (length as usize).max(HEADER_BYTES - 1))
    }

    /// Makes room for the next message and reads from the stream once.
    async fn fill(&mut self) -> Result<(), SourceError> {
        let needed = self.length().unwrap_or(HEADER_BYTES);
        if needed > MESSAGE_BYTES_MAX {
            return Err(unavailable(format!("PostgreSQL: invalid message length {needed}")));
        }

        if self.unread.is_empty() {
            self.unread = 0..0;
            if self.buffer.len() > BUFFER_BYTES && needed <= BUFFER_BYTES {
                self.buffer = vec![0; BUFFER_BYTES]; // shrink after a large row
            }
        } else if self.unread.start + needed > self.buffer.len() {
            self.buffer.copy_within(self.unread.clone(), 0);
            self.unread = 0..self.unread.len();
        }
        if needed > self.buffer.len() {
            self.buffer.resize(needed, 0);
        }

        let read = self.stream.read(&mut self.buffer[self.unread.end..]);
        match with_io_timeout("read events", read).await? {
            0 => Err(unavailable("PostgreSQL: could not read events: the server closed the connection")),
            n => {
                self.unread.end += n;
                Ok(())
            }
        }
    }

    async fn send(&mut self) -> Result<(), SourceError> {
        let stream = &mut self.stream;
        let out = &mut self.out;
        with_io_timeout("query events", async {
            stream.write_all_buf(out).await?;
            stream.flush().await
        })
        .await
    }
}

async fn with_io_timeout<T>(action: &str, work: impl Future<Output = io::Result<T>>) -> Result<T, SourceError> {
    match tokio::time::timeout(STATEMENT_TIMEOUT, work).await {
        Ok(done) => done.map_err(|e| unavailable(format!("PostgreSQL: could not {action}: {e}"))),
        Err(_) => Err(unavailable(format!("PostgreSQL: could not {action}: timed out after {STATEMENT_TIMEOUT:?}"))),
    }
}

fn encode_error(error: impl std::fmt::Display) -> SourceError {
    unavailable(format!("PostgreSQL: could not encode a statement: {error}"))
}

fn parse_error_response(body: &[u8]) -> SourceError {
    let (code, message) = code_and_message(body);
    server_error("read events", &code, &message)
}

/// Parses an error or a notice. Each field is a type byte and a NUL-terminated string, and a NUL ends the list.
pub(crate) fn code_and_message(body: &[u8]) -> (String, String) {
    let field = |kind: u8| {
        let mut fields = body.split(|byte| *byte == 0);
        let text = fields.find(|field| field.first() == Some(&kind)).map(|field| &field[1..]);
        String::from_utf8_lossy(text.unwrap_or_default()).into_owned()
    };
    (field(b'C'), field(b'M'))
}

/// The columns of a row from left to right, in binary format.
#[derive(Clone, Copy)]
pub struct Columns<'a> {
    rest: &'a [u8],
}

impl<'a> Columns<'a> {
    /// # Panics
    /// If no column is left, or the column is not a bigint.
    pub fn i64(&mut self) -> Option<i64> {
        self.next().expect("a column").map(|b| i64::from_be_bytes(b.try_into().expect("a bigint has eight bytes")))
    }

    /// # Panics
    /// If no column is left, or the column is not UTF-8.
    pub fn text(&mut self) -> Option<&'a str> {
        self.next().expect("a column").map(|text| std::str::from_utf8(text).expect("snapshots and ids are ASCII"))
    }
}

impl<'a> Iterator for Columns<'a> {
    /// `None` stands for SQL NULL.
    type Item = Option<&'a [u8]>;

    fn next(&mut self) -> Option<Option<&'a [u8]>> {
        let (length, rest) = self.rest.split_first_chunk::<4>()?;
        // A length of -1 means NULL.
        let Ok(length) = usize::try_from(i32::from_be_bytes(*length)) else {
            self.rest = rest;
            return Some(None);
        };

        let (column, rest) = rest.split_at_checked(length)?;
        self.rest = rest;
        Some(Some(column))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::Plain;
    use postbox_engine::SourceErrorKind;
    use proptest::sample::{Index, select};
    use proptest::{collection::vec, option, prelude::*};
    use tokio::io::DuplexStream;

    fn message(tag: u8, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len() + 4).unwrap();
        [&[tag], &length.to_be_bytes()[..], body].concat()
    }

    fn row(columns: &[Option<&[u8]>]) -> Vec<u8> {
        let mut body = u16::try_from(columns.len()).unwrap().to_be_bytes().to_vec();
        for column in columns {
            body.extend(column.map_or(-1, |c| i32::try_from(c.len()).unwrap()).to_be_bytes());
            body.extend(column.unwrap_or_default());
        }
        message(backend::DATA_ROW_TAG, &body)
    }

    fn wire() -> (Wire, DuplexStream) {
        let (client, server) = tokio::io::duplex(1 << 20);
        (Wire::new(Box::new(Plain(client))), server)
    }

    /// Sends a response in chunks of `chunk_size` bytes.
    async fn respond(mut server: DuplexStream, response: Vec<u8>, chunk_size: usize) {
        for chunk in response.chunks(chunk_size) {
            server.write_all(chunk).await.unwrap();
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn fragmented_rows_are_reassembled() {
        let large = vec![7; 3 * BUFFER_BYTES];
        // `filler` scales the cells. Tiny chunks split the headers, and get little data because each is a write of its
        // own. The other two cases exceed the buffer.
        for (chunk_size, filler) in [(1, 10), (5, 10), (1000, 5_000), (usize::MAX, 5_000)] {
            let mut all = message(backend::BIND_COMPLETE_TAG, &[]);
            let cells: Vec<Vec<u8>> = (0..40).map(|n| vec![n; n as usize * filler / 10]).collect();
            for cell in &cells {
                all.extend(message(backend::NOTICE_RESPONSE_TAG, b"\0"));
                all.extend(row(&[Some(cell), None, Some(&[])]));
            }
            if chunk_size > 5 {
                all.extend(row(&[Some(&large)]));
                all.extend(row(&[Some(b"after it")]));
            }
            all.extend(message(backend::COMMAND_COMPLETE_TAG, b"SELECT 1\0"));
            all.extend(message(backend::READY_FOR_QUERY_TAG, b"I"));

            let (mut wire, server) = wire();
            tokio::spawn(respond(server, all, chunk_size));

            for cell in &cells {
                let row = wire.row().await.unwrap().unwrap();
                assert_eq!(row.collect::<Vec<_>>(), [Some(&cell[..]), None, Some(&[])]);
            }
            if chunk_size > 5 {
                assert_eq!(wire.row().await.unwrap().unwrap().next(), Some(Some(&large[..])));
                assert_eq!(wire.row().await.unwrap().unwrap().next(), Some(Some(&b"after it"[..])));
            }
            assert!(wire.row().await.unwrap().is_none(), "the response ends");
        }
    }

    /// Reads a response to its end, and returns its rows and whether it ended normally.
    fn read_all(response: Vec<u8>, chunk_size: usize) -> (Vec<Vec<Option<Vec<u8>>>>, bool) {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(async {
            let (mut wire, server) = wire();
            tokio::spawn(respond(server, response, chunk_size));

            let mut rows = Vec::new();
            loop {
                match wire.row().await {
                    Ok(Some(row)) => rows.push(row.map(|column| column.map(<[u8]>::to_vec)).collect()),
                    end => return (rows, end.is_ok()),
                }
            }
        })
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn a_response_is_read_whole_or_fails(
            rows in vec(vec(option::of(vec(any::<u8>(), 0..20)), 0..4), 0..5),
            chunk_size in 1..40_usize,
            cut in any::<Index>(),
        ) {
            let encoded = rows.iter().flat_map(|columns| row(&Vec::from_iter(columns.iter().map(Option::as_deref))));
            let response = Vec::from_iter(encoded.chain(message(backend::READY_FOR_QUERY_TAG, b"I")));
            let (before_cut, ended) = read_all(response[..cut.index(response.len())].to_vec(), chunk_size);
            prop_assert!(!ended && rows.starts_with(&before_cut));
            prop_assert_eq!(read_all(response, chunk_size), (rows, true));
        }

        #[test]
        fn malformed_messages_never_end_a_response(
            // The tags are a row, an error, a notice, two completions and an unknown one. Only `Z` may end a response.
            messages in vec((select(&b"DDDENC2?"[..]), vec(prop_oneof![Just(0), Just(255), any::<u8>()], 0..12)), 0..5),
        ) {
            let response = messages.iter().flat_map(|(tag, body)| message(*tag, body)).collect();
            prop_assert!(!read_all(response, 7).1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_server_times_out() {
        let (mut wire, mut server) = wire();
        server.write_all(&row(&[Some(b"one")])).await.unwrap();
        assert!(wire.row().await.unwrap().is_some());

        let error = wire.finish().await.unwrap_err();
        assert!(error.message.contains("timed out after 60s"), "{error}");
    }

    #[tokio::test]
    async fn the_buffer_shrinks_after_a_large_row() {
        let (mut wire, server) = wire();
        let large = vec![7; 3 * BUFFER_BYTES];
        let small = row(&[Some(b"small")]);
        // The first chunk is exactly the large row, with its header (5), column count (2) and column length (4).
        tokio::spawn(respond(server, [row(&[Some(&large)]), small.clone(), small].concat(), 3 * BUFFER_BYTES + 11));

        for _ in 0..3 {
            wire.row().await.unwrap().unwrap();
        }

        assert_eq!(wire.buffer.len(), BUFFER_BYTES);
    }

    #[tokio::test]
    async fn bad_responses_are_classified() {
        let refused = message(backend::ERROR_RESPONSE_TAG, b"SERROR\0C42P01\0Mrelation \"x\" does not exist\0\0");
        let refused_message = "relation \"x\" does not exist (SQLSTATE 42P01); hint: postbox's tables are missing";
        for (response, kind, expected) in [
            (refused, SourceErrorKind::Refused, refused_message),
            (Vec::new(), SourceErrorKind::Unavailable, "closed the connection"),
            (row(&[None])[..6].to_vec(), SourceErrorKind::Unavailable, "closed the connection"),
            // An HTTP server's `TTP/` is read as a length of more than 1 GiB.
            (b"HTTP/1.1 400 Bad Request".to_vec(), SourceErrorKind::Unavailable, "invalid message length"),
            (message(b'?', b""), SourceErrorKind::Unavailable, "unexpected message type 63"),
        ] {
            let (mut wire, server) = wire();
            respond(server, response, usize::MAX).await;

            let error = wire.finish().await.unwrap_err();
            assert!(error.kind == kind && error.message.contains(expected), "{expected}: {error}");
        }
    }
}
