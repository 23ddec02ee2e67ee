//! What `postbox reconcile` reads from SQLite: the published events of a time range, and a consumer's inbox.

use crate::admin::Filter;
use crate::admin::acts::{Moment, PIECE, Selection};
use crate::admin::inbox::{Inbox, InboxUse};
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::connection::{Database, clock};
use crate::outbox::sqlite::events::{optional_text, text};
use crate::outbox::sqlite::schema::with_outbox;
use crate::outbox::sqlite::selection::{Criteria, Parameters, conditions, state_in, streams};
use postbox_db::internal::admin::scan::{Scanned, Visit};
use postbox_engine::{Event, EventParts, SourceError};
use rusqlite::{Connection, OpenFlags, Row, params_from_iter};
use std::path::{Path, PathBuf};
use std::time::Duration;
use uuid::Uuid;

/// The retention in the inbox's trigger.
const INBOX_RETENTION: Duration = Duration::from_secs(30 * 86_400);

/// Passes each selected event that the stream has published to `visit`, in the order of their ids.
pub(crate) async fn scan(
    path: &Path,
    schema: &str,
    stream: &str,
    selection: &Selection,
    visit: Visit<'_>,
) -> Result<Scanned, SourceError> {
    // Relative times are resolved once, so that every page has the same range.
    let now_ms = with_outbox(path, schema, "read the clock", clock).await?;
    let fixed = |moment: Option<Moment>| moment.map(|moment| Moment::At(moment.micros(now_ms * 1_000)));
    let selection = Selection { since: fixed(selection.since), until: fixed(selection.until), ..selection.clone() };

    let mut scanned = Scanned::default();
    let mut after = 0;
    loop {
        let selection = selection.clone();
        let stream = stream.to_owned();
        let read = move |database: &Database, connection: &Connection| {
            read_page(database, connection, stream, &selection, now_ms, after)
        };
        let page = with_outbox(path, schema, "list events", read).await?;

        for (event, state) in &page {
            let is_published = scanned.count_unless_published(state);
            if is_published {
                visit(event, Some(event.created_at()));
            }
        }

        // A page with fewer than `PIECE` events is the last.
        let Some((last, _)) = page.get(PIECE - 1) else { return Ok(scanned) };
        after = last.id();
    }
}

/// The next selected events after id `after`, each with its state in the stream.
fn read_page(
    database: &Database,
    connection: &Connection,
    stream: String,
    selection: &Selection,
    now: i64,
    after: i64,
) -> Result<Vec<(Event, String)>, Failure> {
    streams(database, connection, Some(&stream))?; // refuses an unknown stream

    let mut values = Parameters::default();
    let state = state_in(&values.add(stream));
    let is_selected = conditions(Criteria { selection, filter: &Filter::default(), now }, None, &mut values);
    let select_page = format!(
        r#"SELECT o.id, {state} AS state, event_id, aggregate_type, aggregate_id, event_type, destination, created_at
        FROM "postbox_outbox" o
        WHERE o.id > {after} AND {is_selected}
        ORDER BY o.id
        LIMIT {PIECE}"#
    );

    let mut statement = connection.prepare(&database.sql(&select_page))?;
    Ok(statement.query_map(params_from_iter(values.0), event_and_state)?.collect::<rusqlite::Result<_>>()?)
}

fn event_and_state(row: &Row<'_>) -> rusqlite::Result<(Event, String)> {
    let destination = optional_text(row, "destination")?;
    let event = Event::new(&EventParts {
        id: row.get("id")?,
        event_id: text(row, "event_id")?.parse::<Uuid>().unwrap_or_default().into_bytes(),
        aggregate_type: &text(row, "aggregate_type")?,
        aggregate_id: &text(row, "aggregate_id")?,
        event_type: &text(row, "event_type")?,
        destination: destination.as_deref(),
        created_at: row.get::<_, i64>("created_at")?.saturating_mul(1_000),
        ..EventParts::default()
    });
    Ok((event, row.get("state")?))
}

/// A consumer's inbox. Its file need not have an outbox.
pub(crate) struct SqliteInbox {
    pub(crate) path: PathBuf,
    pub(crate) schema: String,
}

impl SqliteInbox {
    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Database, &Connection) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, SourceError> {
        let path = self.path.clone();
        let schema = self.schema.clone();
        let task = tokio::task::spawn_blocking(move || {
            let database = Database::open_unchecked(&path, &schema, OpenFlags::empty())?;
            database.run("read the inbox", |c| work(&database, c))
        });
        task.await.expect("the SQLite task does not panic")
    }
}

#[async_trait::async_trait]
impl Inbox for SqliteInbox {
    async fn received(&self, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError> {
        let mut values = Parameters::default();
        let consumer = values.add(consumer.to_owned());
        let events = values.add_all(&Vec::from_iter(events.iter().map(Uuid::to_string)));
        let select_received = format!(
            r#"SELECT event_id
            FROM "postbox_inbox"
            WHERE consumer = {consumer} AND event_id IN {events}"#
        );

        self.read(move |database, connection| {
            let mut statement = connection.prepare(&database.sql(&select_received))?;
            let ids = statement.query_map(params_from_iter(values.0), |row| text(row, 0))?;
            Ok(ids.collect::<rusqlite::Result<Vec<_>>>()?.iter().filter_map(|id| id.parse().ok()).collect())
        })
        .await
    }

    async fn describe(&self, consumer: &str) -> Result<InboxUse, SourceError> {
        let consumer = consumer.to_owned();
        self.read(move |database, connection| {
            let find_consumer = r#"SELECT
                EXISTS (SELECT 1 FROM "postbox_inbox" WHERE consumer = ?1),
                EXISTS (SELECT 1 FROM "postbox_inbox_position" WHERE consumer = ?1)"#;
            let (has_ids, has_positions) =
                connection.query_row(&database.sql(find_consumer), [consumer], |row| row.try_into())?;
            Ok(InboxUse { has_ids, has_positions, retention: INBOX_RETENTION })
        })
        .await
    }
}
