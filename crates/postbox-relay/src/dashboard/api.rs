//! The API's routes, and the handlers that only read. `dashboard/openapi.json` describes them.
//!
//! A handler consumes the parameters that it knows, and `parameters.finish` refuses the rest. `app.scope` selects the
//! tenant, if there are tenants. `app.query` limits the concurrency and duration of database work. `app.section` is the
//! table `[dashboard]`.

use super::error::ApiError;
use super::guard::Access;
use super::parameters::Parameters;
use super::scope::{Scope, Scopes};
use super::{App, operations, sampler, summary};
use crate::service::{Partial, Service, listed_json};
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use postbox_sources::acts::{Listed, Payload};
use postbox_sources::admin::Trace;
use serde_json::{Value, json};
use std::sync::Arc;

/// A larger payload is left out, which bounds the memory of a response.
const PAYLOAD_BYTES_MAX: usize = 1 << 20;

type JsonResult = Result<Json<Value>, ApiError>;

pub(super) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/api/v1/session", get(session))
        .route("/api/v1/tenants", get(summary::tenants))
        .route("/api/v1/overview", get(overview))
        .route("/api/v1/series", get(series))
        .route("/api/v1/events", get(events))
        .route("/api/v1/events/{id}", get(event))
        .route("/api/v1/dead-letters", get(dead_letters))
        .route("/api/v1/operations", get(operation_log))
        .route("/api/v1/operations/{verb}", get(operations::preview).post(operations::execute))
        .route("/api/v1/streams/{stream}/{verb}", post(operations::pause_or_resume))
}

impl App {
    /// Keeps only the first line of each error, unless the dashboard shows payloads. The later lines quote the
    /// destination's response, which may repeat the payload.
    pub(super) fn redact<'a>(&self, errors: impl IntoIterator<Item = &'a mut String>) {
        for error in errors.into_iter().filter(|_| !self.section.payloads) {
            error.truncate(error.find('\n').unwrap_or(error.len()));
        }
    }

    /// Fails if no database answered. Otherwise returns the errors of the others, for the response.
    fn split_errors<T>(
        Partial { value, errors }: Partial<T>,
        databases: usize,
    ) -> Result<(T, Vec<ApiError>), ApiError> {
        let mut errors = Vec::from_iter(errors.into_iter().map(ApiError::from));
        if errors.len() >= databases { Err(errors.remove(0)) } else { Ok((value, errors)) }
    }
}

async fn session(State(app): State<Arc<App>>, Extension(access): Extension<Access>) -> Json<Value> {
    // `current` adds the consumers that only the database lists. With tenants, there is no single database to ask.
    let current = match &app.scopes {
        Scopes::One(scope) => Some(scope.service.current().await),
        Scopes::Tenants { .. } => None,
    };
    let settings = current.as_ref().map_or(&app.settings, |service| &service.settings);

    let mut session = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "can_change": access == Access::Change,
        "has_token": app.section.has_token(),
        "shows_payloads": app.section.payloads,
        // A change log stores only the events that could not be sent at once, so a search finds no others.
        "lists_only_stored_events": settings.databases().iter().any(|database| database.is_change_log()),
        "streams": Vec::from_iter(settings.stream.keys()),
        "queue_streams": Vec::from_iter(settings.stream.keys().filter(|name| settings.fills_queues(name))),
        "consumers": Vec::from_iter(settings.receive.keys()),
    });

    if app.has_tenants() {
        session["has_tenants"] = json!(true);
    }
    if let Some(tenant) = &settings.tenant {
        session["tenant"] = json!(tenant.name);
    }
    Json(session)
}

async fn overview(State(app): State<Arc<App>>, mut parameters: Parameters) -> JsonResult {
    let scope = app.scope(&mut parameters).await?;
    parameters.finish()?;
    Ok(Json(sampler::overview(&app, &scope).await?))
}

async fn series(State(app): State<Arc<App>>, mut parameters: Parameters) -> JsonResult {
    let Scope { sampler, .. } = app.scope(&mut parameters).await?;
    let after = parameters.parsed("after", |text| text.parse().map_err(|_| "expected a point's `at_ms`".into()))?;
    parameters.finish()?;
    Ok(Json(json!({ "points": sampler.points_after(after.unwrap_or_default()) })))
}

async fn events(State(app): State<Arc<App>>, mut parameters: Parameters) -> JsonResult {
    let Scope { service, .. } = app.scope(&mut parameters).await?;
    let limit = parameters.limit()?;
    let group = parameters.one("group")?;

    let search = async {
        let (mut selection, mut filter) = parameters.into_search(&app, &service).await?;
        Box::pin(service.narrow_to_group(group.as_deref(), &mut selection, &mut filter)).await?;

        // A stream or consumer has one database. Without one, the search covers every outbox and queue.
        let databases = if selection.stream.is_some() { 1 } else { service.settings.stores().len() };
        // The extra event shows whether there are more.
        App::split_errors(service.list(&selection, &filter, limit + 1).await?, databases)
    };
    let (mut events, mut errors) = app.query(search).await?;

    let has_more = events.len() > limit;
    events.truncate(limit);
    app.redact(events.iter_mut().flat_map(|event| &mut event.error));

    let due_times = app.query(async { Ok(service.due_times(&events).await) }).await?;
    let (states, queue_errors) = consumer_states(&app, &service, &events).await;
    // A queue that has failed the search would be reported twice.
    if errors.is_empty() {
        errors = queue_errors;
    }

    Ok(Json(json!({
        "events": listed_json(&events, &due_times),
        "consumer_states": states,
        "has_more": has_more,
        "errors": errors,
    })))
}

