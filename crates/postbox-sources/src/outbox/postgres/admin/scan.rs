//! Lists every published event of a time range, for `postbox reconcile`.

use super::pool::Pool;
use super::session::{AdminSession, Parameters};
use crate::admin::Filter;
use crate::admin::acts::Selection;
use postbox_db::internal::admin::scan::{Scanned, Visit};
use postbox_engine::{Event, EventParts, SourceError};
use postbox_postgres::internal::values::{lossy_text, optional_lossy_text};
use tokio_postgres::Row;

/// Passes the stream's published events to `visit`, one batch of ids at a time, and counts the others.
pub(super) async fn scan(
    pool: &Pool,
    stream: &str,
    selection: &Selection,
    visit: Visit<'_>,
) -> Result<Scanned, SourceError> {
    // `true` makes the session find `admin.ids`, the range of ids that contains the selected events.
    let admin = AdminSession::open(pool, selection, &Filter::default(), true).await?;
    let streams = admin.streams(Some(stream)).await?;
    let mut scanned = Scanned::default();

    let mut position = admin.ids.above;
    while position < admin.ids.up_to {
        let batch = admin.next_batch(selection, position).await?;
        let mut values = Parameters::default();
        let states = admin.batch_states_sql(selection, batch, &streams, &mut values);

        for row in &admin.rows("list events", &list_events_sql(&states), &values).await? {
            visit_row(row, &mut scanned, visit);
        }
        position = batch.up_to;
    }

    admin.release(pool).await;
    Ok(scanned)
}

/// `written_at` is the time of the write, in microseconds since the Unix epoch. A writer can set any `created_at`,
/// so the time is clamped between the epoch and now.
fn list_events_sql(states: &str) -> String {
    format!(
        "SELECT id, state, uuid_send(event_id) AS event_id, aggregate_type, aggregate_id, event_type, destination,
           (extract(epoch FROM greatest(least(created_at, now()), 'epoch')) * 1000000)::bigint AS written_at
         FROM ({states}) e
         ORDER BY id"
    )
}

/// Visits a row of `list_events_sql` if its event is published, and otherwise counts it.
fn visit_row(row: &Row, scanned: &mut Scanned, visit: Visit<'_>) {
    let state: &str = row.get("state");
    // This call also counts an event in any other state, in `scanned`.
    if !scanned.count_unless_published(state) {
        return;
    }

    let event = Event::new(&EventParts {
        id: row.get("id"),
        event_id: row.get::<_, &[u8]>("event_id").try_into().expect("a UUID has 16 bytes"),
        aggregate_type: &lossy_text(row, "aggregate_type"),
        aggregate_id: &lossy_text(row, "aggregate_id"),
        event_type: &lossy_text(row, "event_type"),
        destination: optional_lossy_text(row, "destination").as_deref(),
        ..EventParts::default()
    });
    let written_at: i64 = row.get("written_at");
    visit(&event, Some(written_at));
}
