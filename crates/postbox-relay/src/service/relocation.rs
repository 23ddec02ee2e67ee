//! Moves a consumer to its own database. The queue's `Relocation` changes both databases.
//!
//! This module adds what only the two configurations know: how the consumer gets its events now, and whether the broker has
//! them all.

use super::check::destination_of;
use super::error::Error;
use super::membership::Membership;
use crate::config::{MAIN_STREAM, ReceiveSettings};
use crate::failure::Failure;
use crate::receivers;
use postbox_queue::internal::{
    Relocation, Seek, Stage, StoredConsumer, keeps_ids, topic_matches, wait_until_delivered,
};
use postbox_sinks::internal::receive::Target;
use postbox_sources::admin::Progress;
use std::time::{Duration, Instant};

/// The preview does not wait for the streams, so it leaves out the timers that one of them may not have read yet.
const UNREAD_MAX: Duration = Duration::from_secs(60);

pub(crate) struct Move<'a> {
    pub(crate) name: &'a str,
    pub(crate) from: Membership<'a>,
    pub(crate) to: Membership<'a>,
    /// The new database's file, for the log of operations.
    pub(crate) file: String,
}

/// The streams of the present configuration that matter for a consumer without a position in the broker.
struct Streams<'a> {
    to_queue: Vec<&'a str>,
    to_broker: Vec<&'a str>,
}

