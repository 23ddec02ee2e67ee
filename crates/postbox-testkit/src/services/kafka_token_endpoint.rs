//! An OAuth 2.0 token endpoint on 127.0.0.1 that issues unsecured JWTs for the client credentials grant.

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::json;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

/// A running endpoint with one client. It serves until the process exits.
pub struct TokenEndpoint {
    port: u16,
    state: Arc<Mutex<State>>,
}

struct State {
    client_id: String,
    secret: String,
    expires_in: u64,
    issued: u32,
    refused: u32,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl TokenEndpoint {
    /// Starts an endpoint whose tokens have `client_id` as their subject. Responses announce a lifetime of `expires_in`
    /// seconds. Brokers accept the tokens for an hour, so a slow machine cannot fail a test.
    ///
    /// # Errors
    /// Fails if the operating system cannot bind a port.
    pub fn start(client_id: &str, secret: &str, expires_in: u64) -> Result<TokenEndpoint> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let state = State { client_id: client_id.into(), secret: secret.into(), expires_in, issued: 0, refused: 0 };
        let endpoint = TokenEndpoint { port: listener.local_addr()?.port(), state: Arc::new(Mutex::new(state)) };

        let port = endpoint.port;
        let state = endpoint.state.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let _ = serve(client, port, &state); // a client reports its own broken connection
            }
        });
        Ok(endpoint)
    }

    /// The value for `token_url`.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}/token", self.port)
    }

    /// Text that occurs in the claims of this endpoint's tokens, and of no others.
    pub fn token_marker(&self) -> String {
        format!("endpoint-{}-", self.port)
    }

    /// Replaces the secret that the endpoint accepts.
    pub fn set_secret(&self, secret: &str) {
        lock(&self.state).secret = secret.into();
    }

    /// The number of tokens issued so far.
    pub fn issued(&self) -> u32 {
        lock(&self.state).issued
    }

    /// The number of requests refused so far.
    pub fn refused(&self) -> u32 {
        lock(&self.state).refused
    }
}

/// A JWT without a signature that is valid for an hour. `id` tells tokens apart.
pub(super) fn unsecured_jwt(subject: &str, id: &str) -> String {
    let claims = json!({"sub": subject, "jti": id, "exp": UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() + 3_600});
    format!("{}.{}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#), URL_SAFE_NO_PAD.encode(claims.to_string()))
}

fn serve(mut client: TcpStream, port: u16, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(&client);
    let head: Vec<String> = reader.by_ref().lines().map_while(io::Result::ok).take_while(|l| !l.is_empty()).collect();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let content_length: u64 = header("content-length").and_then(|n| n.parse().ok()).unwrap_or(0);
    let mut form = String::new();
    reader.take(content_length).read_to_string(&mut form)?;

    let field = |name: &str| form.split('&').find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
    let basic = header("authorization").and_then(|value| STANDARD.decode(value.strip_prefix("Basic ")?).ok());
    let credentials = match basic {
        Some(basic) => String::from_utf8_lossy(&basic).into_owned(),
        None => [field("client_id"), field("client_secret")].map(Option::unwrap_or_default).join(":"),
    };

    let is_token_request = head.first().is_some_and(|line| line.starts_with("POST /token "));
    let is_form = header("content-type") == Some("application/x-www-form-urlencoded");
    let is_grant = is_token_request && is_form && field("grant_type") == Some("client_credentials");

    let mut state = lock(state);
    // OAuth 2.0 form-encodes the id and the secret even in a Basic header, so one comparison serves both ways to send them.
    let expected = format!("{}:{}", form_encode(&state.client_id), form_encode(&state.secret));
    let (status, body) = if is_grant && credentials == expected {
        state.issued += 1;
        let token = unsecured_jwt(&state.client_id, &format!("endpoint-{port}-{}", state.issued));
        (200, json!({"access_token": token, "token_type": "Bearer", "expires_in": state.expires_in}))
    } else {
        state.refused += 1;
        // Echoes the secret like a careless provider, so that tests can check that it stays out of errors.
        (401, json!({"error": "invalid_client", "error_description": format!("unknown credentials {credentials}")}))
    };

    let body = body.to_string();
    write!(client, "HTTP/1.1 {status} X\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len())
}

fn form_encode(text: &str) -> String {
    let encode = |byte: u8| match byte {
        b' ' => "+".into(),
        _ if byte.is_ascii_alphanumeric() || b"*-._".contains(&byte) => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}
