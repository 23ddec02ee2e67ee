//! Read-only queries of the JetStream API. Publishing works without the permission to make them.

use super::connection::{Connection, Reply, Request};
use crate::outcome::{Outcome, unavailable};
use async_nats::HeaderMap;
use postbox_engine::{SendError, SendErrorKind};
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;

/// A cluster without a leader does not reply.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize, thiserror::Error, Debug)]
#[error("{description} ({err_code})")]
pub(super) struct ApiError {
    #[serde(default)]
    pub(super) err_code: u32,
    #[serde(default)]
    description: String,
}

/// A forbidden query fails with `PlaceUnavailable`.
pub(super) async fn query(connection: &Connection, operation: &str, body: Value) -> Result<Value, SendError> {
    let subject = &format!("{}.{operation}", connection.api_prefix());
    let request = Request { subject, headers: HeaderMap::new(), body: body.to_string().into() };
    let mut requests = connection.request(std::iter::once(Ok(request))).await;
    _ = tokio::time::timeout(QUERY_TIMEOUT, requests.wait()).await;
    let problem = match &requests.replies()[0] {
        Some(Reply::Error(error)) => return Err(error.clone()),
        Some(Reply::Body(body)) => match serde_json::from_slice::<Value>(body) {
            Ok(reply) => match ApiError::deserialize(&reply["error"]) {
                Ok(error) => error.to_string(),
                Err(_) => return Ok(reply),
            },
            Err(_) => "the reply is not JSON".into(),
        },
        Some(Reply::NoResponders) | None => "no reply".into(),
    };
    Err(unavailable(format!(
        "cannot query JetStream: {problem}; hint: enable JetStream for the server and the account, or, on a leaf \
         node, set `domain` to that of the hub"
    )))
}

pub(super) async fn require_jetstream(connection: &Connection) -> Outcome {
    match query(connection, "INFO", json!({})).await {
        Err(error) if error.kind != SendErrorKind::PlaceUnavailable => Err(error),
        _ => Ok(()),
    }
}

/// What to do if a stream may be in another JetStream domain than the one that queries go to.
pub(super) async fn foreign_domain_hint(connection: &Connection) -> Option<String> {
    let info = query(connection, "INFO", json!({})).await.ok().filter(|_| connection.domain.is_none())?;
    let own = info["domain"].as_str().filter(|domain| !domain.is_empty())?;
    Some(format!("this server has the JetStream domain {own:?}, so set `domain` to that of the stream"))
}

/// The name of the stream that stores this subject.
pub(super) async fn name_for(connection: &Connection, subject: &str) -> Result<Option<String>, SendError> {
    let reply = query(connection, "STREAM.NAMES", json!({ "subject": subject })).await?;
    Ok(reply["streams"][0].as_str().map(str::to_owned))
}

/// The stream's `config` and `state`.
pub(super) async fn info(connection: &Connection, name: &str) -> Result<Value, SendError> {
    query(connection, &format!("STREAM.INFO.{name}"), json!({})).await
}
