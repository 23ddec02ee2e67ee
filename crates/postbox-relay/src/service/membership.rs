//! Lists, renames and removes the consumers that a database stores, and takes a stream back from a broker.
//!
//! The roster is the list of these consumers. To take a stream back is to deliver it directly to their queues again.
//!
//! A declaration says which events a consumer wants. The stream's *mark* is set once it has run with another sink, and
//! keeps relays without a sink from serving it. The mark's `holders` are the relays that serve the stream now.

use super::error::{Error, ErrorKind};
use super::roster::open;
use super::sources::Service;
use crate::config::{Database, MAIN_STREAM, Settings};
use crate::receive::{count_late, keeps_ids, take_back};
use postbox_sources::admin::{Admin, Pause, PauseChange};
use postbox_sources::internal::queue::{Link, Operation, Options, Receipt, Roster, StoredConsumer};
use std::sync::Arc;
use std::time::Duration;

/// Marks a pause that lasts only while a command runs, so that a repeated command can tell it from an operator's pause.
const COMMAND_PAUSE_REASON: &str =
    "`postbox consumers` is changing or has renamed it; repeat that command if it was interrupted";

/// The stored consumers of one database, and who is changing them.
pub(crate) struct Membership<'a> {
    pub(super) service: &'a Service,
    pub(crate) database: Database<'a>,
    pub(super) link: Arc<Link>,
    pub(crate) roster: Roster,
    who: String,
    why: Option<String>,
}

#[derive(Default)]
pub(crate) struct TakeBackPlan {
    /// What each consumer would get.
    pub(crate) lines: Vec<String>,
    /// For each consumer, how many of those events would come after newer ones.
    pub(crate) late: Vec<(String, usize)>,
}

impl Service {
    /// The consumers of each database that can list some.
    pub(crate) async fn rosters(&self) -> Result<Vec<(Database<'_>, Roster)>, Error> {
        let mut rosters = Vec::new();
        for database in self.listing_databases() {
            let (_, roster) = open(database).await.map_err(|error| error.in_database(database))?;
            rosters.push((database, roster));
        }
        Ok(rosters)
    }

    /// Connects to the database that `source` names, or else to that of a configured consumer, or to the default one.
    pub(crate) async fn membership(
        &self,
        source: Option<&str>,
        consumers: &[&str],
        who: String,
        why: Option<String>,
    ) -> Result<Membership<'_>, Error> {
        let configured = consumers.iter().find_map(|name| self.settings.receive.get(*name));
        let database = match configured.filter(|_| source.is_none()) {
            Some(section) => self.settings.queue_of(section),
            // No database can list consumers. Opening the default one's queue yields the error that says why.
            None if self.listing_databases().is_empty() => self.settings.source_database().queue(),
            None => Settings::select(self.listing_databases(), source)?,
        };

        let (link, roster) = open(database).await?;
        if !roster.has_declarations() {
            let problem = "the queue is missing, or too old to list its consumers";
            return Err(Error::refused(database.label(problem), "run `postbox migrate queue`"));
        }
        Ok(Membership { service: self, database, link, roster, who, why })
    }
}

