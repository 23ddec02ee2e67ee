//! The API's handlers that change something: retry, discard, replay, pause and resume.

use super::App;
use super::error::ApiError;
use super::parameters::Parameters;
use crate::service::{OperationPlan, OperationRequest, Service, parse_rate};
use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postbox_sources::acts::Verb;
use postbox_sources::admin::PauseChange;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use uuid::Uuid;

const OPERATOR_CHARS_MAX: usize = 100;
const REASON_CHARS_MAX: usize = 1_000;

/// The body of every POST request. Requiring JSON guards against cross-site forms, which cannot send that content type.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Body {
    /// The count that the operator has confirmed.
    expected: Option<u64>,
    /// The fingerprint of the preview that the operator has confirmed. Only the preview of a group has one. It is the
    /// ids of the counted events in base64, so any server can carry out what another has counted.
    fingerprint: Option<String>,
    operator: Option<String>,
    reason: Option<String>,
}

impl Body {
    fn parse(body: Result<Json<Body>, JsonRejection>) -> Result<Body, ApiError> {
        let Json(mut body) = body.map_err(|rejection| match rejection {
            JsonRejection::JsonDataError(error) => ApiError::invalid(error.body_text()),
            other => ApiError::new(other.status(), other.body_text()),
        })?;

        for (name, text, limit) in
            [("operator", &mut body.operator, OPERATOR_CHARS_MAX), ("reason", &mut body.reason, REASON_CHARS_MAX)]
        {
            text.take_if(|text| text.trim().is_empty());
            if text.as_ref().is_some_and(|text| text.chars().count() > limit || text.contains('\0')) {
                return Err(ApiError::invalid(format!("{name} must have at most {limit} characters, and no NUL")));
            }
        }
        Ok(body)
    }

    fn counted(&self) -> Result<Option<BTreeSet<Uuid>>, ApiError> {
        let Some(fingerprint) = &self.fingerprint else { return Ok(None) };
        let bytes =
            STANDARD.decode(fingerprint).map_err(|_| ApiError::invalid("the fingerprint is not that of a count"))?;

        Ok(Some(bytes.as_chunks().0.iter().copied().map(Uuid::from_bytes).collect()))
    }

    /// A token does not identify a person, so the log says where the name comes from.
    fn who(&self) -> String {
        self.operator.as_ref().map_or("dashboard".into(), |name| format!("{} (dashboard)", name.trim()))
    }
}

fn unknown_verb(verb: &str) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, format!("unknown operation {verb:?}")).hint("see /api/v1/openapi.json")
}

async fn plan<'a>(
    app: &App,
    service: &'a Service,
    verb: &str,
    mut parameters: Parameters,
    body: &Body,
) -> Result<OperationPlan<'a>, ApiError> {
    let known = [Verb::Retry, Verb::Discard, Verb::Replay].into_iter().find(|known| known.name() == verb);
    let verb = known.ok_or_else(|| unknown_verb(verb))?;
    // Only a replay has a target stream (`to`) and a rate in events per second.
    let (to, rate) = match verb {
        Verb::Replay => (parameters.one("to")?, parameters.parsed("rate", parse_rate)?),
        _ => (None, None),
    };
    let group = parameters.one("group")?;
    let counted = body.counted()?;

    app.query(async {
        let (selection, filter) = parameters.into_search(app, service).await?;
        let operator = body.who();
        let reason = body.reason.clone();
        let request = OperationRequest {
            verb,
            selection,
            filter,
            group,
            counted,
            to,
            rate,
            from_archive: false,
            operator,
            reason,
        };
        Ok(service.plan_operation(request, &mut |_| ()).await?)
    })
    .await
}

