//! Minimal blocking clients for the PostgreSQL and Kafka wire protocols. They probe readiness and set up databases and
//! topics without a driver. The code under test never uses them.

use anyhow::{Context, Result, bail, ensure};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

/// A server that takes longer to answer a probe counts as not ready.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// This only ends a statement that hangs. Tests insert hundreds of megabytes, which takes minutes on a busy machine.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(600);

/// Version 3.0 of PostgreSQL's protocol.
const POSTGRES_PROTOCOL: u32 = 3 << 16;

// The types of PostgreSQL's messages.
const QUERY: u8 = b'Q';
const DATA_ROW: u8 = b'D';
const ERROR_RESPONSE: u8 = b'E';
const READY_FOR_QUERY: u8 = b'Z';

// The API keys of Kafka's requests.
const LIST_OFFSETS: u16 = 2;
const METADATA: u16 = 3;
const SASL_HANDSHAKE: u16 = 17;
const CREATE_TOPICS: u16 = 19;
const CREATE_ACLS: u16 = 30;
const SASL_AUTHENTICATE: u16 = 36;

fn connect(port: u16) -> Result<TcpStream> {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn read_vec(from: &mut impl Read, n: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; n];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Runs one simple query as `postgres`, without a password; returns its rows as text.
///
/// # Errors
/// Returns a connection error, or the server's SQLSTATE and message.
pub fn postgres(port: u16, database: &str, sql: &str) -> Result<Vec<Vec<Option<String>>>> {
    let mut stream = connect(port)?;

    let startup = format!("user\0postgres\0database\0{database}\0client_encoding\0UTF8\0\0");
    // A message's length includes its own four bytes. Here it also covers the four of the protocol version.
    let mut packet = u32::try_from(startup.len() + 8)?.to_be_bytes().to_vec();
    packet.extend_from_slice(&POSTGRES_PROTOCOL.to_be_bytes());
    packet.extend_from_slice(startup.as_bytes());

    // No password is exchanged, so the query can follow at once. Its length includes the terminating zero byte.
    packet.push(QUERY);
    packet.extend_from_slice(&u32::try_from(sql.len() + 5)?.to_be_bytes());
    packet.extend_from_slice(sql.as_bytes());
    packet.push(0);
    stream.write_all(&packet)?;

    let mut rows = Vec::new();
    let mut error = None;
    let mut ready = 0;
    // The server sends ReadyForQuery twice: after startup and after the query.
    while ready < 2 {
        // The header is a type byte and the length.
        let head = match read_vec(&mut stream, 5) {
            Ok(head) => head,
            Err(_) if error.is_some() => break, // the server rejected the startup and closed the connection
            Err(e) => return Err(e.context(format!("PostgreSQL did not answer (in: {sql})"))),
        };
        let length = u32::from_be_bytes(head[1..5].try_into()?) as usize;
        let body = read_vec(&mut stream, length - 4)?;

        match head[0] {
            DATA_ROW => rows.push(data_row(&body)?),
            ERROR_RESPONSE => error = Some(error_text(&body)),
            READY_FOR_QUERY => {
                ready += 1;
                stream.set_read_timeout(Some(STATEMENT_TIMEOUT))?;
            }
            _ => {}
        }
    }

    match error {
        Some(text) => bail!("{text} (in: {sql})"),
        None => Ok(rows),
    }
}

fn data_row(body: &[u8]) -> Result<Vec<Option<String>>> {
    let (count, mut rest) = body.split_at_checked(2).context("truncated DataRow message")?;
    let count = u16::from_be_bytes(count.try_into()?);

    let mut row = Vec::new();
    for _ in 0..count {
        let length = i32::from_be_bytes(read_vec(&mut rest, 4)?.try_into().expect("four bytes were asked for"));
        row.push(match usize::try_from(length) {
            Ok(n) => Some(String::from_utf8(read_vec(&mut rest, n)?)?),
            Err(_) => None, // -1: NULL
        });
    }
    Ok(row)
}

/// SQLSTATE and message of an ErrorResponse.
fn error_text(body: &[u8]) -> String {
    let fields = body.split(|b| *b == 0).filter_map(|f| f.split_first());
    let wanted = fields.filter(|(kind, _)| matches!(kind, b'C' | b'M'));
    wanted.map(|(_, text)| String::from_utf8_lossy(text)).collect::<Vec<_>>().join(" ")
}

/// One connection to a Kafka broker.
pub(super) struct KafkaWire(TcpStream);

impl KafkaWire {
    /// `login`: user and password for SASL/PLAIN.
    pub(super) fn connect(port: u16, login: Option<(&str, &str)>) -> Result<KafkaWire> {
        let mut wire = KafkaWire(connect(port)?);
        if let Some((user, password)) = login {
            let mut body = Vec::new();
            write_string(&mut body, "PLAIN");
            let response = wire.request(SASL_HANDSHAKE, 1, &body)?;
            // Both SASL responses begin with a two-byte error code, which is zero on success.
            ensure!(response.starts_with(&[0, 0]), "the broker does not offer SASL/PLAIN");

            let token = format!("\0{user}\0{password}");
            let mut body = u32::try_from(token.len())?.to_be_bytes().to_vec();
            body.extend_from_slice(token.as_bytes());
            let response = wire.request(SASL_AUTHENTICATE, 0, &body)?;
            ensure!(response.starts_with(&[0, 0]), "SASL authentication failed for user {user}");
        }
        Ok(wire)
    }

    /// Returns the brokers in the cluster metadata as "host:port". Fails if there is no controller yet.
    pub(super) fn brokers(&mut self) -> Result<Vec<String>> {
        let response = self.request(METADATA, 1, &0_u32.to_be_bytes())?; // for no topics
        let mut rest = &response[..];

        let mut brokers = Vec::new();
        for _ in 0..read_i32(&mut rest)? {
            read_i32(&mut rest)?; // node
            let host = read_string(&mut rest)?;
            brokers.push(format!("{host}:{}", read_i32(&mut rest)?));
            read_string(&mut rest)?; // rack
        }

        ensure!(read_i32(&mut rest)? >= 0, "no controller yet");
        Ok(brokers)
    }

    /// Creates a topic and waits for the broker to confirm it.
    pub(super) fn create_topic(
        &mut self,
        name: &str,
        partitions: u32,
        replicas: u16,
        settings: &[(&str, &str)],
    ) -> Result<()> {
        let mut body = 1_u32.to_be_bytes().to_vec(); // one topic
        write_string(&mut body, name);
        body.extend_from_slice(&partitions.to_be_bytes());
        body.extend_from_slice(&replicas.to_be_bytes());
        body.extend_from_slice(&0_u32.to_be_bytes()); // no manual replica assignments
        body.extend_from_slice(&u32::try_from(settings.len())?.to_be_bytes());
        for (key, value) in settings {
            write_string(&mut body, key);
            write_string(&mut body, value);
        }
        body.extend_from_slice(&30_000_u32.to_be_bytes()); // time-out, ms
        body.push(0); // validate_only = false

        let response = self.request(CREATE_TOPICS, 2, &body)?;
        let mut rest = response.get(8..).context("truncated Kafka response")?; // throttle time, one topic
        read_string(&mut rest)?;
        let code = i16::from_be_bytes(read_vec(&mut rest, 2)?.try_into().expect("two bytes were asked for"));
        ensure!(code == 0, "cannot create topic {name}: error {code}");
        Ok(())
    }

    /// Whether this broker serves the partition as its leader.
    pub(super) fn leads(&mut self, topic: &str, partition: u32) -> Result<bool> {
        let mut body = (-1_i32).to_be_bytes().to_vec(); // a client, not a replica
        body.extend_from_slice(&1_u32.to_be_bytes()); // one topic
        write_string(&mut body, topic);
        body.extend_from_slice(&1_u32.to_be_bytes()); // one partition
        body.extend_from_slice(&partition.to_be_bytes());
        body.extend_from_slice(&(-1_i64).to_be_bytes()); // the latest offset

        // Only the leader answers a client's request for offsets without an error.
        let response = self.request(LIST_OFFSETS, 1, &body)?;
        let mut rest = response.get(4..).context("truncated Kafka response")?; // one topic
        read_string(&mut rest)?;
        let code = rest.get(8..10).context("truncated Kafka response")?; // after the count and the partition
        Ok(code == [0, 0])
    }

    /// Grants `user` the Describe permission on a topic, or Write (which implies Describe) if `write` is set.
    pub(super) fn allow(&mut self, user: &str, topic: &str, write: bool) -> Result<()> {
        let mut body = 1_u32.to_be_bytes().to_vec(); // one ACL
        body.push(2); // resource type: topic
        write_string(&mut body, topic);
        body.push(3); // pattern type: literal
        write_string(&mut body, &format!("User:{user}"));
        write_string(&mut body, "*"); // from any host
        body.extend_from_slice(&[if write { 4 } else { 8 }, 3]); // operation: Write or Describe; permission: Allow

        let response = self.request(CREATE_ACLS, 1, &body)?;
        let code = response.get(8..10).context("truncated Kafka response")?; // skips throttle time and count
        ensure!(code == [0, 0], "cannot grant {user} access to topic {topic}: error {code:?}");
        Ok(())
    }

    /// Sends a request in the given version of its API, and returns the response without its leading correlation id.
    fn request(&mut self, api: u16, version: u16, body: &[u8]) -> Result<Vec<u8>> {
        let mut request = Vec::new();
        request.extend_from_slice(&api.to_be_bytes());
        request.extend_from_slice(&version.to_be_bytes());
        request.extend_from_slice(&7_u32.to_be_bytes()); // correlation id, constant because requests never overlap
        write_string(&mut request, "postbox-testkit");
        request.extend_from_slice(body);

        self.0.write_all(&u32::try_from(request.len())?.to_be_bytes())?;
        self.0.write_all(&request)?;

        let length = read_i32(&mut self.0)?;
        let response = read_vec(&mut self.0, length.try_into()?)?;
        Ok(response.get(4..).context("truncated Kafka response")?.to_vec())
    }
}

fn write_string(into: &mut Vec<u8>, text: &str) {
    into.extend_from_slice(&u16::try_from(text.len()).expect("a Kafka string is under 64 KiB").to_be_bytes());
    into.extend_from_slice(text.as_bytes());
}

fn read_i32(from: &mut impl Read) -> Result<i32> {
    Ok(i32::from_be_bytes(read_vec(from, 4)?.try_into().expect("four bytes were asked for")))
}

/// Reads a nullable string. Null becomes the empty string.
fn read_string(from: &mut impl Read) -> Result<String> {
    let length = i16::from_be_bytes(read_vec(from, 2)?.try_into().expect("two bytes were asked for"));
    Ok(String::from_utf8(read_vec(from, usize::try_from(length).unwrap_or_default())?)?)
}
