//! What a backfill needs beyond the outbox's rows: which of them are published, and the archive.

use super::pool::Pool;
use super::session::{AdminSession, Parameters};
use crate::admin::Filter;
use crate::admin::acts::Selection;
use crate::shared::archive::in_order;
use postbox_db::internal::admin::history::{Archive, ArchiveRequest};
use postbox_db::internal::sql::join;
use postbox_engine::SourceError;

/// An event that is only kept for another stream has no state in this one, and counts as published.
pub(super) async fn unpublished(pool: &Pool, stream: &str, ids: &[i64]) -> Result<Vec<i64>, SourceError> {
    let admin = AdminSession::open(pool, &Selection::default(), &Filter::default(), false).await?;

    let mut values = Parameters::default();
    let is_selected = format!("o.id = ANY ('{{{}}}'::bigint[])", join(ids, ","));
    let states = admin.event_states_sql(&is_selected, &[stream.to_owned()], &mut values);
    let list_unpublished = format!(
        "SELECT id
         FROM ({states}) e
         WHERE state <> 'published'"
    );
    let rows = admin.rows("read the states of past events", &list_unpublished, &values).await?;

    admin.release(pool).await;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

pub(super) async fn archive(pool: &Pool, request: ArchiveRequest) -> Result<Archive, SourceError> {
    let admin = AdminSession::open(pool, &Selection::default(), &Filter::default(), false).await?;

    let mut values = Parameters::default();
    let read_prefix = format!("SELECT current_database() || '.' || {}", values.add(admin.name.clone()));
    let prefix: String = admin.one("name the archive's files", &read_prefix, &values).await?.get(0);
    admin.release(pool).await;

    tokio::task::spawn_blocking(move || in_order::open(&request, &prefix)).await.expect("reading does not panic")
}
