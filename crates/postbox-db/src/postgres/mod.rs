//! Installs postbox's schema on PostgreSQL, and verifies it. The connections come from the crate `postbox-postgres`.
//!
//! `migrate` and `roles` create the objects and the grants. `catalog` and `inventory` find what was dropped since.
//! `exposure` revokes or reports grants that are too wide. `partitions` describes the outbox's ring of partitions.

pub mod catalog;
pub mod commit_order;
pub mod exposure;
pub mod inventory;
pub mod migrate;
pub mod partitions;
pub mod roles;
mod taken_names;

use crate::admin::Migrated;
use postbox::schema::Part;
use postbox_engine::SourceError;
use postbox_postgres::internal::session::connect_admin;
use postbox_postgres::internal::url::PostgresUrl;
use std::time::Duration;

/// Installs or upgrades one part of the schema. `retention` is the minimum time that published events are kept.
///
/// # Errors
/// The database is unavailable, the role lacks a privilege, or this build cannot use the installed schema.
pub async fn install(
    url: &PostgresUrl,
    schema: &str,
    part: &Part,
    retention: Duration,
) -> Result<Migrated, SourceError> {
    let mut session = connect_admin(url).await?;
    migrate::install(&mut session.client, schema, part, retention).await
}
