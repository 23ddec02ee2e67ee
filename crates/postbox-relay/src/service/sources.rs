//! Holds one `Admin` per database, and finds the databases that a request applies to.
//!
//! An `Admin` runs an operator's queries and changes on one outbox or queue. In the settings, `databases()` are the
//! outboxes, and `stores()` are the outboxes followed by the consumers' queues.

use super::error::Error;
use super::roster::Current;
use crate::config::{Database, Settings};
use postbox_queue::internal::Queue;
use postbox_sources::admin::Admin;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The entry point of the service layer. Keep one for many requests, so that they reuse connections.
pub(crate) struct Service {
    pub(crate) settings: Arc<Settings>,
    /// By the source's key. An invalid source fails only the requests that need it.
    admins: BTreeMap<String, Result<Arc<dyn Admin>, Error>>,
    /// Also by the source's key. It includes the queues without a configured consumer in which a stream looks for stored
    /// ones.
    queues: BTreeMap<String, Result<Arc<Queue>, Error>>,
    /// A cached copy of this service that also has the consumers which only the database lists.
    pub(super) current: tokio::sync::Mutex<Current>,
}

/// The results from the databases that answered, and the errors of the others.
#[derive(Debug)]
pub(crate) struct Partial<T> {
    pub(crate) value: T,
    pub(crate) errors: Vec<Error>,
}

impl<T> Partial<T> {
    pub(super) fn map<U>(self, map: impl FnOnce(T) -> U) -> Partial<U> {
        Partial { value: map(self.value), errors: self.errors }
    }
}

impl Service {
    /// Does not connect.
    pub(crate) fn new(settings: &Settings) -> Service {
        let admins = settings.databases().into_iter().map(|database| {
            let admin = database.open_admin();
            (database.key(), admin.map_err(|error| database.misconfigured(error).into()))
        });
        let queues = settings.possible_queues().into_iter().map(|database| {
            (database.key(), database.open_queue().map_err(|error| database.misconfigured(error).into()))
        });

        Service {
            admins: admins.collect(),
            queues: queues.collect(),
            settings: Arc::new(settings.clone()),
            current: Default::default(),
        }
    }

    /// A service for the same outboxes, over the same connections, with other consumers.
    pub(super) fn with_settings(&self, settings: &Settings) -> Service {
        // The result is itself the cached copy, so `fixed` keeps it from reading the stored consumers again.
        Service { admins: self.admins.clone(), current: Current::fixed().into(), ..Service::new(settings) }
    }

    /// Direct access without guards, for the service itself and for the relay's monitoring.
    pub(crate) fn admin(&self, database: Database<'_>) -> Result<Arc<dyn Admin>, Error> {
        if database.is_queue { Ok(self.queue(database)?) } else { self.admins[&database.key()].clone() }
    }

    pub(crate) fn queue(&self, database: Database<'_>) -> Result<Arc<Queue>, Error> {
        match self.queues.get(&database.key()) {
            Some(queue) => queue.clone(),
            // A setup also installs the queue beside an outbox whose events go elsewhere.
            None => database.open_queue().map_err(|error| database.misconfigured(error).into()),
        }
    }

    /// Queries each database in turn. A database that fails does not hide the results of the others.
    pub(super) async fn query_each<'a, T, F: Future<Output = Result<T, Error>>>(
        &self,
        databases: Vec<Database<'a>>,
        query: impl Fn(Arc<dyn Admin>) -> F,
    ) -> Partial<Vec<(Database<'a>, T)>> {
        let mut value = Vec::new();
        let mut errors = Vec::new();
        for database in databases {
            match async { query(self.admin(database)?).await }.await {
                Ok(result) => value.push((database, result)),
                Err(error) => errors.push(error.in_database(database)),
            }
        }
        Partial { value, errors }
    }

    /// The database that the stream is configured to read, or else the one that stores its progress. Falls back to the
    /// first database, which then reports the unknown stream. A consumer's name gives its queue.
    pub(super) async fn database_of_stream(&self, stream: &str) -> Result<Database<'_>, Error> {
        match self.settings.store_of(stream) {
            Some(database) => Ok(database),
            None => Ok(self.database_with_leftovers(stream).await?.unwrap_or(self.settings.stores()[0])),
        }
    }

    /// Finds a database that stores progress of the stream, although the stream is not configured to read it. An
    /// unavailable database is an error only if no other database has the stream.
    pub(super) async fn database_with_leftovers(&self, stream: &str) -> Result<Option<Database<'_>>, Error> {
        let mut outcome = Ok(None);
        for database in self.settings.databases() {
            if database.stream(stream).is_some() {
                continue;
            }
            match self.admin(database)?.status().await {
                Ok(status) if status.iter().any(|shard| shard.stream == stream) => return Ok(Some(database)),
                Ok(_) => {}
                Err(error) => outcome = Err(Error::from(error).in_database(database)),
            }
        }
        outcome
    }

    /// Runs work that reads or writes files on the blocking thread pool.
    pub(super) async fn blocking<T: Send + 'static>(&self, work: impl FnOnce(&Settings) -> T + Send + 'static) -> T {
        let settings = self.settings.clone();
        tokio::task::spawn_blocking(move || work(&settings)).await.expect("the blocking task does not panic")
    }
}
