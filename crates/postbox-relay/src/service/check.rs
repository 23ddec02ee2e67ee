//! Connects to every database and sink, and reports what would keep the relay from working.
//!
//! A shard is a subset of a stream's aggregates, and its owner is the relay that serves it.

mod causes;
mod split_routes;

use super::preview;
use super::sources::Service;
use super::status::{shard_count_mismatch, stall};
use crate::config::{Database, StreamSettings};
use crate::expiry;
use crate::failure::{Code, Failure};
use crate::streams;
use crate::validation::{Validator, check_unused_schemas};
use postbox_db::internal::admin::leases::LeaseReport;
use postbox_engine::{Event, EventParts, Route};
use postbox_sinks::connector::{Destinations, Diagnosis};
use postbox_sources::admin::{Finding, RoutingSample, StreamStatus};
use postbox_sources::internal::objects;
use std::collections::BTreeSet;
use std::path::Path;

/// Each destination can cost a request with a timeout, so only this many are taken from events.
const SAMPLED_DESTINATIONS_MAX: usize = 25;

/// `None` if the route ignores or refuses such an event.
pub(super) fn destination_of(route: &Route, sample: &RoutingSample) -> Option<String> {
    let parts = EventParts {
        aggregate_type: &sample.aggregate_type,
        event_type: &sample.event_type,
        destination: sample.destination.as_deref(),
        ..EventParts::default()
    };
    routed_to(route, &parts)
}

/// `None` if the routes ignore or refuse the event.
fn routed_to(route: &Route, parts: &EventParts<'_>) -> Option<String> {
    let event = Event::new(parts);
    // `false` says that this is not a replay.
    let routed = route.message(&event, false).ok()?;
    routed.map(|message| message.destination.to_string())
}

/// The destinations of failed and recent events, which templates or the events themselves chose.
fn sampled_destinations(route: &Route, samples: &[RoutingSample]) -> BTreeSet<String> {
    let mut destinations = BTreeSet::new();
    for sample in samples {
        if destinations.len() < SAMPLED_DESTINATIONS_MAX {
            destinations.extend(destination_of(route, sample));
        }
    }
    destinations
}

#[derive(Default)]
pub(crate) struct CheckReport {
    pub(crate) findings: Vec<Finding>,
    /// At least one problem is in the configuration itself.
    pub(crate) misconfigured: bool,
}

impl CheckReport {
    /// Adds the findings of one check, or the error that ended it.
    pub(crate) fn add(&mut self, result: Result<Vec<Finding>, Failure>) {
        match result {
            Ok(findings) => self.findings.extend(findings),
            Err(Failure { code, what, remedy }) => {
                self.misconfigured |= code == Code::Usage;
                self.findings.push(Finding { remedy, ..Finding::failed(what) });
            }
        }
    }

    pub(crate) fn problems(&self) -> usize {
        self.findings.iter().filter(|finding| !finding.is_ok()).count()
    }

    fn with_each_cause_once(self) -> CheckReport {
        CheckReport { findings: causes::merge(self.findings), misconfigured: self.misconfigured }
    }
}

impl Service {
    pub(crate) async fn check(&self) -> CheckReport {
        let mut report = CheckReport::default();
        // `blocking` runs a function of the settings on another thread, because it reads files. These two read the
        // event schemas.
        report.add(self.blocking(Validator::load).await.map(|_| Vec::new()).map_err(Failure::from));
        report.findings.extend(self.blocking(check_unused_schemas).await);

        let mut healthy = Vec::new();
        for database in self.settings.databases() {
            let first = report.findings.len();
            report.add(self.check_source(database).await);
            for finding in &mut report.findings[first..] {
                *finding = database.label_finding(finding.clone());
            }
            if report.findings[first..].iter().all(Finding::is_ok) {
                healthy.push(database.name);
            }
        }

        for (name, stream) in &self.settings.stream {
            report.add(check_unused_sink_table(name, stream));
            let has_source = healthy.contains(&stream.source.as_deref());
            report.add(self.check_sink(name, stream, has_source).await);

            let finding = |Diagnosis { level, message, .. }| {
                Finding::new(level, message).about("registry".into()).about(format!("stream {name}"))
            };
            let diagnoses = self.check_schemas(name, has_source).await;
            report.add(diagnoses.map(|lines| lines.into_iter().map(finding).collect()));
        }

        for database in self.settings.databases().into_iter().filter(|database| healthy.contains(&database.name)) {
            report.add(self.check_progress(database).await);
        }
        for queue in self.settings.queues() {
            if !Box::pin(self.fails_with_outbox(queue, &healthy)).await {
                report.add(self.check_queue(queue).await);
            }
        }

        // A consumer that streams feed directly has no broker.
        for (name, _) in self.settings.receive.iter().filter(|(_, consumer)| !consumer.is_fed_by_streams()) {
            report.add(self.check_broker(name).await);
        }
        if healthy.len() == self.settings.databases().len() {
            report.findings.extend(self.check_stored_consumers().await);
        }

        if report.problems() == 0 {
            report.findings.extend(self.check_expiry().await);
            report.findings.extend(self.check_exposure().await);
            report.findings.extend(self.check_schedules().await);

            // Parts that are valid on their own may still conflict.
            report.add(
                self.blocking(|settings| streams::build_wrapped(settings, &|sink| sink).map(|_| Vec::new())).await,
            );
        }
        report.with_each_cause_once()
    }

