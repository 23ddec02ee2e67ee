//! Turns rows and logical messages into events. A change that cannot be mapped becomes an unreadable event, which routing
//! makes dead. Its payload is the original change, so the slot can move on.

mod change;
mod event;
mod layout;
mod message;
mod outbox;
mod renames;

pub(in crate::table) use change::{Change, Content};
pub(in crate::table) use event::{Decoded, Page};
pub(in crate::table) use outbox::Outbox;

use super::pgoutput::{Attribute, Relation};
use crate::debezium::Router;
use crate::error::refused;
use crate::table::catalog::Description;
use crate::table::definition::{Table, Wal};
use crate::table::ids::Ids;
use crate::table::mapping::Mapping;
use crate::table::sql::Connection;
use event::EventBuilder;
use layout::Layout;
use message::Members;
use postbox_engine::{HeldEvent, SourceError, SourceErrorKind};
use std::borrow::Cow;
use std::sync::Arc;

/// Messages can have any number of shapes, so the cache of their layouts starts over at this size.
const LAYOUTS_MAX: usize = 256;

/// A layout, or why the columns cannot be mapped.
type Mapped = Result<Arc<Layout>, String>;

pub(in crate::table) struct Decoder {
    copies: Arc<Mapping>,
    pub(in crate::table) wal: Arc<Wal>,
    /// `None` if the source reads only messages.
    pub(in crate::table) outbox: Option<Outbox>,
    /// Whether times without a zone are in UTC.
    is_utc: bool,
    event_bytes_max: i64,
    row_layouts: Vec<(Arc<Relation>, Mapped)>,
    message_layouts: Vec<(Members, Mapped)>,
}

impl Decoder {
    /// Fails unless the rows that are written now can be mapped. `copies` is the mapping of `wal_event`.
    pub(in crate::table) async fn open(
        connection: &Connection,
        copies: &Arc<Mapping>,
        event_bytes_max: i64,
    ) -> Result<Decoder, SourceError> {
        let zone = connection.query_one("read the time zone", "SHOW TimeZone".into()).await?.text(0);
        let mut decoder = Decoder {
            copies: copies.clone(),
            wal: copies.table.wal.clone().expect("the copies belong to a WAL source"),
            outbox: None,
            is_utc: ["UTC", "Etc/UTC", "GMT"].contains(&&*zone),
            event_bytes_max,
            row_layouts: Vec::new(),
            message_layouts: Vec::new(),
        };
        if decoder.wal.has_table() {
            Box::pin(decoder.load_outbox(connection)).await?;
        }
        Ok(decoder)
    }

    async fn load_outbox(&mut self, connection: &Connection) -> Result<(), SourceError> {
        let outbox = Outbox::load(connection, &self.wal, &self.copies.namespace).await?;
        if let Some(earlier) = &self.outbox {
            outbox.mapping.require_fields(&earlier.mapping.recognized_fields())?;
        }
        for (key, field) in outbox.mapping.fields.all() {
            let is_in_wal = |name: &str| outbox.relation.columns.iter().any(|column| column.name == name);
            if let Some(column) =
                field.and_then(|field| field.column.as_ref()).filter(|column| !is_in_wal(&column.name))
            {
                return Err(refused(format!(
                    "table {}: the column {} is generated, so the WAL does not have it; hint: in [source.wal], set {key} \
                     to the column's expression",
                    outbox.mapping.description.label(),
                    column.name
                )));
            }
        }
        let layout = self.row_layout(connection, &outbox, &outbox.relation.columns).await?;
        self.row_layouts = vec![(outbox.relation.clone(), Ok(Arc::new(layout)))];
        self.outbox = Some(outbox);
        Ok(())
    }

    /// The rules for the ids of the table's events, or else of the messages.
    pub(in crate::table) fn ids(&self) -> Ids {
        let of_messages =
            || Ids::new(&self.copies.namespace, &message::describe(&self.wal.subject(), &Vec::new()).label());
        self.outbox.as_ref().map_or_else(of_messages, |outbox| outbox.mapping.ids.clone())
    }

