//! Turns rows and logical messages into events. A change that cannot be mapped becomes an unreadable event, which routing
//! makes dead. Its payload is the original change, so the slot can move on.

mod change;
mod encoding;
mod event;
mod layout;
mod message;
mod outbox;
mod renames;

pub(in crate::table) use change::{Change, Content};
pub(in crate::table) use encoding::Encoding;
pub(in crate::table) use event::Decoded;
pub(in crate::table) use outbox::Outbox;

use super::pgoutput::{Attribute, Relation};
use crate::db::sql::Connection;
use crate::error::refused;
use crate::table::catalog::Description;
use crate::table::definition::{Table, Wal};
use crate::table::ids::Ids;
use crate::table::mapping::Mapping;
use crate::table::wal::debezium::Router;
use crate::table::wal::keys::EarlierIdsByTable;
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

pub(crate) struct Decoder {
    copies: Arc<Mapping>,
    pub(crate) wal: Arc<Wal>,
    /// The first table, followed by the `other_tables`. Empty if the source reads only messages.
    pub(crate) outboxes: Vec<Outbox>,
    pub(super) encoding: Encoding,
    /// In the database's encoding.
    pub(super) message_prefix: Option<Vec<u8>>,
    pub(super) earlier_ids: EarlierIdsByTable,
    /// Whether times without a zone are in UTC.
    is_utc: bool,
    /// See [`Decoder::require_all_columns`].
    requires_all_columns: bool,
    event_bytes_max: i64,
    row_layouts: Vec<(Arc<Relation>, Mapped)>,
    message_layouts: Vec<(Members, Mapped)>,
}

impl Decoder {
    /// Fails unless the rows that are written now can be mapped. `copies` is the mapping of `wal_event`.
    pub(crate) async fn open(
        connection: &Connection,
        copies: &Arc<Mapping>,
        event_bytes_max: i64,
    ) -> Result<Decoder, SourceError> {
        let sql = "SELECT current_setting('TimeZone'), current_setting('server_encoding')";
        let settings = connection.query_one("read the session's settings", sql.into()).await?;
        let mut decoder = Decoder {
            copies: copies.clone(),
            wal: copies.table.wal.clone().expect("the copies belong to a WAL source"),
            outboxes: Vec::new(),
            encoding: Encoding(settings.text(1)),
            message_prefix: None,
            earlier_ids: EarlierIdsByTable::new(),
            is_utc: ["UTC", "Etc/UTC", "GMT"].contains(&&*settings.text(0)),
            requires_all_columns: false,
            event_bytes_max,
            row_layouts: Vec::new(),
            message_layouts: Vec::new(),
        };
        if let Some(prefix) = &decoder.wal.options.message_prefix {
            decoder.message_prefix = Some(decoder.encoding.encode(connection, prefix).await?);
        }
        Box::pin(decoder.load_outboxes(connection)).await?;
        Ok(decoder)
    }

    async fn load_outboxes(&mut self, connection: &Connection) -> Result<(), SourceError> {
        let (mut outboxes, mut layouts) = (Vec::new(), Vec::new());
        for table in self.wal.tables() {
            let outbox = Outbox::load(connection, &table, &self.copies, &self.encoding).await?;
            if let Some(earlier) = self.outboxes.first() {
                outbox.mapping.require_fields(&earlier.mapping.recognized_fields())?;
            }
            outbox.require_logged_columns()?;
            outbox.require_same_mapping(outboxes.first().unwrap_or(&outbox))?;
            let layout = self.row_layout(connection, &outbox, &outbox.relation.columns).await?;
            layouts.push((outbox.relation.clone(), Ok(Arc::new(layout))));
            outboxes.push(outbox);
        }
        self.outboxes = outboxes;
        self.row_layouts = layouts;
        Ok(())
    }

    /// The mappings of the tables.
    pub(crate) fn tables(&self) -> Vec<Arc<Mapping>> {
        self.outboxes.iter().map(|outbox| outbox.mapping.clone()).collect()
    }

    fn outbox_of(&self, relation: &Relation) -> Option<&Outbox> {
        self.outboxes.iter().find(|outbox| outbox.relation.other_table == relation.other_table)
    }

    /// The rules for the ids of the first table's events, or else of the messages.
    pub(crate) fn ids(&self) -> Ids {
        let of_messages =
            || Ids::new(&self.copies.known.namespace, &message::describe(&self.wal.subject(), &Vec::new()).label());
        self.outboxes.first().map_or_else(of_messages, |outbox| outbox.mapping.ids.clone())
    }

    /// Follows a change of the table's columns, or refuses it.
    pub(super) async fn follow(&mut self, connection: &Connection, relation: &Relation) -> Result<(), SourceError> {
        if self.outbox_of(relation).is_some_and(|outbox| relation.columns != outbox.relation.columns) {
            Box::pin(self.load_outboxes(connection)).await?;
        }
        Ok(())
    }

