//! Listens for the writers' notifications on one connection, and wakes every reader that has subscribed.

use super::error::with_timeout;
use super::session::{Role, Session, connect, listen};
use postbox_engine::SourceError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// What wakes one reader.
#[derive(Debug)]
pub(crate) struct Subscription {
    pub(crate) notified: Arc<Notify>,
    listener: Arc<Listener>,
}

impl Subscription {
    pub(crate) fn new(listener: Arc<Listener>) -> Arc<Subscription> {
        let notified = Arc::new(Notify::new());
        let mut readers = listener.readers();
        readers.retain(|reader| reader.strong_count() > 0);
        readers.push(Arc::downgrade(&notified));
        drop(readers);
        Arc::new(Subscription { notified, listener })
    }

    /// How many readers of this process share the database.
    pub(crate) fn readers(&self) -> u32 {
        let live = self.listener.readers().iter().filter(|reader| reader.strong_count() > 0).count();
        u32::try_from(live).unwrap_or(u32::MAX)
    }

    /// Notifications arrive, so that sleep is safe.
    pub(crate) fn is_listening(&self) -> bool {
        self.listener.on.load(Relaxed)
    }
}

/// Between attempts to listen again; polling goes on meanwhile.
const LISTEN_AGAIN: Duration = Duration::from_secs(5);

/// The connection that listens for writers, for all readers of this process. It ends when the last of them is gone; lost, it costs
/// nothing but sleep.
#[derive(Debug, Default)]
pub(crate) struct Listener {
    on: AtomicBool,
    readers: Mutex<Vec<Weak<Notify>>>,
    task: OnceLock<AbortHandle>,
}

impl Listener {
    pub(crate) fn start(url: String, channel: String) -> Arc<Listener> {
        let listener = Arc::new(Listener::default());
        let task = tokio::spawn(listen_on(Arc::downgrade(&listener), url, channel));
        listener.task.set(task.abort_handle()).expect("it is set once");
        listener
    }

    fn readers(&self) -> MutexGuard<'_, Vec<Weak<Notify>>> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_all(&self) {
        self.readers().retain(|reader| reader.upgrade().map(|reader| reader.notify_one()).is_some());
    }

    fn turn(&self, on: bool) {
        self.on.store(on, Relaxed);
        self.wake_all(); // they may be asleep, which is safe no more, or may be soon
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.task.get().inspect(|task| task.abort());
    }
}

async fn listen_on(listener: Weak<Listener>, url: String, channel: String) {
    let turn = |on| listener.upgrade().inspect(|listener| listener.turn(on));
    loop {
        let lost = Arc::new(Notify::new());
        match begin(&url, &channel, &listener, &lost).await {
            Ok(Some(session)) => {
                turn(true);
                lost.notified().await;
                drop(session);
                turn(false);
            }
            Ok(None) => {
                tracing::debug!("writers may prepare transactions and do not notify; the relay polls");
                return;
            }
            Err(error) => tracing::warn!(%error, "cannot listen; the relay polls"),
        }
        tokio::time::sleep(LISTEN_AGAIN).await;
    }
}

/// `None`: writers do not notify here, since NOTIFY bars PREPARE TRANSACTION and this server allows that.
async fn begin(
    url: &str,
    channel: &str,
    listener: &Weak<Listener>,
    lost: &Arc<Notify>,
) -> Result<Option<Session>, SourceError> {
    let (listener, lost) = (listener.clone(), lost.clone());
    let session = connect(url, Role::Listener, move |notice| match notice {
        Some(()) => drop(listener.upgrade().inspect(|listener| listener.wake_all())),
        None => lost.notify_one(),
    })
    .await?;
    if !writers_notify(&session).await? {
        return Ok(None);
    }
    listen(&session, channel).await?;
    Ok(Some(session))
}

/// As the trigger on the outbox decides it, for a session with this one's settings.
pub(crate) async fn writers_notify(session: &Session) -> Result<bool, SourceError> {
    let sql = "SELECT coalesce(nullif(current_setting('postbox.wake', true), '') = 'on', current_setting('max_prepared_transactions') = '0')";
    Ok(with_timeout(LISTEN_AGAIN, "ask whether writers notify", session.query_one(sql, &[])).await?.get(0))
}