    /// Whether the inserts into a relation are events. Follows a change of the table, or refuses it.
    pub(super) async fn recognize(
        &mut self,
        connection: &Connection,
        id: u32,
        relation: &Relation,
    ) -> Result<bool, SourceError> {
        let Some(outbox) = &self.outbox else { return Ok(false) };
        let is_outbox = outbox.includes(connection, id, relation).await?;
        if is_outbox && relation.columns != outbox.relation.columns {
            Box::pin(self.load_outbox(connection)).await?;
        }
        Ok(is_outbox)
    }

    pub(in crate::table) async fn decode(
        &mut self,
        connection: &Connection,
        changes: &[Change],
    ) -> Result<Decoded, SourceError> {
        let mut rows: Vec<(_, _, Cow<'_, [_]>)> = Vec::with_capacity(changes.len());
        for change in changes {
            rows.push(match &change.content {
                Content::Row { relation, values } => (change, self.of_row(connection, relation).await?, values.into()),
                Content::Message { position, content } => {
                    match message::to_row(content, position, &self.wal.outbox.options) {
                        Ok((members, values)) => (change, self.of_message(connection, members).await?, values.into()),
                        Err(problem) => (change, Err(problem), Cow::default()),
                    }
                }
            });
        }
        let mut events = EventBuilder::new(&self.copies, &self.wal, self.event_bytes_max);
        for run in rows.chunk_by(|a, b| matches!((&a.1, &b.1), (Ok(a), Ok(b)) if Arc::ptr_eq(a, b))) {
            match &run[0].1 {
                Ok(layout) => {
                    let values: Vec<_> = run.iter().map(|(_, _, values)| &**values).collect();
                    for ((change, _, values), evaluated) in run.iter().zip(layout.evaluate(connection, &values).await?)
                    {
                        events.push(change, layout, values, evaluated);
                    }
                }
                Err(problem) => events.push_unmapped(run[0].0, problem),
            }
        }
        Ok(events.finish())
    }

    /// Maps the held events again that could not be mapped before, because the configuration may have been corrected.
    pub(super) async fn revise(&mut self, connection: &Connection, held: &mut [HeldEvent]) -> Result<(), SourceError> {
        for HeldEvent { event, .. } in held.iter_mut().filter(|held| held.event.dead_id().is_none()) {
            let Some(content) = event.unreadable().and(event.payload()).and_then(Content::from_json) else { continue };
            let (key, committed_at) = (event.origin().unwrap_or_default().into(), event.created_at());
            let change = Change { id: event.held_id(), key, committed_at, read_at: i64::MAX, content };
            let mut page = self.decode(connection, &[change]).await?.page;
            page.set_last_key(event.key());
            *event = page.finish().pop().expect("each change becomes one event");
        }
        Ok(())
    }

    async fn of_row(&mut self, connection: &Connection, relation: &Arc<Relation>) -> Result<Mapped, SourceError> {
        let is_same = |known: &Arc<Relation>| Arc::ptr_eq(known, relation) || known.columns == relation.columns;
        if let Some((known, mapped)) = self.row_layouts.iter_mut().find(|(known, _)| is_same(known)) {
            known.clone_from(relation); // the next row then needs only the pointer comparison
            return Ok(mapped.clone());
        }
        let Some(outbox) = &self.outbox else {
            return Ok(Err("the event is a row, but [source.wal] has no table; hint: set table".into()));
        };
        let mut layout = Box::pin(self.row_layout(connection, outbox, &relation.columns)).await;
        // The configuration has today's names, which may not be those of the row.
        let renamed = renames::current_names(&relation.columns, &outbox.history).filter(|_| layout.is_err());
        let columns = renamed.as_ref().unwrap_or(&relation.columns);
        if renamed.is_some() {
            layout = Box::pin(self.row_layout(connection, outbox, columns)).await;
        }
        let mapped = match layout {
            Ok(layout) => Ok(Arc::new(layout)),
            Err(error) => {
                let (description, _) = outbox.describe(connection, columns).await?;
                Box::pin(self.failing_layout(connection, &self.wal.outbox, description, error)).await?
            }
        };
        self.row_layouts.push((relation.clone(), mapped.clone()));
        Ok(mapped)
    }

    async fn row_layout(
        &self,
        connection: &Connection,
        outbox: &Outbox,
        columns: &[Attribute],
    ) -> Result<Layout, SourceError> {
        let (description, typed) = outbox.describe(connection, columns).await?;
        let router = self.wal.options.debezium.as_ref().map(|options| {
            Router::new(options, &description.schema, &description.name, &typed)
                .map_err(|problem| refused(format!("table {}: {problem}", description.label())))
        });
        let router = router.transpose()?;
        let mut mapping = Mapping::new(&self.wal.outbox, description, &self.copies.namespace, None)?;
        // Only the server can tell whether an expression is binary.
        if let (Some(payload), Some(checked)) = (&mut mapping.fields.payload, &outbox.mapping.fields.payload) {
            payload.kind = if payload.column.is_none() { checked.kind } else { payload.kind };
        }
        self.layout(connection, mapping, router).await
    }

    async fn of_message(&mut self, connection: &Connection, members: Members) -> Result<Mapped, SourceError> {
        if let Some((_, mapped)) = self.message_layouts.iter().find(|(known, _)| *known == members) {
            return Ok(mapped.clone());
        }
        let description = message::describe(self.wal.options.message_prefix.as_deref().unwrap_or_default(), &members);
        let table =
            Arc::new(Table { options: message::options(&self.wal, &description), ..(*self.wal.outbox).clone() });
        let mapped = match Box::pin(self.plain_layout(connection, &table, description.clone())).await {
            Ok(layout) => Ok(Arc::new(layout)),
            Err(error) => Box::pin(self.failing_layout(connection, &table, description, error)).await?,
        };
        if self.message_layouts.len() == LAYOUTS_MAX {
            self.message_layouts.clear();
        }
        self.message_layouts.push((members, mapped.clone()));
        Ok(mapped)
    }

    /// A layout whose events are dead because of `error`. It maps only the id and the aggregate, so that an event can be
    /// found, and blocks its aggregate if it should.
    async fn failing_layout(
        &self,
        connection: &Connection,
        table: &Table,
        description: Description,
        error: SourceError,
    ) -> Result<Mapped, SourceError> {
        let (problem, mut table) = (problem_of(connection, error)?, table.clone());
        table.options = table.options.only_identity();
        match self.plain_layout(connection, &Arc::new(table), description).await {
            Ok(layout) => Ok(Ok(Arc::new(layout.failing(problem)))),
            Err(error) => problem_of(connection, error).map(|_| Err(problem)),
        }
    }

    async fn plain_layout(
        &self,
        connection: &Connection,
        table: &Arc<Table>,
        description: Description,
    ) -> Result<Layout, SourceError> {
        self.layout(connection, Mapping::new(table, description, &self.copies.namespace, None)?, None).await
    }

    async fn layout(
        &self,
        connection: &Connection,
        mut mapping: Mapping,
        router: Option<Router>,
    ) -> Result<Layout, SourceError> {
        mapping.stores_unicode = self.copies.stores_unicode;
        let layout = Layout::new(mapping, router, self.is_utc);
        layout.verify(connection).await?;
        Ok(layout)
    }
}

/// Why columns cannot be mapped. A failure of the database stays an error.
fn problem_of(connection: &Connection, error: SourceError) -> Result<String, SourceError> {
    if error.kind != SourceErrorKind::Refused || connection.is_closed() {
        return Err(error);
    }
    // The original hint is about the current table, and could break the mapping of all other events.
    let problem = error.message.split("; hint: ").next().unwrap_or_default();
    Ok(format!("{problem}; hint: correct the writer, or correct [source.wal] and run `postbox events retry`"))
}
