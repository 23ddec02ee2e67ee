//! The part of `postbox check` that examines a database's roster, which is its list of stored consumers. It reports the
//! consumers that lack events, and those that are no longer in use.
//!
//! A *declaration* stores which events a consumer wants. A consumer is *attended* if a live process declares it or works
//! for it, and *retired* once it was removed or renamed. A *receiver* fills its queue from a broker.
//!
//! A stream `fills_queues` if it delivers directly into them, and `feeds_subscribers` if it does so because no sink is
//! configured. It is *marked* once it has run with another sink, and then refuses relays that have none.

use super::check::destination_of;
use super::error::{Error, ErrorKind};
use super::roster::open;
use super::sources::Service;
use crate::config::{Database, MAIN_STREAM, ReceiveSettings};
use postbox_engine::Route;
use postbox_queue::internal::advice::{self, Advice};
use postbox_queue::internal::{History, Link, Provenance, Roster, StoredConsumer, topic_matches};
use postbox_sources::admin::Finding;
use std::collections::BTreeSet;

impl Service {
    /// Other checks report a database that cannot be read.
    pub(crate) async fn check_stored_consumers(&self) -> Vec<Finding> {
        let mut findings = Vec::new();

        for database in self.listing_databases() {
            let (link, roster) = match open(database).await {
                Ok(opened) => opened,
                // The checks of a configured consumer's queue report this themselves.
                Err(error) if error.kind == ErrorKind::OutdatedQueue && database.consumers().next().is_none() => {
                    let finding = Finding { remedy: error.hint, ..Finding::failed(error.message) };
                    findings.push(database.label_finding(finding));
                    continue;
                }
                Err(_) => continue,
            };
            let found = Box::pin(self.check_roster(database, &link, &roster)).await.unwrap_or_else(|error| {
                let what = format!("could not check the stored consumers: {error}");
                vec![Finding { remedy: error.hint, ..Finding::warning(what) }]
            });
            findings.extend(found.into_iter().map(|finding| database.label_finding(finding)));
        }
        findings
    }

    /// The databases that may list consumers. The one of `main` counts even while that stream goes to a broker.
    pub(super) fn listing_databases(&self) -> Vec<Database<'_>> {
        let mut databases = self.settings.possible_queues();
        let beside = self.settings.queue_beside(MAIN_STREAM);

