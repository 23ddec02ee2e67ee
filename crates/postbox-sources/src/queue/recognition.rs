//! Which rules find the fields of a consumer's messages. They decide ids and lanes, so the database remembers them.

use super::{Inlet, MIGRATE_HINT, Policy, Queue};
use crate::db::sql::Row;
use crate::error::refused;
use postbox_engine::SourceError;

const ACTION: &str = "read the consumer's recognition";

#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Recognition {
    /// The format of the whole message decides.
    #[default]
    Whole,
    /// Each field is the first of its usual headers, as in release 0.3.0.
    Legacy,
}

impl Recognition {
    pub(super) fn name(self) -> &'static str {
        if self == Recognition::Whole { "whole" } else { "legacy" }
    }

    fn from_rows(rows: &[Row]) -> Result<Recognition, SourceError> {
        match rows.first().map(|row| row.text(0)).as_deref() {
            None | Some("whole") => Ok(Recognition::Whole),
            Some("legacy") => Ok(Recognition::Legacy),
            Some(other) => {
                Err(refused(format!("the consumer has the unknown recognition {other:?}; hint: upgrade postbox")))
            }
        }
    }
}

impl Queue {
    fn recognition_sql(&self, consumer: &str) -> String {
        format!("SELECT recognition FROM {}.queue_consumer WHERE {}", self.schema, self.consumers_sql(Some(consumer)))
    }

    /// Messages from before this time, in microseconds since 1970, may have other ids under `policy` than in the inbox.
    pub async fn ids_changed_at(&self, consumer: &str, policy: &Policy) -> Result<Option<i64>, SourceError> {
        let sql = format!(
            "SELECT CASE WHEN id_field <> {} OR recognition <> {} THEN {} ELSE ids_changed_us END
             FROM {}.queue_consumer
             WHERE {}",
            self.dialect.literal(&policy.id_field),
            self.dialect.optional(policy.recognition.map(Recognition::name)),
            self.dialect.now(),
            self.schema,
            self.consumers_sql(Some(consumer)),
        );
        Ok(self.query(ACTION, sql).await?.first().and_then(|row| row.optional_int(0)))
    }

    pub async fn recognition(&self, consumer: &str) -> Result<Recognition, SourceError> {
        if !self.has_topics().await? {
            return Ok(Recognition::Legacy);
        }
        Recognition::from_rows(&self.query(ACTION, self.recognition_sql(consumer)).await?)
    }
}

impl Inlet {
    /// The rules for the active receiver. It changes to the configured ones once no event could be overtaken.
    pub async fn recognition(&self) -> Result<Recognition, SourceError> {
        let mut stored = Recognition::Legacy;
        if self.has_topics().await? {
            self.record_id_field().await?;
            stored = Recognition::from_rows(&self.query(ACTION, self.queue.recognition_sql(&self.consumer)).await?)?;
        }

        match self.policy.recognition {
            Some(configured) if configured != stored => self.change_recognition(configured).await.map(|()| configured),
            _ => Ok(stored),
        }
    }

    async fn record_id_field(&self) -> Result<(), SourceError> {
        let field = self.queue.dialect.literal(&self.policy.id_field);
        let sql = format!(
            "UPDATE {}.queue_consumer
             SET ids_changed_us = CASE WHEN id_field IS NULL THEN ids_changed_us ELSE {} END, id_field = {field}
             WHERE consumer = {} AND (id_field IS NULL OR id_field <> {field})",
            self.queue.schema,
            self.queue.dialect.now(),
            self.name(),
        );
        self.query("record the consumer's id field", sql).await.map(drop)
    }

    async fn change_recognition(&self, configured: Recognition) -> Result<(), SourceError> {
        let schema = &self.queue.schema;
        let consumer = &self.consumer;
        let name = self.name();
        if !self.has_topics().await? {
            return Err(refused(format!(
                "the recognition of consumer {consumer} needs a newer queue; hint: {MIGRATE_HINT}"
            )));
        }

        let queued = format!(
            "SELECT 1
             FROM {schema}.queue_event
             WHERE consumer = {name} AND aggregate_id <> '' AND state NOT IN ('applied', 'discarded')
             LIMIT 1"
        );
        if !self.query(ACTION, queued).await?.is_empty() {
            return Err(refused(format!(
                "consumer {consumer} changes its recognition once its queue is empty, so that no event is overtaken; hint: \
                 run the workers, and retry or discard its dead events"
            )));
        }

        let change = format!(
            "UPDATE {schema}.queue_consumer
             SET recognition = '{}', ids_changed_us = {}
             WHERE consumer = {name}",
            configured.name(),
            self.queue.dialect.now()
        );
        self.query("change the consumer's recognition", change).await.map(drop)
    }
}