    /// From now on, a row is dead if it lacks a mapped column. Otherwise it counts as older than that column.
    pub(super) fn require_all_columns(&mut self) {
        if !std::mem::replace(&mut self.requires_all_columns, true) {
            self.row_layouts.clear();
        }
    }

    /// Turns changes in the database's encoding into events.
    pub(crate) async fn decode(
        &mut self,
        connection: &Connection,
        mut changes: Vec<Change>,
    ) -> Result<Decoded, SourceError> {
        self.encoding.decode_changes(connection, &mut changes).await?;
        self.map(connection, &changes).await
    }

    async fn map(&mut self, connection: &Connection, changes: &[Change]) -> Result<Decoded, SourceError> {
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
        let mut events = EventBuilder::new(&self.copies, &self.wal, &self.earlier_ids, self.event_bytes_max);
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
            let change = Change { id: event.held_id(), key, committed_at, xid: None, read_at: i64::MAX, content };
            let mut page = self.map(connection, &[change]).await?.page;
            page.set_last_key(event.key());
            *event = page.finish().pop().expect("each change becomes one event");
        }
        Ok(())
    }

    async fn of_row(&mut self, connection: &Connection, relation: &Arc<Relation>) -> Result<Mapped, SourceError> {
        let is_same = |known: &Arc<Relation>| {
            Arc::ptr_eq(known, relation)
                || known.columns == relation.columns
                    && known.doubt == relation.doubt
                    && known.other_table == relation.other_table
        };
        if let Some((known, mapped)) = self.row_layouts.iter_mut().find(|(known, _)| is_same(known)) {
            known.clone_from(relation); // the next row then needs only the pointer comparison
            return Ok(mapped.clone());
        }
        let Some(outbox) = self.outbox_of(relation) else {
            return Ok(Err(match &relation.other_table {
                Some(table) => format!("the event is a row of {table}; hint: list that table in other_tables again"),
                None => "the event is a row, but [source.wal] has no table; hint: set table".into(),
            }));
        };
        let (layout, columns) = Box::pin(self.earlier_layout(connection, outbox, &relation.columns)).await;
        let mapped = match (layout, &relation.doubt) {
            (Ok(layout), None) => Ok(Arc::new(layout)),
            (Ok(layout), Some(doubt)) => Ok(Arc::new(layout.failing(doubt.clone()))),
            (Err(error), _) => {
                let (description, _) = outbox.describe(connection, &columns).await?;
                Box::pin(self.failing_layout(connection, &outbox.mapping.table, description, error)).await?
            }
        };
        self.row_layouts.push((relation.clone(), mapped.clone()));
        Ok(mapped)
    }

    /// The layout for rows with these columns, and the columns under the names that it uses. The configuration has
    /// today's names, which may not be those of the row.
    async fn earlier_layout(
        &self,
        connection: &Connection,
        outbox: &Outbox,
        columns: &[Attribute],
    ) -> (Result<Layout, SourceError>, Vec<Attribute>) {
        let as_written = self.row_layout(connection, outbox, columns).await;
        let lacks = |layout: &Layout| outbox.mapping.field_missing_from(&layout.mapping);
        if as_written.as_ref().is_ok_and(|layout| lacks(layout).is_none()) {
            return (as_written, columns.into());
        }
        let exists = |column: &Attribute| outbox.relation.columns.iter().any(|now| now.name == column.name);
        let (layout, columns, is_understood) = match renames::current_names(columns, &outbox.history) {
            Some(renamed) => (self.row_layout(connection, outbox, &renamed).await, renamed, true),
            None => (as_written, columns.into(), columns.iter().all(exists)),
        };
        let layout = layout.and_then(|layout| match lacks(&layout) {
            Some(field) if self.requires_all_columns || !is_understood => {
                Err(refused(format!("the WAL has the row without the column for {field}")))
            }
            _ => Ok(layout),
        });
        (layout, columns)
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
        self.layout(connection, Mapping::new(&outbox.mapping.table, description, &self.copies.known)?, router).await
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
        self.layout(connection, Mapping::new(table, description, &self.copies.known)?, None).await
    }

    async fn layout(
        &self,
        connection: &Connection,
        mut mapping: Mapping,
        router: Option<Router>,
    ) -> Result<Layout, SourceError> {
        mapping.stores_unicode = self.copies.stores_unicode;
        Box::pin(Layout::open(connection, mapping, router, self.is_utc, self.encoding.needs_conversion())).await
    }
}

/// Why columns cannot be mapped. A failure of the database stays an error.
fn problem_of(connection: &Connection, error: SourceError) -> Result<String, SourceError> {
    if error.kind != SourceErrorKind::Refused || connection.is_closed() {
        return Err(error);
    }
    // The original hint is about the current table, and could break the mapping of all other events.
    let problem = error.problem();
    Ok(format!("{problem}; hint: correct the writer, or correct [source.wal] and run `postbox events retry`"))
}
