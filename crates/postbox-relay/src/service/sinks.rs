//! Checks that a stream admits the configured sink, and allows a further one. `crate::admission` has the rule.

use super::error::Error;
use super::sources::Service;
use crate::admission::{Candidate, Record, Verdict};
use crate::config::Database;
use crate::failure::Failure;
use crate::streams;
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_sources::admin::Finding;
use std::time::Duration;

/// A write loses to another one, or to a lock on the lease's row. These limits outlast both.
const ATTEMPTS_MAX: u32 = 50;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A configured sink that its stream does not allow yet.
pub(crate) struct SinkPlan<'a> {
    stream: &'a str,
    pub(crate) candidate: Candidate,
}

impl Service {
    /// Fails if a relay with this configuration would be refused as another service's.
    pub(super) async fn check_admission(
        &self,
        database: Database<'_>,
        stream: &str,
    ) -> Result<Option<Finding>, Failure> {
        let StoredDestinations::Found(text) = self.admin(database)?.destinations(stream).await? else {
            return Ok(None);
        };
        let record = Record::parse(&text);

        // The sink's own check reports invalid options.
        let Ok(candidate) = self.candidate(stream).await else { return Ok(None) };

        let mut verdict = record.judge(&candidate, None);
        if verdict == Verdict::NeedsIdentity {
            let name = stream.to_owned();
            let sink = self.blocking(move |settings| streams::sink_and_route(settings, &name)).await?.0;

            let identity = sink.identity().await.map_err(|error| {
                Failure::failed(format!("stream {stream}: cannot identify the sink at its new address: {error}"))
            })?;
            verdict = record.judge(&candidate, Some(identity.as_deref()));
        }

        let Verdict::Refused { problem, hint } = verdict else { return Ok(None) };
        Ok(Some(Finding::failed(problem).with_remedy(hint)))
    }

    /// `None` if a relay can deliver to the configured sink already.
    pub(crate) async fn plan_allow_sink<'a>(&self, stream: &'a str) -> Result<Option<SinkPlan<'a>>, Error> {
        let Some(section) = self.settings.stream.get(stream) else {
            let hint = "run the command with the configuration that has the new sink";
            return Err(Error::invalid(format!("the configuration has no stream {stream}"), hint));
        };
        let candidate = self.candidate(stream).await?;

        let stored = self.admin(self.settings.database_of(section))?.destinations(stream).await?;
        let is_needed = matches!(stored, StoredDestinations::Found(text) if !Record::parse(&text).allows(&candidate));
        Ok(is_needed.then_some(SinkPlan { stream, candidate }))
    }

    pub(crate) async fn allow_sink(&self, SinkPlan { stream, candidate }: &SinkPlan<'_>) -> Result<(), Error> {
        let admin = self.admin(self.settings.database_of(&self.settings.stream[*stream]))?;

        for _ in 0..ATTEMPTS_MAX {
            // A stream that was retired meanwhile allows any sink.
            let StoredDestinations::Found(text) = admin.destinations(stream).await? else { return Ok(()) };
            let mut record = Record::parse(&text);
            record.allow(candidate, None);

            if admin.replace_destinations(stream, &text, &record.text()).await? {
                return Ok(());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(Error::refused(format!("the lease of stream {stream} is locked"), "run the command again"))
    }

    async fn candidate(&self, stream: &str) -> Result<Candidate, Error> {
        let name = stream.to_owned();
        Ok(self.blocking(move |settings| Candidate::new(settings, &name)).await?)
    }
}
