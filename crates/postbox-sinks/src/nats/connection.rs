//! Connects to NATS, and sends requests in bulk.
//!
//! NATS reports a forbidden subject on the connection instead of replying. Requests therefore watch the connection's
//! events too, or a missing permission would look like a timeout.
//!
//! The error `rejected` fails the event for good. `held` delays the event while other aggregates continue. `unavailable`
//! pauses all sending. `unknown` pauses all sending and then resends a message that may have arrived.

use crate::link::Endpoint;
use crate::outcome::{held, rejected, unavailable, unknown};
use async_nats::client::PublishErrorKind;
use async_nats::{Client, ConnectErrorKind, ConnectOptions, Event, HeaderMap, ServerAddr, ServerError, StatusCode};
use async_nats::{Subscriber, connection::State};
use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use postbox_engine::SendError;
use secrecy::{ExposeSecret, SecretString};
use std::path::PathBuf;
use tokio::sync::broadcast;

/// Enough for one permission error per message of a batch.
const EVENTS_MAX: usize = 1024;

pub(super) enum Login {
    Anonymous,
    Password { user: SecretString, password: SecretString },
    Token(SecretString),
    Credentials(PathBuf),
}

impl Login {
    pub(super) fn options(&self) -> Result<ConnectOptions, String> {
        let text = |secret: &SecretString| secret.expose_secret().to_owned();
        match self {
            Login::Anonymous => Ok(ConnectOptions::new()),
            Login::Password { user, password } => {
                Ok(ConnectOptions::with_user_and_password(text(user), text(password)))
            }
            Login::Token(token) => Ok(ConnectOptions::with_token(text(token))),
            Login::Credentials(file) => postbox_input::text::read(file)
                .and_then(|text| ConnectOptions::with_credentials(&text))
                .map_err(|error| {
                    format!(
                        "cannot use `credentials_file` {}: {error}; hint: give a user's .creds file",
                        file.display()
                    )
                }),
        }
    }
}

pub(super) struct Servers {
    pub(super) addresses: Vec<ServerAddr>,
    pub(super) login: Login,
    pub(super) tls: Option<rustls::ClientConfig>,
    pub(super) domain: Option<String>,
}

#[async_trait]
impl Endpoint for Servers {
    type Connection = Connection;

    fn name(&self) -> String {
        let addresses = self.addresses.iter().map(|address| format!("{}:{}", address.host(), address.port()));
        format!("NATS at {}", Vec::from_iter(addresses).join(", "))
    }

    async fn connect(&self) -> Result<Connection, String> {
        let (events, _) = broadcast::channel(EVENTS_MAX);
        let sender = events.clone();

        // The sink's `link` module reconnects instead of the client, which would buffer messages meanwhile. This limit
        // cannot be zero, and also counts each server that the first connection tries.
        let attempts = self.addresses.len();
        let mut options = self.login.options()?.name("postbox").max_reconnects(attempts).event_callback(move |event| {
            let _ = sender.send(event); // fails only if no request is waiting
            std::future::ready(())
        });
        if let Some(tls) = &self.tls {
            options = options.require_tls(true).tls_client_config(tls.clone());
        }

        let client = options.connect(&self.addresses[..]).await.map_err(|error| {
            let hint = match error.kind() {
                ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => "check the credentials",
                _ => "check `url`, the TLS options and that the server is running",
            };
            format!("{error}; hint: {hint}")
        })?;
        Ok(Connection { client, events, domain: self.domain.clone() })
    }

    fn is_closed(connection: &Connection) -> bool {
        connection.client.connection_state() == State::Disconnected
    }
}

pub(super) struct Connection {
    pub(super) client: Client,
    events: broadcast::Sender<Event>,
    /// The JetStream domain that queries go to, unless it is the server's own.
    pub(super) domain: Option<String>,
}

pub(super) struct Request<'a> {
    pub(super) subject: &'a str,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

#[derive(Clone)]
pub(super) enum Reply {
    Body(Bytes),
    /// Nothing is subscribed to the subject.
    NoResponders,
    Error(SendError),
}

/// Requests that were sent together. Their replies arrive on one inbox, whose last token is the request's index.
pub(super) struct Requests<'a> {
    subjects: Vec<&'a str>,
    replies: Vec<Option<Reply>>,
    /// The subscription for the replies. `None` if subscribing failed or the connection was lost.
    inbox: Option<Subscriber>,
    events: broadcast::Receiver<Event>,
}

impl Connection {
    pub(super) fn api_prefix(&self) -> String {
        self.domain.as_ref().map_or("$JS.API".into(), |domain| format!("$JS.{domain}.API"))
    }

    /// Returns a future that completes when the connection is next lost.
    /// It also completes if it has missed events, because one of them may have been that loss.
    pub(super) fn interruption(&self) -> impl Future<Output = ()> + use<> {
        let mut events = self.events.subscribe();
        async move { while !matches!(events.recv().await, Ok(Event::Disconnected | Event::Closed) | Err(_)) {} }
    }

