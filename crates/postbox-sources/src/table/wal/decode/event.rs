//! Collects the events of one page, from changes and their layouts.

use super::change::{Change, Content};
use super::layout::{Evaluated, Layout, Values};
use crate::shared::capture::Page;
use crate::shared::size_limit;
use crate::table::definition::Wal;
use crate::table::mapping::Mapping;
use crate::table::wal::debezium::{Routed, Router};
use crate::table::wal::keys::{EarlierIds, EarlierIdsByTable};
use postbox_engine::{EventParts, PageBuilder};
use uuid::Uuid;

/// A [`Page`] whose events can still be adjusted.
pub(crate) struct Decoded {
    pub(super) page: PageBuilder,
    delays: Vec<(u32, i64)>,
}

impl Decoded {
    pub(crate) fn finish(mut self) -> Page {
        Page { events: self.page.finish(), delays: self.delays, ..Page::default() }
    }
}

pub(super) struct EventBuilder<'a> {
    copies: &'a Mapping,
    wal: &'a Wal,
    earlier_ids: &'a EarlierIdsByTable,
    event_bytes_max: i64,
    decoded: Decoded,
}

impl<'a> EventBuilder<'a> {
    pub(super) fn new(
        copies: &'a Mapping,
        wal: &'a Wal,
        earlier_ids: &'a EarlierIdsByTable,
        event_bytes_max: i64,
    ) -> EventBuilder<'a> {
        let decoded = Decoded { page: PageBuilder::default(), delays: Vec::new() };
        EventBuilder { copies, wal, earlier_ids, event_bytes_max, decoded }
    }

    pub(super) fn push(&mut self, change: &Change, layout: &Layout, values: Values<'_>, evaluated: Evaluated) {
        let mut row = layout.row(change.key.clone(), values, evaluated);
        let routed = self.route(change, layout, values);
        if routed.is_some() {
            row.default_event_type("unknown"); // Debezium's records do not have it
        }
        row.with_parts(&layout.mapping, change.id, Some(change.committed_at), |parts| {
            let mut parts = parts; // a shorter lifetime, so that it can borrow from `routed`
            let earlier = |ids: &EarlierIds| ids.of(&layout.mapping, Uuid::from_bytes(parts.event_id), change);
            let ids =
                if self.earlier_ids.is_empty() { None } else { self.earlier_ids.get(&layout.mapping.other_name()) };
            parts.event_id = ids.and_then(earlier).map_or(parts.event_id, Uuid::into_bytes);
            let (mut problem, mut verbatim) = (parts.unreadable.map(str::to_owned), None);
            match &routed {
                Some(Ok(routed)) => {
                    (parts.destination, parts.payload) = (Some(&*routed.topic), routed.value.as_deref());
                    verbatim = Some(&routed.verbatim);
                }
                Some(Err(error)) => problem = Some(error.clone()),
                None => {}
            }
            if let Some(problem) = problem.or_else(|| self.problem(change, &parts)) {
                return self.push_original(change, parts, &problem);
            }
            let due = row.available_at().filter(|due| *due > change.read_at);
            self.decoded.delays.extend(due.map(|due| (self.decoded.page.len() as u32, due)));
            self.decoded.page.push(&parts);
            self.decoded.page.set_last_origin(&change.key);
            if let Some(verbatim) = verbatim {
                self.decoded.page.set_last_verbatim(verbatim);
            }
        });
    }

    /// The record in Debezium's format, if that is configured.
    fn route(&self, change: &Change, layout: &Layout, values: Values<'_>) -> Option<Result<Routed, String>> {
        let options = &self.wal.options;
        match &change.content {
            Content::Row { .. } => {
                Some(layout.router.as_ref()?.route(&Vec::from_iter(values.iter().map(Option::as_deref))))
            }
            Content::Message { content, .. } => {
                Some(Router::route_message(options.debezium.as_ref()?, options.message_prefix.as_deref()?, content))
            }
        }
    }

    /// Finds an event that is too large, or whose copy could not be stored.
    fn problem(&self, change: &Change, parts: &EventParts<'_>) -> Option<String> {
        let size = (parts.payload.unwrap_or_default().len() + parts.headers.len()) as i64;
        if size > self.event_bytes_max {
            return Some(size_limit::reason(size));
        }
        let destination = parts.destination.unwrap_or_default();
        let texts = [
            parts.aggregate_type,
            parts.aggregate_id,
            parts.event_type,
            parts.content_type,
            parts.headers,
            destination,
        ];
        let is_storable = |text: &&str| !text.contains('\0') && (self.copies.stores_unicode || text.is_ascii());
        (matches!(change.content, Content::Message { .. }) && !texts.iter().all(is_storable)).then(|| {
            "a name in the message has a character that the database cannot store; hint: correct the writer".into()
        })
    }

    /// Adds an event of which not even the id is known.
    pub(super) fn push_unmapped(&mut self, change: &Change, problem: &str) {
        let subject = self.wal.subject();
        let parts = EventParts {
            id: change.id.0,
            replay: change.id.1,
            event_id: self.copies.ids.uuid(&change.key).into_bytes(),
            aggregate_type: &subject,
            aggregate_id: &change.key,
            event_type: &subject,
            schema_version: 1,
            created_at: change.committed_at,
            ..EventParts::default()
        };
        self.push_original(change, parts, problem);
    }

    fn push_original(&mut self, change: &Change, parts: EventParts<'_>, problem: &str) {
        let original = change.content.to_json();
        let (payload, content_type) = (Some(&original[..]), "application/json");
        self.decoded.page.push(&EventParts { payload, content_type, unreadable: Some(problem), ..parts });
        self.decoded.page.set_last_origin(&change.key);
    }

    pub(super) fn finish(self) -> Decoded {
        self.decoded
    }
}