impl Membership<'_> {
    /// Call this after a prompt, during which the server may have closed the connection.
    pub(crate) async fn reconnect(&mut self) -> Result<(), Error> {
        (self.link, self.roster) = open(self.database).await?;
        Ok(())
    }

    /// Fails unless the database would accept the declaration.
    pub(super) async fn test_declaration(&self, name: &str, options: &Options) -> Result<(), Error> {
        if self.service.settings.stream.contains_key(name) {
            return Err(Error::invalid(format!("{name} is the name of a stream"), "choose another for the consumer"));
        }

        // Without a record, the declaration is rolled back. An error on an open connection means that it was rejected.
        match self.link.add(name, std::slice::from_ref(options), None).await {
            Err(error) if !self.link.is_closed() => {
                Err(Error { kind: ErrorKind::Invalid, message: error.problem().into(), hint: None })
            }
            tested => Ok(tested?),
        }
    }

    /// The number of queued events that would be deleted.
    pub(crate) async fn plan_remove(&self, name: &str) -> Result<u64, Error> {
        if self.roster.get(name).ok_or_else(|| unknown(name))?.is_attended() {
            return Err(Error::refused(
                format!("a running process still declares consumer {name}, or works for it"),
                "deploy a release without it first; a process that was killed counts for 30 more seconds",
            ));
        }
        Ok(self.link.queued(name, u32::MAX).await?)
    }

    pub(crate) async fn remove(&self, name: &str) -> Result<(), Error> {
        let events = self.plan_remove(name).await?;

        // `Link::remove` requires a paused consumer. The pause is lifted so that it cannot stop one that is added again.
        self.pause(name).await?;
        self.link.remove(self.record("remove", name, "", events)).await?;
        self.resume(name).await
    }

    /// The number of queued events that would move.
    pub(crate) async fn plan_rename(&self, old: &str, new: &str) -> Result<u64, Error> {
        let renamed_to = |name| self.roster.get(name).and_then(|consumer| consumer.renamed_to.as_deref());
        // An interrupted command may already have renamed the consumer, and repeating it must succeed.
        if renamed_to(old) != Some(new) {
            self.existing(old)?;
        }
        // A former name can be reused only to rename the same consumer back.
        if old == new || renamed_to(new).is_some_and(|current| current != old) {
            return Err(Error::invalid(format!("{new} is, or was, the name of a consumer"), "choose another new name"));
        }

        // Each of the two has queued an event that the other has ignored.
        let types = self.types_of_both(old, new);
        let types = types.as_deref();
        if self.link.has_queued_more(old, new, types).await? && self.link.has_queued_more(new, old, types).await? {
            let problem = format!("{old} and {new} have queued events of different types, whose order is unknown");
            return Err(Error::refused(problem, format!("repeat the command when the queue of {new} is empty")));
        }

        self.test_declaration(new, &Options::default()).await?;
        Ok(self.link.queued(old, u32::MAX).await?)
    }

    /// The types that either name lists. `None` means all.
    fn types_of_both(&self, old: &str, new: &str) -> Option<Vec<String>> {
        let consumers = [old, new].into_iter().filter_map(|name| self.existing(name).ok());
        Some(consumers.map(StoredConsumer::event_types).collect::<Option<Vec<_>>>()?.concat())
    }

    /// How many queued events of one name would come after a newer one that the other name has applied.
    pub(crate) async fn late_after_rename(&self, old: &str, new: &str) -> Result<usize, Error> {
        if self.existing(old).is_err() || self.existing(new).is_err() {
            return Ok(0);
        }

        let types = self.types_of_both(old, new);
        let of_old = self.link.lane_events(old, types.as_deref()).await?;
        let of_new = self.link.lane_events(new, types.as_deref()).await?;

        let mut late = 0;
        for (queued, other) in [(of_old, new), (of_new, old)] {
            let receipts = self.link.receipts(other, &Vec::from_iter(queued.iter().map(|(_, id)| *id))).await?;
            late += count_late(queued.iter().map(|(lane, id)| (lane, receipts.get(id) == Some(&Receipt::Applied))));
        }
        Ok(late)
    }

    /// The old name stays paused, because a relay of an earlier release may still fill its queue.
    pub(crate) async fn rename(&self, old: &str, new: &str) -> Result<(), Error> {
        let events = self.plan_rename(old, new).await?;

        // If the old name is gone, an interrupted command has already renamed the consumer.
        if self.existing(old).is_ok() {
            // Both names must be paused for the move. If an operator has paused the old one, the new one inherits that
            // reason, so `resume` leaves it paused.
            self.link.create(new).await?;
            let reason = self.pause_of(old).await?.map_or(Some(COMMAND_PAUSE_REASON.into()), |pause| pause.why);
            self.set_paused(new, true, reason).await?;
            self.pause(old).await?;

            let types = self.types_of_both(old, new);
            self.link.rename(old, types.as_deref(), self.record("rename", new, &format!("from {old}"), events)).await?;
        }

        // The review adds up the types of both names, before a worker can pass over an event.
        Box::pin(self.link.declare(&[], Duration::ZERO)).await?;
        self.resume(new).await
    }

    /// `None` if the stream already delivers to the stored consumers.
    pub(crate) async fn plan_take_back(&self) -> Result<Option<TakeBackPlan>, Error> {
        // Only the database of the default `[source]` has no name.
        if self.database.name.is_some() || !self.service.settings.has_outbox_beside_queue() {
            let problem = format!("only the stream {MAIN_STREAM} of postbox's own outbox can be taken back");
            return Err(Error::invalid(
                problem,
                "for another stream, set sink = \"queue\", and replay its recent events",
            ));
        }
        if !self.link.mark().await?.is_set {
            return Ok(None);
        }

        let history = self.service.history(MAIN_STREAM).await?;
        let mut plan = TakeBackPlan::default();
        for consumer in self.roster.consumers.iter().filter(|consumer| !consumer.is_retired()) {
            let effect = if !consumer.gets(MAIN_STREAM) {
                "gets no events until it is declared".into()
            } else if consumer.declarations.is_empty() || !keeps_ids(consumer) {
                // The outbox cannot show what is missing: nothing says what the consumer wanted, or its inbox has other ids.
                "may lack events that its broker still holds, so let its receiver finish first".into()
            } else {
                let owed = history.owed(consumer, &self.roster).await?;
                plan.late.push((consumer.name.clone(), owed.late));
                format!("gets {} missing events from the outbox", owed.events)
            };
            plan.lines.push(format!("consumer {} {effect}", consumer.name));
        }
        Ok(Some(plan))
    }

    pub(crate) async fn take_back(&self, report: impl Fn(&str)) -> Result<(), Error> {
        let mark = self.link.mark().await?;
        if !mark.is_set {
            return Ok(());
        }

        let history = self.service.history(MAIN_STREAM).await?;
        // `take_back` delivers the missing events and clears the mark. It returns false if a relay got a lease meanwhile.
        if !mark.holders.is_empty() || !take_back(&history, &mark, report).await? {
            let hint = "stop every relay that has the other sink, and repeat the command once its lease has ended";
            return Err(Error::refused(format!("a relay still leads stream {MAIN_STREAM}"), hint));
        }

        for consumer in self.roster.consumers.iter().filter(|consumer| consumer.gets(MAIN_STREAM)) {
            self.link.record(self.record("return", &consumer.name, "the stream, from its sink", 0)).await?;
        }
        Ok(())
    }

    pub(crate) fn existing(&self, name: &str) -> Result<&StoredConsumer, Error> {
        self.roster.get(name).filter(|consumer| consumer.renamed_to.is_none()).ok_or_else(|| unknown(name))
    }

    /// An entry for `postbox events log`. `selection` is free text, and `events` the number of events affected.
    pub(super) fn record<'a>(
        &'a self,
        verb: &'a str,
        consumer: &'a str,
        selection: &'a str,
        events: u64,
    ) -> Operation<'a> {
        Operation { verb, consumer, selection, who: &self.who, why: self.why.as_deref(), events: events.cast_signed() }
    }

    pub(super) async fn pause(&self, name: &str) -> Result<(), Error> {
        self.set_paused(name, true, Some(COMMAND_PAUSE_REASON.into())).await
    }

    /// Ends a command's pause, but not one that an operator has set.
    pub(super) async fn resume(&self, name: &str) -> Result<(), Error> {
        if self.pause_of(name).await?.is_some_and(|pause| pause.why.as_deref() == Some(COMMAND_PAUSE_REASON)) {
            self.set_paused(name, false, None).await?;
        }
        Ok(())
    }

    async fn pause_of(&self, name: &str) -> Result<Option<Pause>, Error> {
        let pauses = self.database.open_queue()?.including([name.to_owned()]).pauses().await?;
        Ok(pauses.into_iter().find(|pause| pause.stream == name))
    }

    async fn set_paused(&self, name: &str, pauses: bool, why: Option<String>) -> Result<(), Error> {
        self.database.open_queue()?.set_paused(&PauseChange::new(name, pauses, &self.who, why)).await?;
        Ok(())
    }
}

fn unknown(name: &str) -> Error {
    Error::invalid(format!("there is no consumer {name}"), "`postbox consumers list` shows them")
}
