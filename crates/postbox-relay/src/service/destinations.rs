//! Tells operators where a stream's relays send its events, and how to repair a stream that had two destinations.
//!
//! Relays that share a stream also share its progress. If their destinations differ, which is a *conflict*, each
//! destination misses the events that went to the other. A conflict has one report per destination, oldest first.

use super::error::Error;
use super::sources::Service;
use crate::config::{Database, SourceType};
use crate::destinations::{Change, Conflict, Record};
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_queue::internal::advice::shell_quote;
use postbox_sources::admin::{Finding, Trace};
use serde_json::{Value, json};

/// The destinations that a stream's relays have recorded in the database.
#[derive(Clone, Default)]
pub(crate) struct Destinations {
    /// Its `changes` are the history of the stream's destination, oldest first. All times are in Unix microseconds.
    record: Record,
    /// Set while the relays have different destinations. The string is the hint.
    pub(crate) conflict: Option<(Conflict, String)>,
    /// The database's tables are too old to store destinations.
    needs_migration: bool,
}

/// Where a published event went.
#[derive(Debug)]
pub(crate) struct SentTo {
    pub(crate) destination: String,
    /// If the stream has another destination now: that one, and the command that sends it what it has missed.
    pub(crate) repair: Option<(String, String)>,
}

impl Destinations {
    pub(super) fn changes_json(&self) -> Value {
        let change = |change: &Change| {
            json!({
                "destination": change.destination,
                "at": time(change.at),
                // No event that went to this destination is older. It precedes `at` if the stream had a backlog.
                "replay_since": time(change.oldest_event),
            })
        };
        self.record.changes.iter().map(change).collect()
    }

    pub(super) fn conflict_json(&self) -> Value {
        let Some((conflict, hint)) = &self.conflict else { return Value::Null };

        let relays = conflict.reports.iter().map(
            |report| json!({ "relay": report.relay, "destination": report.destination, "since": time(report.since) }),
        );
        json!({
            "relays": Value::from_iter(relays),
            "duration_s": conflict.duration.as_secs(),
            "is_lasting": conflict.is_lasting(),
            "hint": hint,
        })
    }
}

impl Service {
    pub(super) async fn destinations(&self, database: Database<'_>, stream: &str) -> Result<Destinations, Error> {
        let (record, now) = match self.admin(database)?.destinations(stream).await? {
            StoredDestinations::Found { text, now } => (Record::parse(&text), now),
            StoredDestinations::Absent => return Ok(Destinations::default()),
            StoredDestinations::OldSchema => {
                return Ok(Destinations { needs_migration: true, ..Destinations::default() });
            }
        };

        let conflict = record.conflict(now).map(|conflict| {
            let hint = self.conflict_hint(database, stream, &record, &conflict);
            (conflict, hint)
        });
        Ok(Destinations { record, conflict, needs_migration: false })
    }

    /// A conflict is a warning at first, and fails the check once it has outlasted a deploy. It stays a warning if only host
    /// names differ, because they may all lead to one server.
    pub(super) async fn check_destinations(
        &self,
        database: Database<'_>,
        stream: &str,
    ) -> Result<Option<Finding>, Error> {
        let Destinations { conflict, needs_migration, .. } = self.destinations(database, stream).await?;

        // The outboxes on PostgreSQL and SQLite report their old versions themselves.
        if needs_migration && !database.is_own_outbox_on_postgres_or_sqlite() {
            let what = format!("stream {stream}: comparing the relays' destinations needs newer side tables");
            return Ok(Some(Finding::passed(what).with_remedy("postbox migrate".into())));
        }

        Ok(conflict.map(|(conflict, hint)| {
            let what = format!("stream {stream}: {conflict}");
            let finding = if conflict.is_failure() { Finding::failed(what) } else { Finding::warning(what) };
            finding.with_remedy(hint)
        }))
    }

