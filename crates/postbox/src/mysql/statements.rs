//! Validates an event and builds the statements that publish it. The sqlx module and the relay, which uses another
//! driver, both run these statements. This module is not part of the stable API.

use super::{Outbox, TEXT_CHARS_MAX};
use crate::event::Availability;
use crate::{Event, EventError};
use std::borrow::Cow;

/// A statement with its parameters.
pub struct Statement<'a> {
    pub sql: String,
    pub parameters: Vec<Parameter<'a>>,
    /// If set, the statement must change a row, and this is the error message when it does not.
    pub unchanged_error: Option<&'static str>,
}

/// Text is passed as UTF-8 bytes, because a connection with another character set would corrupt it.
pub enum Parameter<'a> {
    Bytes(Option<Cow<'a, [u8]>>),
    Integer(Option<i64>),
}

fn text(text: Option<&str>) -> Parameter<'_> {
    Parameter::Bytes(text.map(|text| text.as_bytes().into()))
}

fn owned(text: String) -> Parameter<'static> {
    Parameter::Bytes(Some(text.into_bytes().into()))
}

/// The value whose hash is `outbox_sequence.aggregate_key`.
pub(super) fn aggregate(aggregate_type: &str, aggregate_id: &str) -> Parameter<'static> {
    owned(format!("{aggregate_type}\0{aggregate_id}"))
}

/// Computes `outbox_sequence.aggregate_key` from an [`aggregate`] parameter.
pub(super) const KEY: &str = "unhex(sha2(CAST(? AS BINARY), 256))";

impl Outbox {
    /// The hint for a writer that the server has denied access to one of the outbox's tables.
    #[doc(hidden)]
    pub fn grant_hint(&self) -> String {
        format!(
            "run `postbox migrate`, GRANT INSERT ON {0}.outbox and GRANT SELECT, INSERT, UPDATE ON {0}.outbox_sequence \
             TO this user",
            self.database
        )
    }

    /// Returns the statements that publish the event. They must run in this order, in one transaction.
    #[doc(hidden)]
    pub fn statements<'a>(&self, event: &'a Event) -> Result<Vec<Statement<'a>>, EventError> {
        event.check(self.payload_bytes_max)?;
        check_lengths(event)?;

        let database = &self.database;
        let key = || aggregate(&event.aggregate_type, &event.aggregate_id);
        let mut statements = Vec::new();

        // This upsert only locks the aggregate's row, so `drawn`, the last allocated sequence number, keeps its
        // value. The lock comes before the event's INSERT, so that the aggregate's ids are allocated in commit order.
        if event.ordered != Some(false) || event.aggregate_seq.is_some() {
            statements.push(Statement {
                sql: format!(
                    "INSERT INTO {database}.outbox_sequence (aggregate_key) \
                     VALUES ({KEY}) \
                     ON DUPLICATE KEY UPDATE drawn = drawn"
                ),
                parameters: vec![key()],
                unchanged_error: None,
            });
        }

        // The column `published` is the highest `aggregate_seq` that was written to the outbox, whether delivered or not.
        if let seq @ Some(_) = event.aggregate_seq {
            statements.push(Statement {
                sql: format!(
                    "UPDATE {database}.outbox_sequence \
                     SET published = ? \
                     WHERE aggregate_key = {KEY} AND (published IS NULL OR published < ?)"
                ),
                parameters: vec![Parameter::Integer(seq), key(), Parameter::Integer(seq)],
                unchanged_error: Some(
                    "the aggregate already has an event with this aggregate_seq or a greater one; hint: roll back, \
                     reload the aggregate and retry",
                ),
            });
        }

        statements.push(self.insert(event)?);
        Ok(statements)
    }

    fn insert<'a>(&self, event: &'a Event) -> Result<Statement<'a>, EventError> {
        // Without a delay, `micros` is `None`, which makes the whole expression for `available_at` NULL.
        let Availability { micros, is_relative } = event.availability()?;
        let start = if is_relative { "utc_timestamp(6)" } else { "TIMESTAMP '1970-01-01 00:00:00.000000'" };

        // `least` caps the time. After the year 9999 it would become NULL in a lax sql_mode, and the event would be
        // sent at once.
        let sql = format!(
            "INSERT INTO {}.outbox (event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, \
             payload, payload_binary, content_type, headers, destination, available_at) \
             VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, {start} + INTERVAL \
             least(CAST(? AS SIGNED), timestampdiff(MICROSECOND, {start}, '9999-12-31 00:00:00')) MICROSECOND)",
            self.database
        );

        let content_type = if event.payload_binary.is_some() { "application/octet-stream" } else { "application/json" };
        let parameters = vec![
            owned(event.id.to_string()),
            text(Some(&event.aggregate_type)),
            text(Some(&event.aggregate_id)),
            Parameter::Integer(event.aggregate_seq),
            text(Some(&event.event_type)),
            Parameter::Integer(Some(event.schema_version.into())),
            text(event.payload.as_deref()),
            Parameter::Bytes(event.payload_binary.as_deref().map(Cow::from)),
            text(Some(event.content_type.as_deref().unwrap_or(content_type))),
            owned(event.headers_json()),
            text(event.destination.as_deref()),
            Parameter::Integer(micros),
        ];
        Ok(Statement { sql, parameters, unchanged_error: None })
    }
}

fn check_lengths(event: &Event) -> Result<(), EventError> {
    let fields = [
        ("aggregate type", Some(&event.aggregate_type)),
        ("aggregate id", Some(&event.aggregate_id)),
        ("event type", Some(&event.event_type)),
        ("content type", event.content_type.as_ref()),
        ("destination", event.destination.as_ref()),
    ];
    for (field, text) in fields {
        let chars = text.map_or(0, |text| text.chars().count());
        if chars > TEXT_CHARS_MAX {
            return Err(EventError::TextTooLong { field, chars, chars_max: TEXT_CHARS_MAX });
        }
    }
    Ok(())
}
