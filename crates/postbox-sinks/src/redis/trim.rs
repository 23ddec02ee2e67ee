//! Enforces `read_retention`: a timer removes the old entries that every group of a stream has read and acknowledged.

use super::connection::Server;
use super::reply::{Id, Info, UNEXPECTED, field};
use crate::connector::Diagnosis;
use crate::link::Endpoint;
use crate::reloading::Reloading;
use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, Value};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, UNIX_EPOCH};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

/// The retention is also the time between two passes, within these limits. Each pass opens a connection.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Ends the wait on a half-open connection.
const TIMEOUT: Duration = Duration::from_secs(15);
/// A topic with a placeholder can name any number of streams. Beyond this many, a pass forgets those that it trims.
const KEYS_MAX: usize = 10_000;
const NO_RESPONSE: &str = "Redis does not respond; hint: check the network";

type Keys = Arc<Mutex<BTreeSet<String>>>;

/// Trims the streams that were added to it, until it is dropped. It does nothing without `read_retention`.
pub(super) struct Trimmer {
    server: Reloading<Server>,
    keys: Keys,
    task: OnceLock<AbortHandle>,
}

impl Trimmer {
    pub(super) fn new(server: &Reloading<Server>) -> Trimmer {
        Trimmer { server: server.clone(), keys: Keys::default(), task: OnceLock::new() }
    }

    pub(super) fn add<'a>(&self, keys: impl IntoIterator<Item = &'a str>) {
        let Some(retention) = self.server.latest().read_retention else { return };

        let mut known = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        for key in keys {
            if !known.contains(key) {
                known.insert(key.into());
            }
        }

        self.task.get_or_init(|| tokio::spawn(run(self.server.clone(), self.keys.clone(), retention)).abort_handle());
    }
}

