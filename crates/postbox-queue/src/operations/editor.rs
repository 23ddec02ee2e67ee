//! Removes the consumers that a database stores, and takes a stream back from a broker.
//!
//! The roster is the list of these consumers. To take a stream back is to deliver it directly to their queues again.
//!
//! A declaration says which events a consumer wants. The stream's *mark* is set once it has run with another sink, and
//! keeps relays without a sink from serving it. The mark's `holders` are the relays that serve the stream now.

use crate::database::link::Link;
use crate::database::log::Operation;
use crate::database::queue::Queue;
use crate::error::RequestError;
use crate::receive::direct::handover::take_back;
use crate::receive::direct::history::{History, keeps_ids};
use crate::receive::stream::Outbox;
use crate::roster::consumer::{MAIN_STREAM, StoredConsumer};
use crate::roster::declaration::Options;
use crate::roster::list::Roster;
use postbox_db::internal::admin::{Admin, Pause, PauseChange};
use std::sync::Arc;

/// Marks a pause that lasts only while a command runs, so that a repeated command can tell it from an operator's pause.
/// The log of operations stores this text, so it must never change.
pub const COMMAND_PAUSE_REASON: &str =
    "`postbox consumers` is changing or has renamed it; repeat that command if it was interrupted";

/// The stored consumers of one database, and who is changing them.
pub struct RosterEditor {
    pub(super) queue: Arc<Queue>,
    /// The names of the streams, which no consumer may have.
    streams: Vec<String>,
    pub(super) link: Arc<Link>,
    pub roster: Roster,
    who: String,
    why: Option<String>,
}

#[derive(Default)]
pub struct TakeBackPlan {
    /// What each consumer would get.
    pub lines: Vec<String>,
    /// For each consumer, how many of those events would come after newer ones.
    pub late: Vec<(String, usize)>,
}

impl RosterEditor {
    /// Connects, and reads the roster. The log of admin operations records `who` and `why` with each change.
    pub async fn open(
        queue: Arc<Queue>,
        streams: Vec<String>,
        who: String,
        why: Option<String>,
    ) -> Result<RosterEditor, RequestError> {
        let link = Link::open(&queue).await?;
        let roster = Box::pin(link.roster()).await?;
        Ok(RosterEditor { queue, streams, link, roster, who, why })
    }

    /// Call this after a prompt, during which the server may have closed the connection.
    pub async fn reconnect(&mut self) -> Result<(), RequestError> {
        let link = Link::open(&self.queue).await?;
        self.roster = Box::pin(link.roster()).await?;
        self.link = link;
        Ok(())
    }

    /// Fails unless the database would accept the declaration.
    pub(super) async fn test_declaration(&self, name: &str, options: &Options) -> Result<(), RequestError> {
        if self.streams.iter().any(|stream| stream == name) {
            return Err(RequestError::invalid(
                format!("{name} is the name of a stream"),
                "choose another for the consumer",
            ));
        }

        // Without a record, the declaration is rolled back. An error on an open connection means that it was rejected.
        match self.link.add(name, std::slice::from_ref(options), None).await {
            Err(error) if !self.link.is_closed() => {
                Err(RequestError::Invalid { message: error.problem().into(), hint: None })
            }
            tested => Ok(tested?),
        }
    }

    /// The number of queued events that would be deleted.
    pub async fn plan_remove(&self, name: &str) -> Result<u64, RequestError> {
        if self.roster.get(name).ok_or_else(|| unknown(name))?.is_attended() {
            return Err(RequestError::refused(
                format!("a running process still declares consumer {name}, or works for it"),
                "deploy a release without it first; a process that was killed counts for 30 more seconds",
            ));
        }
        Ok(self.link.queued(name, u32::MAX).await?)
    }

    pub async fn remove(&self, name: &str) -> Result<(), RequestError> {
        let events = self.plan_remove(name).await?;

        // `Link::remove` requires a paused consumer. The pause is lifted so that it cannot stop one that is added again.
        self.pause(name).await?;
        self.link.remove(self.record("remove", name, "", events)).await?;
        self.resume(name).await
    }

    /// `None` if the stream already delivers to the stored consumers.
    pub async fn plan_take_back(&self, main: &Outbox) -> Result<Option<TakeBackPlan>, RequestError> {
        if !self.link.mark().await?.is_set {
            return Ok(None);
        }

        let history = History::open(main).await?;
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

    pub async fn take_back(&self, main: &Outbox, report: impl Fn(&str)) -> Result<(), RequestError> {
        let mark = self.link.mark().await?;
        if !mark.is_set {
            return Ok(());
        }

        let history = History::open(main).await?;
        // `take_back` delivers the missing events and clears the mark. It returns false if a relay got a lease meanwhile.
        if !mark.holders.is_empty() || !take_back(&history, &mark, report).await? {
            let hint = "stop every relay that has the other sink, and repeat the command once its lease has ended";
            return Err(RequestError::refused(format!("a relay still leads stream {MAIN_STREAM}"), hint));
        }

        for consumer in self.roster.consumers.iter().filter(|consumer| consumer.gets(MAIN_STREAM)) {
            self.link.record(self.record("return", &consumer.name, "the stream, from its sink", 0)).await?;
        }
        Ok(())
    }

    /// The number of events in a consumer's queue.
    pub async fn queued(&self, name: &str) -> Result<u64, RequestError> {
        Ok(self.link.queued(name, u32::MAX).await?)
    }

    pub fn existing(&self, name: &str) -> Result<&StoredConsumer, RequestError> {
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

    pub(super) async fn pause(&self, name: &str) -> Result<(), RequestError> {
        self.set_paused(name, true, Some(COMMAND_PAUSE_REASON.into())).await
    }

    /// Ends a command's pause, but not one that an operator has set.
    pub(super) async fn resume(&self, name: &str) -> Result<(), RequestError> {
        if self.pause_of(name).await?.is_some_and(|pause| pause.why.as_deref() == Some(COMMAND_PAUSE_REASON)) {
            self.set_paused(name, false, None).await?;
        }
        Ok(())
    }

    /// The reason for the pause of a consumer that takes this one's place.
    pub(super) async fn pause_reason(&self, name: &str) -> Result<Option<String>, RequestError> {
        Ok(self.pause_of(name).await?.map_or(Some(COMMAND_PAUSE_REASON.into()), |pause| pause.why))
    }

    async fn pause_of(&self, name: &str) -> Result<Option<Pause>, RequestError> {
        let pauses = self.queue.including([name.to_owned()]).pauses().await?;
        Ok(pauses.into_iter().find(|pause| pause.stream == name))
    }

    pub(super) async fn set_paused(&self, name: &str, pauses: bool, why: Option<String>) -> Result<(), RequestError> {
        self.queue.change_pause(&PauseChange::new(name, pauses, &self.who, why), false).await?;
        Ok(())
    }
}

fn unknown(name: &str) -> RequestError {
    RequestError::invalid(format!("there is no consumer {name}"), "`postbox consumers list` shows them")
}
