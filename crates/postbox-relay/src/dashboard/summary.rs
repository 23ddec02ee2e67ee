//! Answers `GET /api/v1/tenants`: the health and the totals of all tenants, and a row for each of the worst.
//!
//! The data comes from the latest survey, a background task that lists the tenants and reads the status of each.

use super::App;
use super::error::ApiError;
use super::health::{Problem, Severity};
use super::parameters::Parameters;
use super::scope::Scopes;
use super::survey::Latest;
use crate::service::{TenantState, TenantStatus};
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

pub(super) async fn tenants(State(app): State<Arc<App>>, mut parameters: Parameters) -> Result<Json<Value>, ApiError> {
    let Scopes::Tenants { tenants, survey } = &app.scopes else {
        let error = ApiError::new(StatusCode::NOT_FOUND, "this dashboard does not list tenants");
        return Err(error.hint("use /api/v1/overview, or start the dashboard with [tenants] and without --tenant"));
    };

    let limit = parameters.limit()?;
    let name_filter = parameters.one("name")?.unwrap_or_default().to_lowercase();
    // Any other query parameter is an error.
    parameters.finish()?;

    // `found` is `None` until the first survey ends. Its tenants are sorted with the worst first.
    let latest = survey.latest(tenants, app.section.query_timeout).await;
    let all = latest.found.as_ref().map_or(&[][..], |found| &found.tenants);
    let matching = Vec::from_iter(all.iter().filter(|tenant| tenant.name.to_lowercase().contains(&name_filter)));

    let problems = problems(&app, &latest);
    let of_tenants = all.iter().map(|tenant| severity(tenant.state));
    let health = problems.iter().map(|problem| problem.severity).chain(of_tenants).max().unwrap_or(Severity::Ok);

    Ok(Json(json!({
        "at": latest.found.as_ref().map(|found| found.at.to_string()),
        "is_surveying": latest.is_running,
        "health": health,
        "problems": problems,
        "states": states(all),
        "totals": totals(all),
        "tenants": Vec::from_iter(matching.iter().copied().take(limit).map(row)),
        "has_more": matching.len() > limit,
    })))
}

/// The same as on the tenant's own overview.
fn severity(state: TenantState) -> Severity {
    match state {
        TenantState::Ok => Severity::Ok,
        TenantState::Paused | TenantState::Warning => Severity::Warning,
        TenantState::Late | TenantState::Failing => Severity::Failing,
    }
}

/// The problems that belong to no single tenant, worst first.
fn problems(app: &App, latest: &Latest) -> Vec<Problem> {
    // These are the problems that a relay in this process reports at `/readyz`.
    let mut problems = app.readiness_problems();

    if let Some(ApiError { error, hint, .. }) = latest.listing_error.clone() {
        problems
            .insert(0, Problem { severity: Severity::Failing, stream: None, code: "listing", message: error, hint });
    } else if latest.found.is_none() {
        // Tenants of which nothing is known must not count as healthy.
        let message = "The status of the tenants is not known yet".into();
        let hint = Some("wait until the dashboard has queried each tenant".into());
        problems.push(Problem { severity: Severity::Warning, stream: None, code: "surveying", message, hint });
    }

    problems.sort_by_key(|problem| Reverse(problem.severity));
    problems
}

fn states(all: &[TenantStatus]) -> Value {
    let count = |state| all.iter().filter(|tenant| tenant.state == state).count();

    json!({
        "failing": count(TenantState::Failing),
        "late": count(TenantState::Late),
        "warning": count(TenantState::Warning),
        "paused": count(TenantState::Paused),
        "ok": count(TenantState::Ok),
    })
}

fn totals(all: &[TenantStatus]) -> Value {
    let sum = |count: fn(&TenantStatus) -> u64| all.iter().map(count).sum::<u64>();

    json!({
        "tenants": all.len(),
        "lag_s": all.iter().map(|tenant| tenant.lag).max().and_then(seconds),
        "pending": sum(|tenant| tenant.pending),
        "retry": sum(|tenant| tenant.retry),
        "dead": sum(|tenant| tenant.dead),
    })
}

fn row(tenant: &TenantStatus) -> Value {
    // A query that failed must not look like an empty outbox.
    let if_known = |count: u64| tenant.errors.is_empty().then_some(count);

    json!({
        "name": tenant.name,
        "state": tenant.state,
        "problem": tenant.problem,
        "lag_s": seconds(tenant.lag),
        "pending": if_known(tenant.pending),
        "retry": if_known(tenant.retry),
        "dead": if_known(tenant.dead),
        "relay": tenant.relay,
    })
}

/// `None` if no event waits.
fn seconds(lag: Duration) -> Option<f64> {
    (!lag.is_zero()).then(|| lag.as_millis() as f64 / 1_000.0)
}