    pub(super) fn jetstream(&self) -> async_nats::jetstream::Context {
        async_nats::jetstream::with_prefix(self.client.clone(), &self.api_prefix())
    }

    /// Sends the valid requests. An invalid one has its error as the reply.
    pub(super) async fn request<'a>(
        &self,
        requests: impl Iterator<Item = Result<Request<'a>, SendError>>,
    ) -> Requests<'a> {
        // Both subscriptions precede the first request, so that no reply or permission error is missed.
        let prefix = self.client.new_inbox();
        let events = self.events.subscribe();
        let inbox = self.client.subscribe(format!("{prefix}.*")).await.ok();

        let mut sent = Requests { subjects: Vec::new(), replies: Vec::new(), inbox, events };
        for (index, request) in requests.enumerate() {
            sent.subjects.push(request.as_ref().map_or("", |request| request.subject));
            let published = match request {
                Ok(request) => self.publish(request, format!("{prefix}.{index}")).await,
                Err(error) => Err(error),
            };
            sent.replies.push(published.err().map(Reply::Error));
        }
        sent
    }

    async fn publish(&self, Request { subject, headers, body }: Request<'_>, reply: String) -> Result<(), SendError> {
        let bytes = body.len();
        let published = self.client.publish_with_reply_and_headers(subject.to_owned(), reply, headers, body).await;

        published.map_err(|error| match error.kind() {
            PublishErrorKind::MaxPayloadExceeded => rejected(format!(
                "the body of {bytes} bytes and its headers exceed the server's max_payload of {}; hint: raise that \
                 limit, then retry the event",
                self.client.max_payload()
            )),
            _ => connection_lost(),
        })
    }
}

impl Requests<'_> {
    /// One entry per request. `None` is still unanswered.
    pub(super) fn replies(&self) -> &[Option<Reply>] {
        &self.replies
    }

    /// Waits until every request has a reply. Cancel-safe.
    pub(super) async fn wait(&mut self) {
        let mut first_unanswered = 0;
        while let Some(offset) = self.replies[first_unanswered..].iter().position(Option::is_none) {
            first_unanswered += offset;
            let Some(inbox) = &mut self.inbox else { return self.refuse_all(&connection_lost()) };

            tokio::select! {
                biased; // replies that have arrived count, whatever happened afterwards
                message = inbox.next() => match message {
                    Some(message) => self.record(message),
                    None => self.inbox = None,
                },
                event = self.events.recv() => match event {
                    Ok(Event::Disconnected | Event::Closed) => self.inbox = None,
                    Ok(Event::ServerError(ServerError::Other(text))) => self.record_violation(&text),
                    Err(broadcast::error::RecvError::Closed) => self.inbox = None,
                    Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => {}
                },
            }
        }
    }

    fn record(&mut self, message: async_nats::Message) {
        let index = message.subject.rsplit('.').next().and_then(|index| index.parse::<usize>().ok());
        if let Some(reply @ None) = index.and_then(|index| self.replies.get_mut(index)) {
            let has_no_responders = message.status == Some(StatusCode::NO_RESPONDERS);
            *reply = Some(if has_no_responders { Reply::NoResponders } else { Reply::Body(message.payload) });
        }
    }

    /// Fails the requests that a permission error applies to. This parses the error's text, because NATS sends no code.
    fn record_violation(&mut self, text: &str) {
        if let Some(quoted) = text.strip_prefix("Permissions Violation for Publish to ") {
            let subject = quoted.split('"').nth(1).unwrap_or_default();
            let text = format!("the user may not publish to {subject:?}; hint: allow it in the user's permissions");
            // Other subjects may be allowed, so only these events wait. Without replies, however, no send can be confirmed.
            self.refuse(subject, &held(text));
        } else if text.starts_with("Permissions Violation for Subscription") {
            self.refuse_all(&unavailable("the user cannot receive replies; hint: allow it to subscribe to _INBOX.>"));
        }
    }

    /// Fails the requests for this subject that nothing has replied to.
    /// That includes `NoResponders`, which the sink replaces once a lookup has shown that the subject has no stream.
    pub(super) fn refuse(&mut self, subject: &str, error: &SendError) {
        for (reply, _) in self.replies.iter_mut().zip(&self.subjects).filter(|(_, to)| **to == subject) {
            if matches!(reply, None | Some(Reply::NoResponders)) {
                *reply = Some(Reply::Error(error.clone()));
            }
        }
    }

    fn refuse_all(&mut self, error: &SendError) {
        for reply in self.replies.iter_mut().filter(|reply| reply.is_none()) {
            *reply = Some(Reply::Error(error.clone()));
        }
    }
}

fn connection_lost() -> SendError {
    unknown("the connection to NATS was lost; hint: check the network and the server's log")
}
