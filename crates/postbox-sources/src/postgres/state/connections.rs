//! What the relays of one process share on one database: their name there, the connection for held events and membership, that of
//! retention, whose looks may be slow, and the one that listens. So a stream costs two connections for each shard, and the process three more; and
//! one more while a shard learns which keys are in trouble.

use super::lease;
use crate::postgres::connection::listener::{Listener, Subscription};
use crate::postgres::connection::session::{Role, Session, connect};
use crate::postgres::connection::shared::SharedSession;
use crate::postgres::options::PostgresOptions;
use postbox_engine::SourceError;
use std::sync::{Arc, Mutex, PoisonError, Weak};

pub(crate) struct RelayConnections {
    url: String,
    listen_url: Option<String>,
    schema: String,
    /// Unlike any other process's, also where two relays have the same name.
    pub(crate) owner: String,
    state_session: SharedSession,
    retention: SharedSession,
    listener: Mutex<Weak<Listener>>,
}

impl RelayConnections {
    /// Connects to nothing yet.
    pub(crate) fn new(options: &PostgresOptions) -> Arc<RelayConnections> {
        let random = uuid::Uuid::now_v7().simple().to_string();
        Arc::new(RelayConnections {
            url: options.url.clone(),
            listen_url: options.listen_url.clone(),
            schema: options.schema.clone(),
            owner: format!("{} {}", options.relay, &random[20..]),
            state_session: SharedSession::new(Role::State),
            retention: SharedSession::new(Role::Retention),
            listener: Mutex::default(),
        })
    }

    /// Whether a stream with these options can share it.
    pub(crate) fn matches(&self, options: &PostgresOptions) -> bool {
        self.url == options.url && self.listen_url == options.listen_url && self.schema == options.schema
    }

    /// The connection for held events and membership.
    pub(crate) async fn state_session(&self) -> Result<Arc<Session>, SourceError> {
        self.state_session.get(&self.url).await
    }

    /// That one gave no answer: the next who asks gets another.
    pub(crate) async fn discard_state_session(&self, state_session: &Arc<Session>) {
        self.state_session.discard(state_session).await;
    }

    /// The connection for held events, or for retention, if it leads to where the lease is.
    pub(crate) async fn verified_session(
        &self,
        role: Role,
        settler: i32,
        options: &PostgresOptions,
        epoch: i64,
    ) -> Result<Arc<Session>, SourceError> {
        let shared = if role == Role::Retention { &self.retention } else { &self.state_session };
        let session = shared.get(&self.url).await?;
        match lease::require_same_server(&session, settler, options, &self.owner, epoch).await {
            Ok(()) => Ok(session),
            Err(error) => {
                shared.discard(&session).await;
                Err(error)
            }
        }
    }

    /// A connection for one question that may take minutes: on a shared one, others would wait for it. `None`: there is no more to
    /// be had.
    pub(crate) async fn loader_session(
        &self,
        settler: i32,
        options: &PostgresOptions,
        epoch: i64,
    ) -> Result<Option<Session>, SourceError> {
        let Ok(session) = connect(&self.url, Role::Loader, |_| ()).await else { return Ok(None) };
        lease::require_same_server(&session, settler, options, &self.owner, epoch).await?;
        Ok(Some(session))
    }

    /// What wakes one reader. All listen on one connection, as long as one of them does.
    pub(crate) fn subscribe(&self) -> Arc<Subscription> {
        let mut listener = self.listener.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = listener.upgrade().unwrap_or_else(|| {
            let url = self.listen_url.as_ref().unwrap_or(&self.url);
            Listener::start(url.clone(), self.schema.clone())
        });
        *listener = Arc::downgrade(&shared);
        Subscription::new(shared)
    }
}