    /// Whether neither a queue nor the outbox beside it can be read, as when their database is unreachable or has no
    /// schema. The outbox's check has then reported the cause. `healthy` names the sources that have passed.
    async fn fails_with_outbox(&self, queue: Database<'_>, healthy: &[Option<&str>]) -> bool {
        let outbox = self.settings.databases().into_iter().find(|outbox| outbox.name == queue.name);
        let Some(outbox) = outbox.filter(|outbox| !healthy.contains(&outbox.name)) else { return false };

        let Ok(outbox) = self.admin(outbox) else { return false };
        let Ok(queue) = self.queue(queue) else { return false };

        outbox.status().await.is_err() && queue.consumers().await.is_err()
    }

    /// Like `check`, without the sinks, for a configuration with one database.
    pub(super) async fn check_databases(&self) -> CheckReport {
        let database = self.settings.source_database();

        let mut report = CheckReport::default();
        report.add(self.check_source(database).await);
        if report.problems() > 0 {
            return report.with_each_cause_once();
        }

        report.add(self.check_progress(database).await);
        for queue in self.settings.queues() {
            report.add(self.check_queue(queue).await);
        }
        report.findings.extend(self.check_stored_consumers().await);
        report.findings.extend(self.check_expiry().await);
        report.findings.extend(self.check_exposure().await);
        report.findings.extend(self.check_schedules().await);
        report.with_each_cause_once()
    }

    /// Looks for expired inbox ids, receipts and queue records that were not deleted. It only warns, because such rows
    /// keep no event from being delivered.
    async fn check_expiry(&self) -> Vec<Finding> {
        let mut findings = Vec::new();

        // `schemas` lists each database once, whether it has an outbox, a queue or both. The filter drops MongoDB and
        // DynamoDB.
        for database in self.settings.schemas().into_iter().filter(|it| it.product_without_sql().is_none()) {
            let warnings = Box::pin(expiry::check(&database.location()))
                .await
                .unwrap_or_else(|error| vec![Finding::warning(format!("expiry was not checked: {error}"))]);
            findings.extend(warnings.into_iter().map(|it| database.label_finding(it)));
        }
        findings
    }

    /// Looks for grants that open postbox's tables to outsiders. It only warns, because they may be on purpose.
    async fn check_exposure(&self) -> Vec<Finding> {
        let mut findings = Vec::new();

        for database in self.settings.schemas().into_iter().filter(|it| it.product_without_sql().is_none()) {
            let warning = objects::exposure(&database.location())
                .await
                .unwrap_or_else(|error| Some(Finding::warning(format!("the grants were not checked: {error}"))));
            findings.extend(warning.map(|it| database.label_finding(it)));
        }
        findings
    }

    async fn check_source(&self, database: Database<'_>) -> Result<Vec<Finding>, Failure> {
        let admin = self.admin(database)?;
        let mut findings = admin.check().await;
        if database.needs_separate_schema_check() {
            objects::check(&database.location(), &mut findings).await;
        }

        if let Some(mut folder) = database.section.archive.clone() {
            // A relay creates a tenant's folder, so until then its parent must be writable.
            if self.settings.tenant.is_some() && !folder.exists() {
                folder.pop();
            }
            findings.push(self.blocking(move |_| check_archive(&folder)).await);
        }

        if findings.iter().all(Finding::is_ok) {
            let status = admin.status().await?;
            findings.extend(Box::pin(super::commit_order::check(database)).await?);
            findings.extend(super::connections::check(&self.settings, database, &status).await?);

            let streams: BTreeSet<&str> = status.iter().map(|shard| &*shard.stream).collect();
            findings.extend(streams.into_iter().filter_map(|stream| check_stored_stream(database, stream, &status)));
        }
        Ok(findings)
    }

