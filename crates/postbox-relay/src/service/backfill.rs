//! Chooses the stream from whose outbox a backfill gives one consumer past events. The queue's `RosterEditor` copies them.

use super::error::Error;
use super::membership::Membership;
use super::operations::describe;
use crate::config::MAIN_STREAM;
use postbox_queue::internal::{Additions, BackfillPlan, BackfillRequest, Outbox, Provenance, Target, keeps_ids};
use postbox_sources::admin::{Filter, Progress};

impl Membership<'_> {
    pub(crate) async fn plan_backfill(
        &self,
        request: &BackfillRequest,
        progress: Progress<'_>,
    ) -> Result<BackfillPlan, Error> {
        let (outbox, target) = self.target(request)?;
        Ok(self.editor.plan_backfill(request, &outbox, &target, progress).await?)
    }

    /// Returns what it has done, which may differ from the preview.
    pub(crate) async fn backfill(
        &self,
        request: &BackfillRequest,
        progress: Progress<'_>,
    ) -> Result<BackfillPlan, Error> {
        let (outbox, target) = self.target(request)?;
        let words = describe(&request.selection, &Filter::default());
        Ok(self.editor.backfill(request, &outbox, &target, &words, progress).await?)
    }

    /// The outbox to read, and the consumer as it is after the request's declaration.
    fn target(&self, request: &BackfillRequest) -> Result<(Outbox, Target), Error> {
        let settings = &self.service.settings;
        let roster = &self.editor.roster;
        let name = &request.consumer;

        let consumer = self.editor.consumer_after(request)?;

        // Only a section in the file can name other streams. A subscriber gets its events from the main stream.
        let configured = settings.receive.get(name).filter(|section| section.provenance == Provenance::File);
        let mut streams = configured.map_or(vec![MAIN_STREAM], |section| settings.streams_reaching(section));
        streams.retain(|stream| request.selection.stream.as_ref().is_none_or(|only| only == stream));
        if streams.len() > 1 {
            let hint = match request.rebuilds {
                true => {
                    "start it under a new name, and run `postbox consumers add NAME --since all` with each --stream"
                        .into()
                }
                false => format!("set --stream to one of: {}", streams.join(", ")),
            };
            return Err(Error::invalid(format!("consumer {name} gets several streams"), hint));
        }

        // `queue_beside` is the stream's own database, if that can have a queue.
        let shares_database =
            |stream: &str| settings.queue_beside(stream).is_some_and(|it| it.name == self.database.name);
        let is_readable = |stream: &&str| settings.queue_beside(stream).is_some_and(|it| it.is_own_outbox());
        let feeds_consumer = |stream: &&str| {
            configured.is_some() || shares_database(stream) && (consumer.gets(stream) || request.declaration.is_some())
        };
        // Without `keeps_ids`, the inbox may know events by other ids than the outbox, and would drop no duplicate.
        let Some(stream) = streams.pop().filter(is_readable).filter(feeds_consumer).filter(|_| keeps_ids(&consumer))
        else {
            return Err(Error::refused(
                format!("consumer {name} does not get its events unchanged from an outbox on PostgreSQL or MySQL here"),
                "pass the configuration that has its stream; otherwise use `postbox seek` for a broker, or `postbox \
                 events replay` without --consumer for another source",
            ));
        };

        // If a stream of its own database feeds the consumer directly, the stored declarations apply. Otherwise the file does.
        let mut target = match configured.filter(|section| !shares_database(stream) || !section.is_fed_by_streams()) {
            Some(section) => Target::new(name, section, roster),
            None => Target::stored(&settings.stream_options(stream), &consumer, roster)?,
        };
        target.policy.event_types = consumer.event_types();
        target.policy.additions = Additions::of(&consumer);

        let outbox = self.service.outbox(stream)?;
        if request.reads_archive && outbox.archive.is_none() {
            return Err(Error::invalid(
                "source.archive is not set",
                "set it to the folder that the relays archive into",
            ));
        }
        Ok((outbox, target))
    }
}
