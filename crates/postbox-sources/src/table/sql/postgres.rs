//! Runs statements on PostgreSQL with the simple query protocol.

use super::connection::{Failure, Purpose};
use super::row::{Row, Rows};
use crate::error::refused;
use crate::postgres::{self, Role, Session};
use futures_util::TryStreamExt;
use postbox_engine::SourceError;
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::error::SqlState;

pub(super) async fn connect(url: &str, purpose: Purpose) -> Result<Session, SourceError> {
    postgres::connect(url, if purpose == Purpose::Relay { Role::Table } else { Role::Admin }, |_| ()).await
}

/// Bitmap scans stay off: unlike index scans, they do not remove the index entries of published rows. A commit of the
/// relay that is lost in a server crash causes duplicates, but never loses an event.
pub(super) fn settings(purpose: Purpose) -> String {
    let durability = if purpose == Purpose::Relay { "; SET synchronous_commit = off" } else { "" };
    format!(
        "RESET enable_seqscan; SET max_parallel_workers_per_gather = 0; SET extra_float_digits = 1; \
         SET statement_timeout = {}{durability}",
        purpose.statement_timeout().as_millis()
    )
}

pub(super) async fn run(session: &Session, action: &str, sql: &str, rows: &mut Rows) -> Result<(), Failure> {
    let receive = async {
        let mut messages = std::pin::pin!(session.simple_query_raw(sql).await?);
        while let Some(message) = messages.try_next().await? {
            if let SimpleQueryMessage::Row(row) = message {
                rows.push(Row::Postgres(row));
            }
        }
        Ok::<_, tokio_postgres::Error>(())
    };
    receive.await.map_err(|error| Failure { is_rejection: error.code().is_some(), error: failed(action, error) })
}

/// The hints of the log source are about postbox's own outbox, so this replaces them.
fn failed(action: &str, error: tokio_postgres::Error) -> SourceError {
    let Some(db) = error.as_db_error().filter(|db| db.code().code().starts_with("42")) else {
        return postgres::failed(action, error);
    };
    let hint = if *db.code() == SqlState::INSUFFICIENT_PRIVILEGE {
        "grant the privilege (`postbox migrate --print --roles RELAY` prints the grants); a role that is subject to \
         row-level security needs BYPASSRLS"
    } else {
        "a table or column may have been changed; run `postbox check`"
    };
    let message =
        format!("PostgreSQL: could not {action}: {} (SQLSTATE {}); hint: {hint}", db.message(), db.code().code());
    refused(message).caused_by(error)
}

pub(super) fn data_error_code(error: &SourceError) -> Option<String> {
    let code = postgres::sqlstate(error)?.code();
    // Data exceptions, a subquery with several rows, and exceptions that a function raises.
    ["22", "21", "P0"].iter().any(|class| code.starts_with(class)).then(|| format!("SQLSTATE {code}"))
}
