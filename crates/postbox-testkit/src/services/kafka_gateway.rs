//! A proxy in front of a broker's SASL_PLAINTEXT listener that records OAUTHBEARER logins.
//!
//! Apache Kafka cannot validate an Amazon MSK token, so the proxy replaces it with an unsecured JWT. The proxy does not
//! verify the signature.

use super::kafka_token_endpoint::unsecured_jwt;
use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::path::Path;

const SASL_AUTHENTICATE: [u8; 2] = 36_u16.to_be_bytes();
/// A file with one line of JSON per login, which test processes read.
const LOGINS: &str = "logins.jsonl";

/// What a client sent to authenticate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Login {
    /// The decoded token: the claims of a JWT, or the presigned URL of an MSK token.
    pub token: String,
    /// The SASL extensions, as `name=value`.
    pub extensions: Vec<String>,
}

/// Serves until the process exits, and records the logins in `folder`.
pub(super) fn start(port: u16, broker_port: u16, folder: &Path) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    let logins = File::options().create(true).append(true).open(folder.join(LOGINS))?;

    std::thread::spawn(move || {
        std::thread::scope(|scope| {
            for client in listener.incoming().flatten() {
                scope.spawn(|| serve(client, broker_port, &logins));
            }
        });
    });
    Ok(())
}

/// The logins that the gateway with this folder has recorded.
pub(super) fn logins(folder: &Path) -> Vec<Login> {
    let text = fs::read_to_string(folder.join(LOGINS)).expect("the gateway creates the file");
    // The gateway may still be writing the last line.
    let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    complete.map(|line| serde_json::from_str(line).expect("each line is a login")).collect()
}

fn serve(mut client: TcpStream, broker_port: u16, mut logins: &File) -> io::Result<()> {
    let mut broker = TcpStream::connect((Ipv4Addr::LOCALHOST, broker_port))?;
    let mut from_broker = broker.try_clone()?;
    let mut to_client = client.try_clone()?;
    std::thread::spawn(move || {
        let _ = io::copy(&mut from_broker, &mut to_client);
        to_client.shutdown(Shutdown::Both)
    });

    while let Ok(mut request) = read_frame(&mut client) {
        if let Some((login, forwarded)) = intercept(&request) {
            logins.write_all((serde_json::to_string(&login)? + "\n").as_bytes())?;
            request = forwarded;
        }
        broker.write_all(&with_length(&request))?;
    }
    broker.shutdown(Shutdown::Both)
}

fn read_frame(from: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    from.read_exact(&mut frame)?;
    Ok(frame)
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).expect("a Kafka frame is under 4 GB").to_be_bytes(), bytes].concat()
}

/// Parses a SaslAuthenticate request of version 0 or 1. Returns the login and the request to forward.
fn intercept(request: &[u8]) -> Option<(Login, Vec<u8>)> {
    // The header has the API key (2 bytes), the version (2), the correlation id (4), the client id's length (2) and the
    // client id. The body has the message's length (4) and the message.
    let client_id_length = request.strip_prefix(&SASL_AUTHENTICATE)?.get(6..8)?.try_into().ok()?;
    let (header, body) = request.split_at_checked(10 + usize::from(u16::from_be_bytes(client_id_length)))?;
    let message = std::str::from_utf8(body.get(4..)?).ok()?;

    // In RFC 7628, the byte 1 separates the fields: a GS2 header, the token, and then the extensions.
    let mut fields = message.split('\u{1}').skip(1).filter(|field| !field.is_empty());
    let sent = fields.next()?.strip_prefix("auth=Bearer ")?;
    // A JWT has its claims in the second of three parts. An MSK token has only one part.
    let encoded = sent.split('.').nth(1).unwrap_or(sent);
    let token = String::from_utf8(URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()?;

    let is_msk = token.starts_with("https://kafka.");
    // `admin` is the JWT's subject, which Kafka takes as the user, and `msk` is the token's id.
    let forwarded = if is_msk { message.replace(sent, &unsecured_jwt("admin", "msk")) } else { message.into() };
    let login = Login { token, extensions: fields.map(String::from).collect() };
    Some((login, [header, &with_length(forwarded.as_bytes())].concat()))
}