impl Drop for Trimmer {
    fn drop(&mut self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

async fn run(server: Reloading<Server>, keys: Keys, retention: Duration) {
    let mut has_warned = false;

    loop {
        let due = {
            let mut keys = keys.lock().unwrap_or_else(PoisonError::into_inner);
            if keys.len() > KEYS_MAX { std::mem::take(&mut *keys) } else { keys.clone() }
        };

        let error = trim_all(&server, due, retention).await.err();
        if !has_warned && let Some(error) = &error {
            tracing::warn!(%error, "cannot trim the entries that were read");
        }
        has_warned = error.is_some();

        sleep(retention.clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}

/// Returns the last error. One stream's error does not hold up the others.
async fn trim_all(server: &Reloading<Server>, keys: BTreeSet<String>, retention: Duration) -> Result<(), String> {
    let mut session = Session::open(server, retention).await?;
    let mut result = Ok(());

    for key in keys {
        if let Err(error) = session.trim(&key).await {
            result = Err(format!("stream {key:?}: {error}"));
            // The error may be a timeout or a broken connection, which would fail the remaining streams too.
            session = Session::open(server, retention).await?;
        }
    }
    result
}

/// The warning of `postbox check` if `read_retention` is set, but cannot take effect on this stream.
pub(super) async fn diagnose(server: &Reloading<Server>, key: &str) -> Option<Diagnosis> {
    let retention = server.latest().read_retention?;
    let check = async { Session::open(server, retention).await?.find_problem(key).await };

    let problem = match check.await {
        Ok(problem) => problem?,
        Err(error) => error,
    };
    Some(Diagnosis::warning(format!("`read_retention` cannot trim the stream {key:?}: {problem}")))
}

/// The connection for one pass over the streams, or for one check.
struct Session {
    connection: MultiplexedConnection,
    /// The entries before this id are old enough.
    cutoff: Id,
}

struct Group {
    name: String,
    last_delivered: Id,
    first_pending: Option<Id>,
}

impl Group {
    /// The last delivered entry stays, because a receiver recognises its stream by it.
    fn first_needed(&self) -> Id {
        self.first_pending.map_or(self.last_delivered, |pending| pending.min(self.last_delivered))
    }
}

impl Session {
    async fn open(server: &Reloading<Server>, retention: Duration) -> Result<Session, String> {
        let connection = timeout(TIMEOUT, server.open_connection()).await.map_err(|_| NO_RESPONSE)??;
        // An entry's id starts with the Unix time in milliseconds at which Redis added it.
        let cutoff = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(retention);
        Ok(Session { connection, cutoff: Id(cutoff.as_millis() as u64, 0) })
    }

    async fn run<T: FromRedisValue>(&mut self, words: &[&str]) -> Result<T, String> {
        let mut command = redis::cmd(words[0]);
        command.arg(&words[1..]);

        let reply = timeout(TIMEOUT, command.query_async(&mut self.connection)).await.map_err(|_| NO_RESPONSE)?;
        reply.map_err(|error| format!("{error}; hint: the user needs TYPE, XINFO, XPENDING, XRANGE and XTRIM"))
    }

    /// `None` if there is no such stream. The pending entries are read last, so a delivery in between hides none.
    async fn groups(&mut self, key: &str) -> Result<Option<Vec<Group>>, String> {
        if self.run::<String>(&["TYPE", key]).await? != "stream" {
            return Ok(None);
        }

        let mut groups = Vec::new();
        for info in self.run::<Vec<Info>>(&["XINFO", "GROUPS", key]).await? {
            let name: String = field(&info, "name").ok_or(UNEXPECTED)?;
            let last: String = field(&info, "last-delivered-id").ok_or(UNEXPECTED)?;
            // The second field of the summary is the lowest id that was delivered but not acknowledged.
            let (_, pending, _, _): (Value, Option<String>, Value, Value) = self.run(&["XPENDING", key, &name]).await?;

            groups.push(Group {
                name,
                last_delivered: Id::parse(&last).ok_or(UNEXPECTED)?,
                first_pending: pending.map(|id| Id::parse(&id).ok_or(UNEXPECTED)).transpose()?,
            });
        }
        Ok(Some(groups))
    }

    /// Repeats until nothing is removed, because one `XTRIM` removes a limited number of entries. A stream without a group
    /// keeps all its entries, because no group has read them.
    async fn trim(&mut self, key: &str) -> Result<(), String> {
        loop {
            let groups = self.groups(key).await?.unwrap_or_default();
            let Some(needed) = groups.iter().map(Group::first_needed).min() else { return Ok(()) };

            if self.remove_before(key, needed.min(self.cutoff)).await? == 0 {
                return Ok(());
            }
        }
    }

    /// With `~`, Redis removes only whole nodes, and by default at most 10,000 entries. Without it, early releases of
    /// Redis 6.2 could also remove later entries.
    async fn remove_before(&mut self, key: &str, id: Id) -> Result<u64, String> {
        self.run(&["XTRIM", key, "MINID", "~", &id.to_string()]).await
    }

    /// Returns what keeps the stream's old entries from being trimmed, with a hint.
    async fn find_problem(&mut self, key: &str) -> Result<Option<String>, String> {
        self.remove_before(key, Id::default()).await?; // removes nothing, but needs the permission

        let Some(groups) = self.groups(key).await? else { return Ok(None) };
        if groups.is_empty() {
            return Ok(Some("it has no consumer group; hint: start its consumer, or use `length_max`".into()));
        }

        let cutoff = self.cutoff.to_string();
        for Group { name, last_delivered, first_pending } in groups {
            // The parenthesis makes the start of the range exclusive.
            let after = format!("({last_delivered}");
            let unread: Vec<Value> = self.run(&["XRANGE", key, &after, &cutoff, "COUNT", "1"]).await?;

            if !unread.is_empty() || first_pending.is_some_and(|id| id < self.cutoff) {
                return Ok(Some(format!(
                    "the group {name:?} has not finished older entries; hint: start its consumer, or remove an \
                     abandoned group with XGROUP DESTROY"
                )));
            }
        }
        Ok(None)
    }
}