impl<'a> Move<'a> {
    fn section(&self) -> &'a ReceiveSettings {
        &self.to.service.settings.receive[self.name]
    }

    fn relocation(&self) -> Relocation<'_> {
        Relocation { name: self.name, from: &self.from.editor, to: &self.to.editor, options: self.section() }
    }

    /// Applies the guards, and changes nothing.
    pub(crate) async fn plan(&self) -> Result<Stage, Failure> {
        let relocation = self.relocation();
        let stage = relocation.stage().await?;

        if stage == Stage::Ahead {
            match self.streams()? {
                Some(streams) => {
                    self.require_coverage(&streams).await?;
                    self.require_same_timers(&streams, UNREAD_MAX).await?;
                    self.find_ends().await?;
                }
                None => relocation.require_same_messages().await?,
            }
        }
        Ok(stage)
    }

    /// Returns once no handler runs.
    pub(crate) async fn stop(&self) -> Result<(), Failure> {
        Ok(self.relocation().stop().await?)
    }

    /// Does the steps after `stage`. `progress` gets the number of rows that are copied so far.
    pub(crate) async fn run(&self, stage: Stage, progress: Progress<'_>) -> Result<(), Failure> {
        let relocation = self.relocation();

        if stage == Stage::Ahead {
            relocation.reserve().await?;

            let streams = self.streams()?;
            if let Some(streams) = &streams {
                Box::pin(self.start_at_end(streams)).await?;
            }
            relocation.leave(streams.is_none(), &self.file).await?;
        }
        if stage != Stage::Arrived {
            Box::pin(relocation.transfer(progress)).await?;
        }

        let declaration = self.to.service.settings.declaration(self.name).expect("the file has the consumer");
        Ok(relocation.finish(declaration).await?)
    }

    /// `None` if the consumer already reads the new file's broker, and so has a position there.
    fn streams(&self) -> Result<Option<Streams<'a>>, Error> {
        let name = self.name;
        let settings = &self.from.service.settings;
        let consumer = self.from.editor.existing(name)?;
        let broker = self.section().origin();

        let is_local =
            |stream: &&str| settings.queue_beside(stream).is_some_and(|it| it.name == self.from.database.name);
        let local = Vec::from_iter(settings.stream.keys().map(String::as_str).filter(is_local));
        let to_queue =
            Vec::from_iter(local.iter().copied().filter(|it| settings.fills_queues(it) && consumer.gets(it)));

        if to_queue.is_empty() && consumer.broker() == Some(broker) {
            return Ok(None);
        }

        let to_broker = Vec::from_iter(settings.streams_reaching(self.section()).into_iter().filter(is_local));
        let is_own = |stream: &&str| settings.queue_beside(stream).is_some_and(|it| it.is_own_outbox());
        let can_catch_up = consumer.gets(MAIN_STREAM) && to_broker.iter().any(|it| *it == MAIN_STREAM && is_own(it));

        if to_broker.is_empty() || to_queue.is_empty() && !can_catch_up {
            return Err(Error::refused(
                format!("no stream of the present configuration sends the events of consumer {name} to {broker}"),
                format!("deploy a stream with sink = \"{broker}\" first, and run this command with its file"),
            ));
        }
        Ok(Some(Streams { to_queue, to_broker }))
    }

    /// Fails unless the new receiver would get each kind of recent event that the consumer wants, under the same id.
    async fn require_coverage(&self, streams: &Streams<'_>) -> Result<(), Failure> {
        let name = self.name;
        let service = self.from.service;
        let consumer = self.from.editor.existing(name)?;

        let mut together = (*service.settings).clone();
        together.receive.insert(name.into(), self.section().clone());
        if !keeps_ids(consumer) || together.declaration(name).is_none_or(|declared| declared.options.changes_ids) {
            return Err(Failure::failed(format!(
                "the events of consumer {name} would get other ids behind the broker"
            ))
            .remedy("use the envelope \"plain\" or \"debezium\", and no `fields.event_id`"));
        }

        let present = streams.to_queue.first().copied().unwrap_or(MAIN_STREAM);
        let present_route = service.route(present)?;
        let routes = streams.to_broker.iter().map(|stream| service.route(stream)).collect::<Result<Vec<_>, _>>()?;
        let admin = service.admin(service.settings.database_of(&service.settings.stream[present]))?;

        for sample in admin.routing_samples(present).await.map_err(Error::from)? {
            let is_wanted = destination_of(&present_route, &sample)
                .is_some_and(|topic| wants(consumer, present, &topic))
                && consumer.event_types().is_none_or(|types| types.contains(&sample.event_type))
                && sample.event_type != "postbox.heartbeat";
            let topics = Vec::from_iter(routes.iter().filter_map(|route| destination_of(route, &sample)));

            if is_wanted && !topics.iter().any(|topic| self.section().may_receive(topic)) {
                let hint = match topics.first() {
                    Some(topic) => format!("add {topic:?} to receive.{name}.topics in {}", self.file),
                    None => "give that type a route in the broker's stream".into(),
                };
                let problem = format!("the new receiver would not get the events of the type {:?}", sample.event_type);
                return Err(Failure::failed(problem).remedy(hint));
            }
        }
        Ok(())
    }

    async fn require_same_timers(&self, streams: &Streams<'_>, age: Duration) -> Result<(), Failure> {
        let settings = &self.from.service.settings;
        let has_own_outbox = |stream: &&&str| settings.queue_beside(stream).is_some_and(|it| it.is_own_outbox());

        for stream in streams.to_queue.iter().filter(has_own_outbox) {
            self.relocation().require_same_timers(stream, &streams.to_broker, age).await?;
        }
        Ok(())
    }

    /// Each of the new receiver's topics, with the position at its end.
    async fn find_ends(&self) -> Result<Vec<(String, String)>, Failure> {
        let name = self.name.to_owned();
        if !self.section().reads_groups() {
            let problem =
                format!("a queue in {} may have events from before consumer {name} began", self.section().origin());
            return Err(Failure::failed(problem).remedy("give the consumer a receiver in its present database first"));
        }
        let receiver = self.to.service.blocking(move |settings| receivers::build(settings, &name)).await?;

        let mut positions = Vec::new();
        for topic in &self.section().topics {
            let allows_repeats = false;
            positions.push((topic.clone(), receiver.locate(topic, Target::End, allows_repeats).await?.position));
        }
        Ok(positions)
    }

    /// The broker's older messages include some that the inbox does not know, and that must not be applied: those from before
    /// the consumer began, and those whose ids have expired. So the receiver reads none of them.
    async fn start_at_end(&self, streams: &Streams<'_>) -> Result<(), Failure> {
        let service = self.from.service;
        let began = Instant::now();

        for stream in &streams.to_broker {
            wait_until_delivered(&service.outbox(stream)?, false).await?;
        }

        let seek = Seek {
            consumer: self.name.into(),
            broker: self.section().origin(),
            positions: self.find_ends().await?,
            words: "to the end, for its move".into(),
            who: crate::identity::operator(),
            why: None,
        };
        self.to.service.queue(self.to.database)?.seek(&seek).await.map_err(Error::from)?;

        // The old queue needs every event before that position.
        for stream in &streams.to_queue {
            wait_until_delivered(&service.outbox(stream)?, true).await?;
        }
        self.require_same_timers(streams, began.elapsed()).await?;

        if streams.to_queue.is_empty() {
            let main = service.outbox(MAIN_STREAM)?;
            wait_until_delivered(&main, false).await?;
            Box::pin(self.relocation().catch_up(&main)).await?;
        }
        Ok(())
    }
}

fn wants(consumer: &StoredConsumer, stream: &str, topic: &str) -> bool {
    consumer.topics(stream).is_none_or(|patterns| patterns.iter().any(|pattern| topic_matches(pattern, topic)))
}
