//! The public functions that run one admin call on a connection of their own.

use super::pool::Pool;
use super::{commands, events, operations, search};
use crate::admin::acts::{Act, Counts, Done, Listed, Record, Selection, Shown};
use crate::admin::{Filter, Progress, StreamStatus, Trace};
use postbox_engine::SourceError;

/// See [`Admin::status`](crate::admin::Admin::status).
pub async fn status(url: &str, schema: &str) -> Result<Vec<StreamStatus>, SourceError> {
    super::status::status(&Pool::new(url, schema)).await
}

/// See [`Admin::trace`](crate::admin::Admin::trace).
pub async fn trace(url: &str, schema: &str, event_id: &str) -> Result<Vec<Trace>, SourceError> {
    super::status::trace(&Pool::new(url, schema), event_id).await
}

/// See [`Admin::publish`](crate::admin::Admin::publish).
pub async fn publish(url: &str, schema: &str, event: &postbox::Event) -> Result<(), SourceError> {
    commands::publish(&Pool::new(url, schema), event).await
}

/// See [`Admin::list`](crate::admin::Admin::list).
pub async fn list(url: &str, schema: &str, selection: &Selection, limit: usize) -> Result<Vec<Listed>, SourceError> {
    search::list(&Pool::new(url, schema), selection, &Filter::default(), limit).await
}

/// See [`Admin::show`](crate::admin::Admin::show).
pub async fn show(url: &str, schema: &str, event_id: &str) -> Result<Option<Shown>, SourceError> {
    events::show(&Pool::new(url, schema), event_id).await
}

/// See [`Admin::records`](crate::admin::Admin::records).
pub async fn records(url: &str, schema: &str, limit: usize) -> Result<Vec<Record>, SourceError> {
    events::records(&Pool::new(url, schema), limit).await
}

/// See [`Admin::count`](crate::admin::Admin::count).
pub async fn count(url: &str, schema: &str, act: &Act, progress: Progress<'_>) -> Result<Counts, SourceError> {
    operations::count(&Pool::new(url, schema), act, &Filter::default(), progress).await
}

/// See [`Admin::apply`](crate::admin::Admin::apply).
pub async fn act(url: &str, schema: &str, act: &Act, progress: Progress<'_>) -> Result<Done, SourceError> {
    operations::act(&Pool::new(url, schema), act, &Filter::default(), progress).await
}