        databases.extend(beside.filter(|beside| databases.iter().all(|known| known.name != beside.name)));
        databases
    }

    async fn check_roster(&self, database: Database<'_>, link: &Link, roster: &Roster) -> Result<Vec<Finding>, Error> {
        let mut findings = Vec::new();
        // The database without a name is `[source]`. Consumers can subscribe only there, to its stream `main`.
        if database.name.is_none() && self.settings.has_outbox_beside_queue() {
            let refusal = self.first_sink_refusal().await?;
            let is_refusal = |advice: &Advice| refusal.as_ref().is_some_and(|it| it.problem == advice.problem);

            for advice in self.unserved_subscribers(roster).await {
                findings.push(if is_refusal(&advice) { advice.failure() } else { advice.warning() });
            }
            findings.extend(self.bypassed_consumers(link, roster).await?);
        }
        findings.extend(self.compare_retention(database, link, roster).await?);

        for consumer in &roster.consumers {
            let is_configured = self.configured(&consumer.name).is_some();
            findings.extend(link.check_consumer(consumer, is_configured, database.section.retention).await?);
        }
        Ok(findings)
    }

    /// The consumer's settings from the file or the command line. Those that were loaded from the database do not count.
    fn configured(&self, name: &str) -> Option<&ReceiveSettings> {
        self.settings.receive.get(name).filter(|section| section.provenance != Provenance::Database)
    }

    /// The consumers that have no receiver and no other stream, and lack events because another relay has led `main`.
    async fn bypassed_consumers(&self, link: &Link, roster: &Roster) -> Result<Vec<Finding>, Error> {
        let needs_main = |own: &ReceiveSettings| {
            own.is_fed_by_streams() && self.settings.streams_reaching(own).contains(&MAIN_STREAM)
        };
        let is_suspect = |consumer: &&StoredConsumer| {
            consumer.gets(MAIN_STREAM)
                && !consumer.has_live_receiver
                && self.configured(&consumer.name).is_none_or(needs_main)
        };
        // A stream with consumers in other databases is always marked, and serves the roster anyway.
        let is_served = self.settings.fills_queues(MAIN_STREAM) && !self.settings.needs_no_file(MAIN_STREAM);
        let suspects = Vec::from_iter(roster.consumers.iter().filter(is_suspect));
        if is_served || suspects.is_empty() {
            return Ok(Vec::new());
        }

        let mark = link.mark().await?;
        if !mark.is_set {
            return Ok(Vec::new());
        }
        // `holders` are the relays that hold a lease of the stream. None does, and a relay with this configuration would be
        // refused, so a running consumer gets nothing.
        if self.settings.feeds_subscribers() && mark.holders.is_empty() && suspects.iter().any(|it| it.is_attended()) {
            let problem = format!("stream {MAIN_STREAM} has run with a sink, so it refuses a relay without one");
            let hint =
                "start the relay with that sink; if the sink is gone for good, run `postbox consumers take-back`";
            return Ok(vec![Advice { problem, hint: hint.into() }.failure()]);
        }

        let history = self.history(MAIN_STREAM).await?;
        let mut findings = Vec::new();
        for consumer in suspects {
            // A consumer that was dropped in the move to a broker needs no events.
            let is_wanted = consumer.is_attended() || self.settings.fills_queues(MAIN_STREAM);
            // An event is owed if a declaration asked for it when it was written, and it has never arrived.
            if is_wanted && history.owed(consumer, roster).await?.events > 0 {
                findings.push(advice::bypassed(&consumer.name).failure());
            }
        }
        Ok(findings)
    }

    /// The consumers that got `main` directly, and now get none or only some of its topics. Their workers would not notice.
    pub(crate) async fn unserved_subscribers(&self, roster: &Roster) -> Vec<Advice> {
        let mut warnings = Vec::new();

        for consumer in &roster.consumers {
            match self.configured(&consumer.name) {
                Some(section) if !section.is_fed_by_streams() => {
                    // The consumer now reads from a broker, where its `topics` may cover less than it got directly.
                    warnings.extend(self.unread_topics(consumer, section).await.unwrap_or_default());
                }
                _ => warnings.extend(self.left_out(consumer)),
            }
        }
        warnings
    }

    /// Reports a subscriber that gets no events with this configuration, and has no receiver elsewhere.
    fn left_out(&self, consumer: &StoredConsumer) -> Option<Advice> {
        let settings = &self.settings;
        let name = &consumer.name;

        // An inherited consumer was stored by an earlier release, and nobody has declared it since.
        let is_listed = settings.fills_queues(MAIN_STREAM) && !consumer.is_inherited()
            || settings.prints_beside_subscribers(MAIN_STREAM);
        let has_receiver = consumer.declarations.iter().any(|declaration| declaration.options.broker.is_some());
        let is_served = is_listed || has_receiver || settings.feeds_subscribers() || self.configured(name).is_some();

        if consumer.is_subscribed != Some(true) || is_served {
            return None;
        }

        let second_stream = match settings.source_database().is_own_outbox_on_postgres_or_sqlite() {
            true => "set sink = \"queue\" under [stream.main] and move the other sink to a second stream, or ",
            false => "",
        };
        Some(Advice {
            problem: format!("consumer {name} has subscribed, but this configuration delivers nothing to it"),
            hint: format!(
                "{second_stream}add a table [receive.{name}] that reads the broker, or first start its receiver elsewhere; if \
                 it is gone for good, run `postbox consumers remove {}`",
                advice::shell_quote(name)
            ),
        })
    }

    /// Refuses to give `main` its first sink while a subscriber would then get no further events.
    pub(crate) async fn require_served_subscribers(&self) -> Result<(), Error> {
        let Some(Advice { problem, hint }) = self.first_sink_refusal().await? else { return Ok(()) };

        Err(Error::invalid(problem, hint))
    }

    /// Describes a subscriber that this configuration leaves out, unless `main` has had a sink before.
    async fn first_sink_refusal(&self) -> Result<Option<Advice>, Error> {
        let settings = &self.settings;
        let keeps_subscribers = settings.fills_queues(MAIN_STREAM) || settings.prints_beside_subscribers(MAIN_STREAM);
        if keeps_subscribers || settings.tenants.is_some() || !settings.has_outbox_beside_queue() {
            return Ok(None);
        }

        let find_left_out = async {
            if self.admin(settings.source_database())?.has_sink(MAIN_STREAM).await? {
                return Ok(None);
            }
            Ok::<_, Error>(self.roster().await?.consumers.iter().find_map(|consumer| self.left_out(consumer)))
        };

        match find_left_out.await {
            // The usual refusal is that the outbox or the queue does not exist.
            Err(error) if error.kind != ErrorKind::Unavailable => Ok(None),
            result => result,
        }
    }

    /// Compares a broker's topics with the recent events that the consumer would have got before it moved there.
    async fn unread_topics(
        &self,
        consumer: &StoredConsumer,
        section: &ReceiveSettings,
    ) -> Result<Option<Advice>, Error> {
        let all = consumer.declarations.iter().map(|declaration| &declaration.options);
        let direct = all.filter(|options| options.is_fed_by(MAIN_STREAM));
        let mut earlier = Vec::from_iter(direct.map(|options| options.topics.listed()));
        if earlier.is_empty() && consumer.is_subscribed == Some(true) {
            // An empty list means all topics.
            earlier.push(&[]);
        }
        if earlier.is_empty() || !self.settings.streams_reaching(section).contains(&MAIN_STREAM) {
            return Ok(None);
        }

        let route = self.route(MAIN_STREAM)?;
        let admin = self.admin(self.settings.database_of(&self.settings.stream[MAIN_STREAM]))?;
        let mut unread = BTreeSet::new();
        for sample in admin.routing_samples(MAIN_STREAM).await? {
            let Some(topic) = &destination_of(&route, &sample) else { continue };

            let had_topic =
                earlier.iter().any(|it| it.is_empty() || it.iter().any(|pattern| topic_matches(pattern, topic)));
            // A consumer that lists its event types does not miss a topic that has only other types.
            let has_type = consumer
                .listed_types
                .as_ref()
                .is_none_or(|types| types.is_empty() || types.contains(&sample.event_type));
            // The relay's heartbeat events have this aggregate type.
            let is_internal = sample.aggregate_type == "postbox";
            if had_topic && has_type && !section.may_receive(topic) && !is_internal {
                unread.insert(topic.to_owned());
            }
        }

        let name = &consumer.name;
        Ok((!unread.is_empty()).then(|| Advice {
            problem: format!(
                "consumer {name} got the topics {:?} before, but does not read them now",
                Vec::from_iter(unread)
            ),
            hint: format!(
                "add them to receive.{name}.topics; if it needs none of their events, declare its event types"
            ),
        }))
    }

    pub(super) async fn history(&self, stream: &str) -> Result<History, Error> {
        Ok(History::open(&self.outbox(stream)?).await?)
    }

    pub(super) fn route(&self, stream: &str) -> Result<Route, Error> {
        crate::streams::route(&self.settings, stream)
            .map_err(|failure| Error::invalid(failure.what, "correct the routes"))
    }
}
