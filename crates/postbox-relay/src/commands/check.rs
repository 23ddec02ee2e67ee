//! `postbox check`: prints the findings of the service's check.

mod tenants;

use super::output::{Format, print, print_json};
use crate::failure::Failure;
use crate::service::Service;
use crate::{console, escape};
use postbox_engine::internal::split_hint;
use postbox_sources::admin::Finding;
use serde_json::json;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Checks the configured topics, and up to 25 destinations of failed and recent events. Changes nothing and sends no event.
Each line begins with ok, WARN or FAIL. Only FAIL changes the exit code.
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

/// A finding's line with one label, and a line for each of its hints.
fn line(finding: &Finding) -> String {
    let warning = without_warning_label(&finding.what).filter(|_| finding.ok);
    let label = match &warning {
        Some(_) => "WARN",
        None if finding.ok => "ok",
        None => "FAIL",
    };

    let (what, own_hint) = match &warning {
        Some(warning) => split_hint(warning),
        // A finding that passes may quote an event, so its text stays whole.
        None if finding.ok => (finding.what.as_str(), None),
        None => split_hint(&finding.what),
    };

    let mut text = format!("{label:4}  {}\n", escape::line(what));
    for hint in own_hint.into_iter().chain(finding.remedy.as_deref()) {
        text += &format!("      hint: {}\n", escape::line(hint));
    }
    text
}

/// `None` unless the text is a warning. In the JSON, `warning: ` marks one, after subjects such as `stream main: `.
fn without_warning_label(what: &str) -> Option<String> {
    let (subjects, problem) = what.split_once("warning: ")?;
    let ends_with_subject = subjects.is_empty() || subjects.ends_with(": ");
    let quotes_event = subjects.contains(['"', '{']);

    (ends_with_subject && !quotes_event).then(|| format!("{subjects}{problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_one_label() {
        let print = |ok, what: &str| line(&Finding { ok, what: what.into(), remedy: None });

        assert_eq!(
            print(true, "warning: consumer billing: dead events: 377"),
            "WARN  consumer billing: dead events: 377\n"
        );
        assert_eq!(
            print(true, "stream main: warning: slow; hint: wait"),
            "WARN  stream main: slow\n      hint: wait\n"
        );
        assert_eq!(print(false, "no table; hint: create it"), "FAIL  no table\n      hint: create it\n");

        let preview = r#"stream main:   body: {"text": "oil: warning: low; hint: refill"}"#;
        assert_eq!(print(true, preview), format!("ok    {preview}\n"));
    }
}
