//! Collects the events of one page, from changes and their layouts.
//!
//! A layout says which column or expression fills each field of an event. A change that cannot be mapped becomes an
//! unreadable event: it carries the problem and the original change, and later becomes dead.

use super::change::{Change, Content};
use super::layout::{Evaluated, Layout, Values};
use crate::shared::capture::Page;
use crate::shared::size_limit;
use crate::table::debezium::{Routed, Router};
use crate::table::definition::Wal;
use crate::table::mapping::Mapping;
use crate::table::wal::keys::EarlierIdsByTable;
use postbox_engine::{EventParts, PageBuilder};
use uuid::Uuid;

/// A [`Page`] whose events can still be adjusted.
pub(crate) struct Decoded {
    pub(super) page: PageBuilder,
    /// The index and the due time of each event that is not due yet.
    delays: Vec<(u32, i64)>,
}

impl Decoded {
    pub(crate) fn finish(mut self) -> Page {
        Page { events: self.page.finish(), delays: self.delays, ..Page::default() }
    }
}

pub(super) struct EventBuilder<'a> {
    /// The mapping of `wal_event`, the table that keeps a copy of each event that is held or spooled.
    copies: &'a Mapping,
    wal: &'a Wal,
    /// The rules for the events that keep their ids from before `postbox rebase` changed the namespace of derived ids.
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

    /// Adds the event for a change, or an unreadable event if something is wrong with it.
    pub(super) fn push(&mut self, change: &Change, layout: &Layout, values: Values<'_>, evaluated: Evaluated) {
        let mut row = layout.row(change.key.clone(), values, evaluated);
        let routed = self.route(change, layout, values);
        if routed.is_some() {
            row.default_event_type("unknown"); // Debezium's records do not have it
        }

        row.with_parts(&layout.mapping, change.id, Some(change.committed_at), |parts| {
            let mut parts = parts; // a shorter lifetime, so that it can borrow from `routed`
            if let Some(id) = self.earlier_id(change, &layout.mapping, Uuid::from_bytes(parts.event_id)) {
                parts.event_id = id.into_bytes();
            }

            let mut problem = parts.unreadable.map(str::to_owned);
            // The encoded key, partition, timestamp and headers of a record in Debezium's format.
            let mut verbatim = None;
            match &routed {
                Some(Ok(routed)) => {
                    parts.destination = Some(&*routed.topic);
                    parts.payload = routed.value.as_deref();
                    verbatim = Some(&routed.verbatim);
                }
                Some(Err(error)) => problem = Some(error.clone()),
                None => {}
            }
            if let Some(problem) = problem.or_else(|| self.problem(change, &parts)) {
                return self.push_original(change, parts, &problem);
            }

            let Decoded { page, delays } = &mut self.decoded;
            if let Some(due) = row.available_at().filter(|due| *due > change.read_at) {
                delays.push((page.len() as u32, due));
            }
            page.push(&parts);
            // The origin is the key that a copy of the event has in `wal_event`.
            page.set_last_origin(&change.key);
            if let Some(verbatim) = verbatim {
                page.set_last_verbatim(verbatim);
            }
        });
    }

    /// The id from before a rebase, if the event keeps that instead of `id`.
    fn earlier_id(&self, change: &Change, mapping: &Mapping, id: Uuid) -> Option<Uuid> {
        if self.earlier_ids.is_empty() {
            return None; // the usual case, which need not build the table's name
        }
        self.earlier_ids.get(&mapping.other_name())?.of(mapping, id, change)
    }

    /// The record in Debezium's format, if that is configured.
    fn route(&self, change: &Change, layout: &Layout, values: Values<'_>) -> Option<Result<Routed, String>> {
        let options = &self.wal.options;
        match &change.content {
            Content::Row { .. } => {
                let router = layout.router.as_ref()?;
                let values = Vec::from_iter(values.iter().map(Option::as_deref));
                Some(router.route(&values))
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

        // A row's texts come from the database, so only a message can have a character that it cannot store.
        if !matches!(change.content, Content::Message { .. }) {
            return None;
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
        if texts.iter().all(is_storable) {
            return None;
        }
        Some("a name in the message has a character that the database cannot store; hint: correct the writer".into())
    }

    /// Adds an event of which not even the id is known.
    pub(super) fn push_unmapped(&mut self, change: &Change, problem: &str) {
        // The table's name, or the messages' prefix, stands in for the types. The id and the aggregate come from the
        // copy's key, so the event blocks no other.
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

    /// Adds an unreadable event, whose payload is the original change.
    fn push_original(&mut self, change: &Change, parts: EventParts<'_>, problem: &str) {
        let original = change.content.to_json();
        self.decoded.page.push(&EventParts {
            payload: Some(&original[..]),
            content_type: "application/json",
            unreadable: Some(problem),
            ..parts
        });
        self.decoded.page.set_last_origin(&change.key);
    }

    pub(super) fn finish(self) -> Decoded {
        self.decoded
    }
}
