//! Lists every published event of a time range, for `postbox reconcile`.

use super::pool::Pool;
use super::session::{AdminSession, Parameters, Rows};
use crate::admin::Filter;
use crate::admin::acts::Selection;
use crate::admin::scan::{Scanned, Visit};
use postbox_engine::{Event, EventParts, SourceError};
use postbox_postgres::internal::values::{lossy_text, optional_lossy_text};

pub(super) async fn scan(
    pool: &Pool,
    stream: &str,
    selection: &Selection,
    visit: Visit<'_>,
) -> Result<Scanned, SourceError> {
    let admin = AdminSession::open(pool, selection, &Filter::default(), true).await?;
    let streams = admin.streams(Some(stream)).await?;
    let (mut scanned, mut at) = (Scanned::default(), admin.ids.0);
    while at < admin.ids.1 {
        let (end, mut values) = (admin.batch_end(selection, at).await?, Parameters::default());
        let selected = admin.conditions(selection, "o", Rows::Outbox, &mut values);
        let states =
            admin.event_states_sql(&format!("o.id > {at} AND o.id <= {end} AND {selected}"), &streams, &mut values);
        let sql = format!(
            "SELECT state, uuid_send(event_id), aggregate_type, aggregate_id, event_type, destination,
               (extract(epoch FROM greatest(least(created_at, now()), 'epoch')) * 1000000)::bigint FROM ({states}) e"
        );
        for row in admin.rows("list events", &sql, &values).await?.iter().filter(|row| scanned.is_published(row.get(0)))
        {
            let event = Event::new(&EventParts {
                event_id: row.get::<_, &[u8]>(1).try_into().expect("a UUID has 16 bytes"),
                aggregate_type: &lossy_text(row, 2),
                aggregate_id: &lossy_text(row, 3),
                event_type: &lossy_text(row, 4),
                destination: optional_lossy_text(row, 5).as_deref(),
                ..EventParts::default()
            });
            visit(&event, Some(row.get(6)));
        }
        at = end;
    }
    admin.release(pool).await;
    Ok(scanned)
}