/// The consumers' states by event id, and the errors of the queues. The events are useful without these states, so a queue
/// that does not answer cannot fail the search.
async fn consumer_states(app: &App, service: &Service, events: &[Listed]) -> (Value, Vec<ApiError>) {
    let mut states = match app.query(async { Ok(service.consumer_states(events).await) }).await {
        Ok(states) => states,
        Err(mut error) => {
            error.error = format!("the consumers' states are missing, because {}", error.error);
            // The timeout's own hint is about the search, which has succeeded.
            error.hint = None;
            return (json!({}), vec![error]);
        }
    };
    app.redact(states.value.values_mut().flatten().flat_map(|trace| &mut trace.error));

    let by_event = Value::from_iter(states.value.iter().map(|(id, traces)| (id, states_json(traces))));
    let errors = Vec::from_iter(states.errors.into_iter().map(ApiError::from));
    (by_event, errors)
}

fn states_json(traces: &[Trace]) -> Value {
    let object = |trace: &Trace| {
        json!({
            "consumer": trace.stream,
            "state": trace.state,
            "attempts": trace.attempts,
            "error": trace.error,
        })
    };
    traces.iter().map(object).collect()
}

async fn event(State(app): State<Arc<App>>, Path(id): Path<String>, mut parameters: Parameters) -> JsonResult {
    let Scope { service, .. } = app.scope(&mut parameters).await?;
    parameters.finish()?;

    let mut detail = app.query(async { Ok(service.show(service.event_uuid(&id).await?).await?) }).await?;
    let bytes = detail.event.payload.as_ref().map(|payload| match payload {
        Payload::Json(text) => text.len(),
        Payload::Binary(bytes) => bytes.len(),
    });
    let is_hidden = bytes.is_some_and(|bytes| !app.section.payloads || bytes > PAYLOAD_BYTES_MAX);
    if is_hidden {
        detail.event.payload = None;
    }

    // A handler's stack trace is in the lines that `redact` removes, so it is taken first. Unless payloads are shown,
    // `stack` keeps only the lines that name code.
    let stack_of = |trace: &Trace| app.stack(&service, &trace.stream, trace.error.as_ref()?);
    let stacks = Vec::from_iter(detail.traces.iter().map(stack_of));
    app.redact(detail.traces.iter_mut().flat_map(|trace| &mut trace.error));
    app.redact(detail.failures.iter_mut().map(|failure| &mut failure.error));

    let mut body = detail.to_json();
    body["payload_bytes"] = json!(bytes);
    body["payload_hidden"] = json!(is_hidden);
    for (index, stack) in stacks.into_iter().enumerate() {
        body["streams"][index]["stack"] = json!(stack);
    }
    Ok(Json(body))
}

async fn dead_letters(State(app): State<Arc<App>>, mut parameters: Parameters) -> JsonResult {
    let Scope { service, .. } = app.scope(&mut parameters).await?;
    parameters.finish()?;

    let query = async {
        // This filter matches all events, and only carries the query timeout.
        let groups = service.dead_groups(None, &app.filter()).await?;
        App::split_errors(groups, service.settings.stores().len())
    };
    let (dead, errors) = app.query(query).await?;

    let mut groups = json!(dead.groups);
    for (index, group) in dead.groups.iter().enumerate() {
        groups[index]["stack"] = json!(app.stack(&service, &group.stream, &group.newest_error));
    }
    Ok(Json(json!({ "groups": groups, "is_truncated": dead.is_truncated, "errors": errors })))
}

async fn operation_log(State(app): State<Arc<App>>, mut parameters: Parameters) -> JsonResult {
    let Scope { service, .. } = app.scope(&mut parameters).await?;
    let limit = parameters.limit()?;
    let offset =
        parameters.parsed("offset", |text| text.parse::<u32>().map_err(|_| "expected a number of rows".into()))?;
    parameters.finish()?;

    let start = offset.unwrap_or_default() as usize;
    let end = start.saturating_add(limit);
    let query = async {
        // The extra record shows whether there are more.
        let records = service.operation_log(end.saturating_add(1)).await;
        App::split_errors(records, service.settings.stores().len())
    };
    let (records, errors) = app.query(query).await?;

    let page = Vec::from_iter(records.iter().skip(start).take(limit));
    Ok(Json(json!({ "operations": page, "has_more": records.len() > end, "errors": errors })))
}
