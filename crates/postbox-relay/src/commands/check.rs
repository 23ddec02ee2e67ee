//! `postbox check`: prints the findings of the service's check.

mod tenants;

use super::output::{Format, print, print_json};
use crate::failure::Failure;
use crate::service::Service;
use crate::{console, escape};
use postbox_engine::Level;
use postbox_engine::internal::split_hint;
use postbox_sources::admin::Finding;
use serde_json::json;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Checks the configured topics, and up to 25 destinations of failed and recent events. Changes nothing and sends no event.
Each line begins with ok, WARN or FAIL. Only FAIL changes the exit code.
A warning or failure that several streams, consumers or topics share is reported once, with all their names.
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
    let label = match finding.level {
        Level::Passed => "ok",
        Level::Warning => "WARN",
        Level::Failed => "FAIL",
    };

    let whole = finding.text();
    let (what, own_hint) = match finding.level {
        // A finding that passes may quote an event, so its text stays whole.
        Level::Passed => (whole.as_str(), None),
        Level::Warning | Level::Failed => split_hint(&whole),
    };

    let mut text = format!("{label:4}  {}\n", escape::line(what));
    for hint in own_hint.into_iter().chain(finding.remedy.as_deref()) {
        text += &format!("      hint: {}\n", escape::line(hint));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_has_one_label() {
        let print = |level: Level, what: &str| line(&Finding::new(level, what.into()).about("stream main".into()));

        assert_eq!(print(Level::Warning, "slow; hint: wait"), "WARN  stream main: slow\n      hint: wait\n");
        assert_eq!(print(Level::Failed, "no table; hint: add it"), "FAIL  stream main: no table\n      hint: add it\n");

        let preview = "  body: warning: low; hint: refill";
        assert_eq!(print(Level::Passed, preview), format!("ok    stream main: {preview}\n"));
    }

    #[test]
    fn the_json_marks_a_warning_after_its_subjects() {
        let findings = [
            Finding::passed("connected".into()),
            Finding::warning("slow".into()).about("sink kafka".into()).about("stream main".into()),
            Finding::failed("no table".into()).with_remedy("postbox migrate".into()),
        ];

        let expected = json!([
            { "ok": true, "what": "connected", "remedy": null },
            { "ok": true, "what": "stream main: sink kafka: warning: slow", "remedy": null },
            { "ok": false, "what": "no table", "remedy": "postbox migrate" },
        ]);
        assert_eq!(json!(findings), expected);
    }
}
