//! A connection that several tasks share, and that is reopened on demand after it is lost.

use super::session::{Role, Session, connect};
use postbox_engine::SourceError;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// A connection for many, made anew when it is lost.
pub(crate) struct SharedSession {
    role: Role,
    session: tokio::sync::Mutex<Weak<Session>>,
    /// The look who else lives goes on without a lease; retention ends with the last one, and its connection with it.
    pinned: Mutex<Option<Arc<Session>>>,
}

impl SharedSession {
    pub(crate) fn new(role: Role) -> SharedSession {
        SharedSession { role, session: tokio::sync::Mutex::default(), pinned: Mutex::default() }
    }

    pub(crate) async fn get(&self, url: &str) -> Result<Arc<Session>, SourceError> {
        let mut shared = self.session.lock().await;
        if let Some(session) = shared.upgrade().filter(|session| !session.is_closed()) {
            return Ok(session);
        }
        let session = Arc::new(connect(url, self.role, |_| ()).await?);
        *shared = Arc::downgrade(&session);
        self.pin((self.role != Role::Retention).then(|| session.clone()));
        Ok(session)
    }

    /// The next who asks gets another one, unless that has happened.
    pub(crate) async fn discard(&self, session: &Arc<Session>) {
        let mut shared = self.session.lock().await;
        if shared.ptr_eq(&Arc::downgrade(session)) {
            *shared = Weak::new();
            self.pin(None);
        }
    }

    fn pin(&self, session: Option<Arc<Session>>) {
        *self.pinned.lock().unwrap_or_else(PoisonError::into_inner) = session;
    }
}