    /// `None` for a consumer, for an event that is not published, and if no destination was recorded for it.
    pub(crate) async fn sent_to(&self, trace: &Trace) -> Option<SentTo> {
        let published = trace.published_at.as_ref()?.parse::<jiff::Timestamp>().ok()?.as_microsecond();
        let database = self.database_of_stream(&trace.stream).await.ok().filter(|database| !database.is_queue)?;
        let record = self.destinations(database, &trace.stream).await.ok()?.record;

        // `change` names the event's destination. The relay matters, because each shard's relay may have had another one.
        let change = record.change_for(published, trace.relay.as_deref())?;
        let current = &record.changes.last()?.destination;
        let missed = record.missed_since(current, change.at).filter(|_| *current != change.destination);

        let repair = missed.map(|since| (current.clone(), self.replay_command(&trace.stream, since)));
        Some(SentTo { destination: change.destination.clone(), repair })
    }

    /// The oldest destination keeps the stream. A new stream begins with the oldest event, and so needs no replay.
    fn conflict_hint(&self, database: Database<'_>, stream: &str, record: &Record, conflict: &Conflict) -> String {
        // A relay that prints beside one that fills queues is usually a developer's, so the other one should not change.
        let sending_to =
            |sink: &str| conflict.reports.iter().find(|it| it.destination.starts_with(&format!("{sink},")));
        if let (Some(printing), Some(_)) = (sending_to("stdout"), sending_to("queue")) {
            return format!(
                "stop {}, or give it a stream of its own; `postbox reconcile --consumer NAME` shows whether a consumer \
                 lacks events",
                printing.relay
            );
        }

        let others = Vec::from_iter(conflict.reports[1..].iter().map(|report| &*report.relay)).join(" and ");
        let rename = format!("rename [stream.{stream}] in the service of {others}");
        let catches_up = "without `begin`, the new stream first sends the events that the source still has";
        // The time from which a replay would give the oldest destination all events that went elsewhere.
        let mut missed = record.missed_by(&conflict.reports[0]);

        let fix = match database.section.kind {
            // postbox's own outbox on MySQL.
            SourceType::Log if !database.is_own_outbox_on_postgres_or_sqlite() => {
                // No destination gets a new stream here, so the replay must cover what any of them has missed.
                missed = conflict.reports.iter().filter_map(|report| record.missed_by(report)).min();
                format!(
                    "give all services the same [stream.{stream}], with a broker or a queue from which each consumes, \
                     because an outbox on MySQL has only one stream"
                )
            }
            SourceType::Table => format!(
                "{rename}, and set `done` there to a new column; the new stream first sends the rows that the table \
                 still has"
            ),
            SourceType::Wal => format!("{rename}, and its `slot` if that is set; {catches_up}"),
            _ => format!("{rename}; {catches_up}"),
        };

        let repair = match missed {
            None => String::new(),
            // DynamoDB does not support replays, so only a new stream can send the events again.
            Some(_) if database.section.kind == SourceType::Dynamodb => {
                format!("; {} has missed events too, so rename its stream as well", conflict.reports[0].relay)
            }
            Some(since) => format!("; after that deploy, run `{}`", self.replay_command(stream, since)),
        };
        let condition = if conflict.is_lasting() { "" } else { "unless a deploy is in progress, " };
        let alias = if conflict.may_be_one_server() {
            "give all relays the same host names if these lead to one server; otherwise "
        } else {
            ""
        };
        format!("{condition}{alias}{fix}{repair}")
    }

    fn replay_command(&self, stream: &str, since: i64) -> String {
        let tenant = self.settings.tenant.as_ref().map(|tenant| shell_quote(&tenant.name));
        let tenant = tenant.map(|name| format!(" --tenant {name}")).unwrap_or_default();

        format!("postbox events replay --stream {stream} --since {}{tenant}", time(since))
    }
}

fn time(micros: i64) -> String {
    jiff::Timestamp::from_microsecond(micros).map(|time| format!("{time:.6}")).unwrap_or_default()
}
