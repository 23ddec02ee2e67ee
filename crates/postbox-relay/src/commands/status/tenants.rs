//! `postbox status` for all tenants: the totals, and a row for each of the worst tenants.

use super::age;
use crate::commands::output::{Format, print, print_json, table};
use crate::commands::tenants;
use crate::config::Settings;
use crate::escape;
use crate::failure::Failure;
use crate::service::{TenantState, TenantStatus, survey};
use serde_json::{Value, json};

/// About one screen.
const ROWS_MAX: usize = 20;
const COLUMNS: [&str; 8] = ["TENANT", "STATE", "LAG", "PENDING", "RETRY", "DELAYED", "DEAD", "RELAY"];

pub(super) async fn run(settings: &Settings, format: Format) -> Result<(), Failure> {
    // `survey` reads the status of each tenant, and returns the worst first.
    let all = survey(tenants::list(settings).await?).await;

    if format.json {
        print_json(&all.iter().flat_map(to_json).collect())?;
    } else {
        print(&text(&all))?;
    }

    match all.iter().filter(|tenant| !tenant.errors.is_empty()).count() {
        0 => Ok(()),
        unknown => Err(Failure::failed(format!("the status of {unknown} of {} tenants is unknown", all.len()))),
    }
}

/// The objects of the tenant's streams and consumers, as without tenants. A tenant that has none gets one for its name.
fn to_json(tenant: &TenantStatus) -> Vec<Value> {
    let mut objects = tenant.details.clone();
    objects.extend(tenant.errors.iter().map(|error| json!({ "error": error.with_hint() })));
    if objects.is_empty() {
        objects.push(json!({}));
    }

    for object in &mut objects {
        object["tenant"] = json!(tenant.name);
        object["tenant_state"] = json!(tenant.state);
    }
    objects
}

fn text(all: &[TenantStatus]) -> String {
    let shown = &all[..all.len().min(ROWS_MAX)];
    let mut text = totals(all) + &table(&COLUMNS, &Vec::from_iter(shown.iter().map(row)));

    if all.len() > shown.len() {
        text += &format!("and {} more; --json lists all, and --tenant NAME shows one\n", all.len() - shown.len());
    }
    for tenant in shown {
        if let Some(problem) = &tenant.problem {
            // A problem can quote a remote error, whose control characters must not reach the terminal.
            text += &escape::line(&format!("{}: {problem}", tenant.name));
            text += "\n";
        }
    }
    text
}

/// Such as "tenants: 200 (1 failing, 199 ok); events: 12 pending, 0 retry, 0 dead".
fn totals(all: &[TenantStatus]) -> String {
    let count = |same: &[TenantStatus]| format!("{} {}", same.len(), TenantState::name(same[0].state));
    // The tenants are sorted by state, so each chunk is one state.
    let states = Vec::from_iter(all.chunk_by(|one, other| one.state == other.state).map(count)).join(", ");

    let pending: u64 = all.iter().map(|tenant| tenant.pending).sum();
    let retry: u64 = all.iter().map(|tenant| tenant.retry).sum();
    let dead: u64 = all.iter().map(|tenant| tenant.dead).sum();
    format!("tenants: {} ({states}); events: {pending} pending, {retry} retry, {dead} dead\n\n", all.len())
}

fn row(tenant: &TenantStatus) -> Vec<String> {
    // A query that failed must not look like an empty outbox.
    let count = |count: u64| if tenant.errors.is_empty() { count.to_string() } else { "-".into() };

    vec![
        tenant.name.clone(),
        tenant.state.name().into(),
        age(Some(tenant.lag).filter(|lag| !lag.is_zero())),
        count(tenant.pending),
        count(tenant.retry),
        count(tenant.delayed),
        count(tenant.dead),
        tenant.relay.clone().unwrap_or_else(|| "-".into()),
    ]
}
