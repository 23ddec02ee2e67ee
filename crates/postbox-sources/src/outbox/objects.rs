//! Compares the objects in a schema with their definitions, on PostgreSQL and MySQL. A dump can lack routines,
//! and a logical copy lacks the values of sequences.

use crate::admin::Finding;
use crate::outbox::postgres::admin::repair;
use postbox_db::internal::location::Location;
#[cfg(feature = "mysql")]
use postbox_db::internal::mysql::inventory::Scope;
use postbox_db::internal::postgres::{exposure, inventory};
use postbox_db::internal::sql::Server;
use postbox_engine::SourceError;

/// Checks that the schema has the objects of its installed parts. Puts any problems before the `findings` of the caller's
/// own check, because a missing object may be their cause.
pub async fn check(location: &Location, findings: &mut Vec<Finding>) {
    let problems = async {
        match Server::new(location)? {
            Server::Postgres(url) => inventory::problems(&url, &location.schema).await,
            #[cfg(feature = "mysql")]
            Server::MySql(target) => postbox_db::internal::mysql::inventory::problems(&target, &location.schema).await,
        }
    };

    match Box::pin(problems).await {
        Ok(problems) => {
            findings.splice(..0, problems);
        }
        Err(error) if findings.iter().all(Finding::is_ok) => findings.push(Finding::failed(error.message)),
        Err(_) => {} // the other check has reported why
    }
}

/// Warns if everybody, or the callers of a host's HTTP API, can use the objects. Only PostgreSQL has such grants.
pub async fn exposure(location: &Location) -> Result<Option<Finding>, SourceError> {
    match Server::new(location) {
        Ok(Server::Postgres(url)) => Box::pin(exposure::check(&url, &location.schema)).await,
        _ => Ok(None),
    }
}

/// Creates the missing objects again. Returns one line per change.
pub async fn repair(location: &Location) -> Result<Vec<String>, SourceError> {
    match Server::new(location)? {
        Server::Postgres(url) => {
            if Box::pin(inventory::is_intact(&url, &location.schema)).await.unwrap_or(false) {
                return Ok(Vec::new());
            }
            Box::pin(repair::repair(&url, &location.schema)).await
        }
        #[cfg(feature = "mysql")]
        Server::MySql(target) => {
            Box::pin(postbox_db::internal::mysql::inventory::repair(&target, &location.schema, Scope::All)).await
        }
    }
}

/// Like [`repair`](fn@repair), but only if a MySQL dump has left the routines out.
#[cfg_attr(not(feature = "mysql"), allow(unused_variables, clippy::unused_async, reason = "only MySQL has such dumps"))]
pub async fn restore_routines(location: &Location) -> Result<Vec<String>, SourceError> {
    #[cfg(feature = "mysql")]
    if location.is_mysql() {
        let target = postbox_db::internal::mysql::Target::new(location)?;
        return Box::pin(postbox_db::internal::mysql::inventory::repair(&target, &location.schema, Scope::Routines))
            .await;
    }
    Ok(Vec::new())
}

/// Moves the sequences of the queue and the audit trail past their ids. Returns one line per change.
/// Does nothing on a database other than PostgreSQL.
pub async fn advance_sequences(location: &Location) -> Result<Vec<String>, SourceError> {
    match Server::new(location) {
        Ok(Server::Postgres(url)) => inventory::advance_sequences(&url, &location.schema).await,
        _ => Ok(Vec::new()),
    }
}