    /// Reports the streams that make no progress, have dead events, or belong to another service. A relay may meet a
    /// problem that no check from here can see.
    async fn check_progress(&self, database: Database<'_>) -> Result<Vec<Finding>, Failure> {
        let admin = self.admin(database)?;
        let status = admin.status().await?;
        let errors = admin.lease_errors().await?;

        let mut findings = Vec::new();
        // Every stream has a shard 0, so this visits each stream once.
        for first in status.iter().filter(|shard| shard.shard == 0) {
            if database.stream(&first.stream).is_some() {
                findings.extend(Box::pin(self.check_admission(database, &first.stream)).await?);
            }
            findings.extend(check_dead_events(database, &first.stream, &status));
        }

        findings.extend(status.iter().filter_map(|shard| check_shard(database, shard, &errors)));
        Ok(findings)
    }

    /// What the source knows about one stream, and the message that one of its events would become.
    async fn check_stream(&self, name: &str, stream: &StreamSettings, route: &Route) -> Result<Vec<Finding>, Failure> {
        let database = self.settings.database_of(stream);
        let admin = self.admin(database)?;
        let mut findings = admin.check_stream(name).await?;

        // The other sources report the order in which they read, which would mislead without this exception.
        if !stream.dead_policy().blocks() && !database.is_own_outbox() {
            findings.push(
                Finding::passed(
                    "order: later events of an aggregate overtake a dead one, because the stream skips dead events"
                        .into(),
                )
                .with_remedy(format!("to make them wait for it, set dead = \"block\" under [stream.{name}]")),
            );
        }
        for finding in &mut findings {
            finding.subjects.insert(0, format!("stream {name}"));
        }

        if let Some(next) = admin.preview(name).await? {
            findings.extend(preview::describe(name, route, &next));
        }
        Ok(findings)
    }

    /// `sample` says that the source has passed its checks, so that events can be read from it.
    async fn check_sink(&self, name: &str, stream: &StreamSettings, sample: bool) -> Result<Vec<Finding>, Failure> {
        let key = name.to_owned();
        let (sink, route) = self.blocking(move |settings| streams::sink_and_route(settings, &key)).await?;
        let database = self.settings.database_of(stream);
        let samples = if sample { self.admin(database)?.routing_samples(name).await? } else { Vec::new() };
        // The next check concerns routes that send one aggregate's events to several destinations.
        let split = split_routes::check(name, stream, &route, &samples);

        let sampled = sampled_destinations(&route, &samples);
        let fixed = route.fixed_topics().chain(stream.dead_topic.as_deref()).chain(sampled.iter().map(String::as_str));
        let fixed = Vec::from_iter(BTreeSet::from_iter(fixed));
        let results = match self.settings.require_sinks() {
            // The relay refuses to start, so the events wait. That is the usual state while a user writes the configuration.
            Err(missing) if stream.sink_is_implicit => {
                let what = format!("{missing}, so no relay can run");
                let of_source = if sample { self.check_stream(name, stream, &route).await? } else { Vec::new() };
                return Ok([of_source, vec![Finding::warning(what).with_remedy(missing.remedy)]].concat());
            }
            // The subscribers are stored in the source's database, whose own check has failed.
            _ if !sample && stream.sink_is_implicit && self.settings.fills_queues(name) => Vec::new(),
            // The consumers in an older queue cannot be read, and another check asks for its migration.
            _ if self.settings.fills_queues(name) && self.has_outdated_queue().await => Vec::new(),
            _ => sink.diagnose(&Destinations::new(fixed, route.has_templates())).await,
        };

        let warning = sink.warning().map(Diagnosis::warning);
        let finding = |Diagnosis { level, message, .. }| {
            let of_sink = Finding::new(level, message).about(format!("sink {}", self.settings.sink_of(name).name()));
            of_sink.about(format!("stream {name}"))
        };

        let of_source = if sample { self.check_stream(name, stream, &route).await? } else { Vec::new() };
        Ok(of_source.into_iter().chain(split).chain(warning.into_iter().chain(results).map(finding)).collect())
    }
}

