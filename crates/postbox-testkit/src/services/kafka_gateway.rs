//! A proxy in front of a broker's SASL_PLAINTEXT listener that records OAUTHBEARER logins.
//!
//! Apache Kafka cannot validate an Amazon MSK token, so the proxy replaces it with an unsecured JWT. The proxy does not
//! verify the signature.

use super::kafka_token_endpoint::unsecured_jwt;
use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};

const SASL_AUTHENTICATE: [u8; 2] = 36_u16.to_be_bytes();

/// What a client sent to authenticate.
#[derive(Clone, Debug)]
pub struct Login {
    /// The decoded token: the claims of a JWT, or the presigned URL of an MSK token.
    pub token: String,
    /// The SASL extensions, as `name=value`.
    pub extensions: Vec<String>,
}

pub(super) struct Gateway {
    pub(super) port: u16,
    logins: Arc<Mutex<Vec<Login>>>,
}

impl Gateway {
    /// Serves until the process exits.
    pub(super) fn start(broker_port: u16) -> Result<Gateway> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let gateway = Gateway { port: listener.local_addr()?.port(), logins: Arc::default() };
        let logins = gateway.logins.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let logins = logins.clone();
                std::thread::spawn(move || serve(client, broker_port, &logins));
            }
        });
        Ok(gateway)
    }

    pub(super) fn logins(&self) -> Vec<Login> {
        self.logins.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn serve(mut client: TcpStream, broker_port: u16, logins: &Mutex<Vec<Login>>) -> io::Result<()> {
    let mut broker = TcpStream::connect((Ipv4Addr::LOCALHOST, broker_port))?;
    let (mut from_broker, mut to_client) = (broker.try_clone()?, client.try_clone()?);
    std::thread::spawn(move || {
        let _ = io::copy(&mut from_broker, &mut to_client);
        to_client.shutdown(Shutdown::Both)
    });
    while let Ok(mut request) = read_frame(&mut client) {
        if let Some((login, forwarded)) = intercept(&request) {
            logins.lock().unwrap_or_else(PoisonError::into_inner).push(login);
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
    // The header has the API key, the version, the correlation id and the client id.
    let client_id_length = request.strip_prefix(&SASL_AUTHENTICATE)?.get(6..8)?.try_into().ok()?;
    let (header, body) = request.split_at_checked(10 + usize::from(u16::from_be_bytes(client_id_length)))?;
    let message = std::str::from_utf8(body.get(4..)?).ok()?;
    let mut fields = message.split('\u{1}').skip(1).filter(|field| !field.is_empty());
    let sent = fields.next()?.strip_prefix("auth=Bearer ")?;
    let token = String::from_utf8(URL_SAFE_NO_PAD.decode(sent.split('.').nth(1).unwrap_or(sent)).ok()?).ok()?;
    let is_msk = token.starts_with("https://kafka.");
    let forwarded = if is_msk { message.replace(sent, &unsecured_jwt("admin", "msk")) } else { message.into() };
    let login = Login { token, extensions: fields.map(String::from).collect() };
    Some((login, [header, &with_length(forwarded.as_bytes())].concat()))
}
