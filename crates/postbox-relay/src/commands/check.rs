//! `postbox check`: prints the findings of the service's check.

mod tenants;

use super::output::{Format, print, print_json};
use crate::failure::Failure;
use crate::service::Service;
use crate::{console, escape};
use postbox_sources::admin::Finding;
use serde_json::json;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Checks the configured topics, and up to 25 destinations of failed and recent events. Changes nothing and sends no event.
With [tenants], it checks each tenant, and shows the problems of the worst first.

Examples:
  postbox check
  postbox check --json || echo 'not ready'")]
pub(crate) struct Args {
    #[command(flatten)]
    format: Format,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    if service.settings.tenants.is_some() {
        return tenants::run(&service.settings, args.format).await;
    }

    let mut report = service.check().await;
    // The relay would refuse an invalid RUST_LOG.
    report.add(console::log_filter().map(|_| Vec::new()).map_err(Failure::from));

    if args.format.json {
        print_json(&json!(report.findings))?;
    } else {
        print(&report.findings.iter().map(line).collect::<String>())?;
    }
    conclude(report.problems(), report.misconfigured)
}

/// Exits with 2 (`usage`) if the configuration is invalid, and with 3 (`unwell`) for any other problem.
fn conclude(problems: usize, is_misconfigured: bool) -> Result<(), Failure> {
    let summary = match problems {
        0 => return Ok(()),
        1 => "check found 1 problem".to_owned(),
        n => format!("check found {n} problems"),
    };
    Err(if is_misconfigured { Failure::usage(summary) } else { Failure::unwell(summary) })
}

fn line(finding: &Finding) -> String {
    let result = if finding.ok { "ok  " } else { "FAIL" };
    let hint = finding.remedy.as_ref().map(|hint| format!("      hint: {}\n", escape::line(hint)));
    format!("{result}  {}\n{}", escape::line(&finding.what), hint.unwrap_or_default())
}
