//! `postbox check`: verifies the server, the privileges, the documents' fields and each stream's position.

use super::changes::{NO_WAIT, Operations};
use super::checkpoint::Position;
use super::client::{Connection, Mongodb};
use super::error::Context;
use super::existing::NEWEST;
use crate::admin::{Finding, finding};
use crate::error::refused;
use crate::keyed::state::{self, lease};
use crate::keyed::{Outbox, ReadError};
use crate::table::names;
use postbox_engine::SourceError;
use std::sync::Arc;

pub(super) async fn run(source: Arc<Mongodb>) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Err(error) = Box::pin(each(&source, &mut findings)).await {
        findings.push(finding(Err(error)));
    }
    findings
}

async fn each(source: &Arc<Mongodb>, findings: &mut Vec<Finding>) -> Result<(), SourceError> {
    let outbox: Arc<dyn Outbox> = source.clone();
    let connection = source.connect().await?;
    let name = connection.replica_set_name().await?;
    findings.push(finding(Ok(format!("MongoDB: replica set {name} has a primary"))));
    state::try_requests(&outbox).await?;
    findings.push(finding(Ok(format!("collection {}: can be read and written", connection.state.namespace()))));
    let leases = lease::all(&outbox).await?;
    // A stream still reads the last inserts into a dropped collection.
    if leases.is_empty() || connection.outbox_id().await?.is_some() {
        findings.push(finding(Ok(change_stream(connection).await?)));
        findings.push(finding(documents(source, connection).await));
    }
    if leases.is_empty() {
        findings.extend(first_start(connection).await?);
    }
    for stored in leases {
        let stream = &stored.stream;
        let unread = outbox.unread(&stored.checkpoint, 1).await.map_err(|error| error.for_stream(stream));
        findings.push(finding(unread.map(|_| format!("stream {stream}: the oplog contains its checkpoint"))));
    }
    Ok(())
}

async fn change_stream(connection: &Connection) -> Result<String, SourceError> {
    connection.existing_outbox_id().await?;
    let name = connection.outbox.namespace();
    match connection.changes(&Position::At(connection.committed_time().await?), Operations::None, NO_WAIT).await {
        Ok(_) => Ok(format!("collection {name}: its change stream can be read")),
        Err(ReadError::Failed(error)) => Err(error),
        Err(ReadError::Lost(reason)) => Err(refused(format!("collection {name}: {reason}; hint: run the check again"))),
    }
}

/// Fails if none of the newest documents is an event, because the fields then have other names.
async fn documents(source: &Mongodb, connection: &Connection) -> Result<String, SourceError> {
    let events = source.sample().await?;
    let problems = Vec::from_iter(events.iter().filter_map(|event| event.unreadable()));
    let newest = connection.sample(NEWEST).await?;
    match (problems.first(), newest.first()) {
        (_, None) => Ok("the collection is empty, so its fields cannot be checked".into()),
        (Some(problem), _) if problems.len() == events.len() => {
            let problem = problem.split(", restart the relay").next().unwrap_or_default();
            Err(refused(format!("none of the {} newest documents is an event: {problem}", events.len())))
        }
        (Some(problem), _) => {
            Ok(format!("warning: {} of the newest documents are not events, for example: {problem}", problems.len()))
        }
        (None, Some(document)) => {
            let found = source.fields.find(document);
            let pairs = Vec::from_iter(found.mapping().map(|(key, name)| format!("{key} = {name:?}")));
            Ok(format!("fields of the newest document: {}", pairs.join(", ")))
        }
    }
}

async fn first_start(connection: &Connection) -> Result<Option<Finding>, SourceError> {
    let count = connection.outbox.estimated_document_count().await.context("count the documents")?;
    let newest = connection.sample(NEWEST).await?;
    let mut names =
        newest.iter().flat_map(|document| document.iter().map_while(Result::ok)).map(|(name, _)| name.as_str());
    let what = format!("a new stream first sends the {count} existing documents, unless it has `begin`");
    Ok((count > 0).then(|| match names.find(|name| names::is_done_marker(name)) {
        None => finding(Ok(what)),
        Some(marker) => Finding {
            ok: true,
            what: format!("warning: {what}, whatever their field {marker:?} says"),
            remedy: Some("let the old publisher finish, and set begin = \"now\" under [stream.NAME]".into()),
        },
    }))
}
