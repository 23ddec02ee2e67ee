//! `[source.dynamodb]`.

use super::error::{ConfigError, invalid};
use postbox_engine::{SourceError, SourceErrorKind};
use postbox_sources::admin::Admin;
use postbox_sources::{BoxGroup, Databases, SourceConfig};
use serde::Deserialize;
use std::sync::Arc;

/// `dynamodb.toml` describes the keys.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct DynamodbSection {
    pub(crate) table: String,
}

impl DynamodbSection {
    /// `key` is the name of the source's table in the configuration.
    pub(super) fn validate(&self, key: &str) -> Result<(), ConfigError> {
        Err(invalid(format!("{key}.type: this build lacks DynamoDB support"), "rebuild with `--features dynamodb`"))
    }

    /// Equal for two sections that name the same outbox.
    pub(super) fn identity(&self) -> String {
        self.table.clone()
    }

    pub(super) fn open_admin(&self) -> Result<Arc<dyn Admin>, SourceError> {
        Err(not_built())
    }

    pub(super) fn open(&self, _: &mut Databases, _: &SourceConfig, _: usize) -> Result<BoxGroup, SourceError> {
        Err(not_built())
    }
}

fn not_built() -> SourceError {
    SourceError::new(SourceErrorKind::Refused, "this build lacks DynamoDB support")
}
