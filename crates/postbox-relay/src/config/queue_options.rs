//! Turns the settings into the plain options that the consumers' queue takes. Nothing here connects.

use super::database::Database;
use super::error::ConfigError;
use super::settings::Settings;
use postbox_engine::{Route, SourceError};
use postbox_queue::internal::{LIFETIME, Outbox, Queues, QueuesOptions, StreamOptions, TENANT_LIFETIME};
use std::sync::Arc;

impl Settings {
    pub(crate) fn stream_options(&self, stream: &str) -> StreamOptions {
        let section = &self.stream[stream];
        let consumers = self.receive.iter().map(|(name, consumer)| (name.clone(), consumer.options.clone()));

        StreamOptions {
            name: stream.into(),
            source: section.source.clone(),
            sink_is_implicit: section.sink_is_implicit,
            prints_beside_subscribers: self.prints_beside_subscribers(stream),
            stored_routes: self.stored_routes(stream),
            tenant: self.tenant_of_stream(stream),
            consumers: consumers.collect(),
            relay: self.relay_name(),
            lease: self.relay.lease,
            send_timeout: self.relay.send_timeout,
        }
    }

    pub(crate) fn outbox(&self, stream: &str, route: Route) -> Result<Outbox, SourceError> {
        let database = self.database_of(&self.stream[stream]);
        let queue = database.open_queue()?;
        let archive = database.section.archive.clone();

        let settings = self.clone();
        let name = stream.to_owned();
        let open_admin = Arc::new(move || settings.database_of(&settings.stream[&name]).open_admin());

        Ok(Outbox { stream: Arc::new(self.stream_options(stream)), route, queue, open_admin, archive })
    }

    /// The queues in one database. They declare those of its configured consumers that `declares` selects.
    pub(crate) fn open_queues(
        &self,
        database: Database<'_>,
        declares: impl Fn(&str) -> bool,
    ) -> Result<Arc<Queues>, ConfigError> {
        let own = database.consumers().filter(|name| declares(name)).filter_map(|name| self.declaration(name));

        Ok(Queues::new(QueuesOptions {
            queue: database.open_queue().map_err(|error| database.misconfigured(error))?,
            source: database.name.map(Into::into),
            own: own.collect(),
            retention: database.section.retention,
            lifetime: if self.tenant.is_some() { TENANT_LIFETIME } else { LIFETIME },
            answers: self.tenant.is_some().then(|| self.answers.clone()),
        }))
    }
}