pub(super) async fn preview(
    State(app): State<Arc<App>>,
    Path(verb): Path<String>,
    mut parameters: Parameters,
) -> Result<Json<Value>, ApiError> {
    // The scope is the tenant that the request names, or the whole configuration if it has no tenants.
    let scope = app.scope(&mut parameters).await?;
    let plan = plan(&app, &scope.service, &verb, parameters, &Body::default()).await?;
    // A retried event is overtaken if a later event of its aggregate was delivered before it.
    let overtaken = plan.overtaken().await;
    let mut notes = scope.service.notes_on(&plan).await;
    notes.extend(overtaken.warning());

    let mut preview = json!({
        "total": plan.total(),
        "affected": plan.affected,
        "unaffected": plan.unaffected,
        "overtaken": overtaken.events,
    });
    if !notes.is_empty() {
        preview["notes"] = json!(notes);
    }
    if let Some(events) = &plan.group_events {
        preview["fingerprint"] = json!(STANDARD.encode(Vec::from_iter(events.iter().flat_map(|id| id.into_bytes()))));
    }
    Ok(Json(preview))
}

pub(super) async fn execute(
    State(app): State<Arc<App>>,
    Path(verb): Path<String>,
    mut parameters: Parameters,
    body: Result<Json<Body>, JsonRejection>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let scope = app.scope(&mut parameters).await?;
    let body = Body::parse(body)?;
    let conflict = |error: String| ApiError::new(StatusCode::CONFLICT, error + "; nothing was changed");
    let expected = body.expected.ok_or_else(|| {
        ApiError::invalid("the body lacks `expected`").hint("send the `total` that a GET of this URL returns")
    })?;

    let permit =
        app.operation.clone().try_acquire_owned().map_err(|_| conflict("another operation is still running".into()))?;
    let plan = plan(&app, &scope.service, &verb, parameters, &body).await?;
    // The confirmed count is an upper limit, so the operation still runs if fewer events match by now.
    if plan.total() > expected {
        let error = conflict(format!("{} events match now, but only {expected} were confirmed", plan.total()));
        return Err(error.hint("confirm the new count, or add an end time to the selection"));
    }
    if body.fingerprint.is_some() && plan.total() == 0 {
        let error = conflict("the counted events have left the group".into());
        return Err(error.hint("confirm the new count"));
    }

    // The task outlives the request, so that a closed tab does not leave the operation half done.
    let task = plan.into_task();
    let running = tokio::spawn(async move {
        let _permit = permit;
        let result = task.await;
        match &result {
            Ok(done) => {
                tracing::info!(verb, events = done.events, record = done.record, "dashboard operation finished")
            }
            Err(error) => tracing::warn!(verb, %error, "dashboard operation failed; finished batches stay applied"),
        }
        result
    });

    let Ok(joined) = tokio::time::timeout(app.section.query_timeout, running).await else {
        return Ok((StatusCode::ACCEPTED, Json(json!({ "is_finished": false, "changed": null, "record": null }))));
    };
    // The cached overview would not show the operation's effect.
    app.invalidate(&scope);

    let done = joined.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))??;
    // The id in the log of admin operations is 0 if nothing changed.
    let record = (done.record > 0).then_some(done.record);
    Ok((StatusCode::OK, Json(json!({ "is_finished": true, "changed": done.events, "record": record }))))
}

pub(super) async fn pause_or_resume(
    State(app): State<Arc<App>>,
    Path((stream, verb)): Path<(String, String)>,
    mut parameters: Parameters,
    body: Result<Json<Body>, JsonRejection>,
) -> Result<Json<Value>, ApiError> {
    if verb != "pause" && verb != "resume" {
        return Err(unknown_verb(&verb));
    }

    let scope = app.scope(&mut parameters).await?;
    parameters.finish()?;
    let body = Body::parse(body)?;

    let change = PauseChange::new(stream, verb == "pause", body.who(), body.reason);
    let record = app.query(async { Ok(scope.service.set_paused(&change).await?) }).await?;
    app.invalidate(&scope);

    let earlier = app.query(async { Ok(scope.service.earlier_pause(&change, record).await?) }).await?;
    Ok(Json(json!({ "stream": change.stream, "paused": change.pauses, "record": record, "earlier_pause": earlier })))
}