/// Warns of a stream's dead events. It does not fail the check, because that could stop the deploy that removes their cause.
fn check_dead_events(database: Database<'_>, stream: &str, status: &[StreamStatus]) -> Option<Finding> {
    // `check_shard` reports a stream that its dead events have halted.
    if database.stream(stream).is_some_and(StreamSettings::halts) {
        return None;
    }

    let shards = status.iter().filter(|shard| shard.stream == stream);
    let StreamStatus { dead, waiting, .. } = shards.cloned().reduce(StreamStatus::and)?;
    let and_waiting = if waiting > 0 { format!(", waiting events: {waiting}") } else { String::new() };

    let what = format!("stream {stream}: dead events: {dead}{and_waiting}");
    let remedy = format!(
        "find the cause with `postbox events list --stream {stream} --state dead`, fix it, and run \
         `postbox events retry --stream {stream}`; to give an event up, run `postbox events discard EVENT_ID --stream {stream}`"
    );
    (dead > 0).then(|| Finding::warning(what).with_remedy(remedy))
}

/// Reports a shard that is halted or stalled, or that a relay cannot start.
fn check_shard(database: Database<'_>, shard: &StreamStatus, errors: &[LeaseReport]) -> Option<Finding> {
    let stream = &shard.stream;
    let failure =
        |what: String, hint: &str| Finding::failed(what).about(format!("stream {stream}")).with_remedy(hint.into());

    let halts = database.stream(stream).is_some_and(StreamSettings::halts);
    if halts && shard.dead > 0 {
        let error = shard.last_error.as_deref().and_then(|error| error.lines().next()).unwrap_or_default();
        let hint = "run `postbox events list --state dead`, then `postbox events retry` or `postbox events discard`";
        return Some(failure(format!("halted, because an event is dead: {error}"), hint));
    }

    // The cause is the error that a relay has stored with the lease. Without an owner, it matters only if it was a
    // failed start.
    let cause = stall(database, shard, errors)?;
    let is_failed_start = errors.iter().any(|report| report.is_failed_start && report.error == cause);
    let what = match &shard.owner {
        Some(relay) => format!("relay {relay} makes no progress: {cause}"),
        None if is_failed_start => format!("a relay cannot start: {cause}"),
        None => return None,
    };
    Some(failure(what, "the relay keeps trying, and this report ends with its next success"))
}

/// An unwritable archive stalls retention, but only days later, when the first events expire.
fn check_archive(folder: &Path) -> Finding {
    let probe = folder.join(format!(".check-{}", uuid::Uuid::now_v7()));
    // The probe has content, because a full disk still accepts an empty file.
    let written = std::fs::write(&probe, [0; 1 << 16]);
    let removed = std::fs::remove_file(&probe);

    match written.and(removed) {
        Ok(()) => Finding::passed(format!("archive {}: can be written", folder.display())),
        Err(error) => Finding::failed(format!("archive {}: {error}", folder.display()))
            .with_remedy("create the folder, mount its disk, or free some space; see source.archive".into()),
    }
}

/// Reports a stored stream that relays refuse, or that was renamed or removed and now holds up retention.
fn check_stored_stream(database: Database<'_>, stream: &str, status: &[StreamStatus]) -> Option<Finding> {
    let mut shards = status.iter().filter(|shard| shard.stream == stream);
    if database.stream(stream).is_some() {
        let problem = shard_count_mismatch(database, shards.next()?, status)?;
        return Some(Finding::failed(format!("stream {stream}: {problem}")));
    }

    let consequence = if database.is_own_outbox_on_postgres_or_sqlite() {
        "retention keeps events for it"
    } else {
        "its progress is still stored"
    };
    // A stream that has an owner is served by a relay with another configuration, and so is not abandoned.
    shards.all(|shard| shard.owner.is_none()).then(|| {
        Finding::failed(format!("stream {stream}: no relay serves it and it is not configured, but {consequence}"))
            .with_remedy(format!(
                "start its relay or, if the stream was renamed or removed, run `postbox retire {stream}`"
            ))
    })
}

/// Reports a TOML table such as `[stream.main.kafka]` that `sink` does not select. That fails the check if the stream
/// prints, or has no sink. Beside a real sink it is only a warning.
fn check_unused_sink_table(name: &str, stream: &StreamSettings) -> Result<Vec<Finding>, Failure> {
    match stream.unused_sink_table(name) {
        None => Ok(Vec::new()),
        Some(unused) if stream.prints() || stream.sink_is_implicit => Err(unused.into()),
        Some(unused) => Ok(vec![Finding::warning(unused.to_string()).with_remedy(unused.remedy)]),
    }
}
