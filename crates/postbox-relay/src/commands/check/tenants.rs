//! `postbox check` for all tenants: the problems of the worst tenants first, and all findings of one that passes.

use super::{conclude, line};
use crate::commands::output::{Format, print, print_json};
use crate::commands::tenants;
use crate::config::Settings;
use crate::failure::Failure;
use crate::service::{CheckReport, check_tenant_poolers, check_tenants};
use postbox_sources::admin::Finding;
use serde_json::{Value, json};

/// How many tenants' problems are printed as text.
const SHOWN_MAX: usize = 20;

pub(super) async fn run(settings: &Settings, format: Format) -> Result<(), Failure> {
    let mut overall = CheckReport::default();
    let mut listed = tenants::list(settings).await.unwrap_or_else(|failure| {
        overall.add(Err(failure));
        Vec::new()
    });
    let reports = check_tenants(settings, listed.clone()).await;

    // The reports are sorted with the most problems first.
    let (failed, passed) = reports.split_at(reports.partition_point(|(_, report)| report.problems() > 0));
    // The pooler check connects through one tenant of each server, so it gets only the tenants that have passed.
    listed.retain(|tenant| failed.iter().all(|(name, _)| *name != tenant.name));
    overall.findings.extend(check_tenant_poolers(settings, &listed).await);

    if !reports.is_empty() {
        let hint = "`postbox check --tenant NAME` shows all findings of one tenant, and --json those of all";
        let what = format!("tenants: {} of {} pass", passed.len(), reports.len());
        let summary =
            if failed.is_empty() { Finding::passed(what) } else { Finding::failed(what).with_remedy(hint.into()) };
        overall.findings.push(summary);
    }

    if format.json {
        let of_tenants = reports.iter().flat_map(|(name, report)| to_json(name, report));
        print_json(&of_tenants.chain(overall.findings.iter().map(|finding| json!(finding))).collect())?;
    } else {
        let problems = failed.iter().take(SHOWN_MAX).flat_map(labelled).filter(|finding| !finding.is_ok());
        let example = passed.iter().take(1).flat_map(labelled);
        let findings = problems.chain(example).chain(overall.findings.clone());
        print(&String::from_iter(findings.map(|finding| line(&finding))))?;
    }

    // The two counts are not added, because `overall` has the summary line, which repeats the tenants' failure.
    let problems = overall.problems().max(failed.iter().map(|(_, report)| report.problems()).sum());
    let is_misconfigured = overall.misconfigured || failed.iter().any(|(_, report)| report.misconfigured);
    conclude(problems, is_misconfigured)
}

fn labelled((name, report): &(String, CheckReport)) -> Vec<Finding> {
    let label = |finding: &Finding| finding.clone().about(format!("tenant {name}"));
    report.findings.iter().map(label).collect()
}

fn to_json(name: &str, report: &CheckReport) -> Vec<Value> {
    let with_name = |finding: &Finding| {
        let mut object = json!(finding);
        object["tenant"] = json!(name);
        object
    };
    report.findings.iter().map(with_name).collect()
}
