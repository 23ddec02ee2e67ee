//! The results of a run of `postbox verify`, as text, JSON and JUnit XML.

use crate::escape;
use serde::Serialize;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Passed,
    Failed,
    /// An error stopped the check, or it passed only with a destination in memory, because the sink cannot be read back.
    NotVerified,
}

#[derive(Debug, Serialize)]
pub(super) struct CheckResult {
    pub(super) name: &'static str,
    /// The guarantee under test, such as "A rollback leaves nothing". These fixed sentences need no escaping.
    pub(super) claim: &'static str,
    pub(super) outcome: Outcome,
    /// The evidence, or the problem.
    pub(super) detail: String,
    pub(super) seconds: f64,
}

#[derive(Debug)]
pub(crate) struct Report {
    pub(super) stream: String,
    pub(super) database: String,
    pub(super) destination: String,
    pub(super) checks: Vec<CheckResult>,
}

impl Report {
    fn count(&self, outcome: Outcome) -> usize {
        self.checks.iter().filter(|check| check.outcome == outcome).count()
    }

    fn outcome(&self) -> Outcome {
        [Outcome::Failed, Outcome::NotVerified]
            .into_iter()
            .find(|worst| self.count(*worst) > 0)
            .unwrap_or(Outcome::Passed)
    }

    pub(crate) fn exit_code(&self) -> u8 {
        match self.outcome() {
            Outcome::Passed => 0,
            Outcome::Failed => 3,
            Outcome::NotVerified => 4,
        }
    }

    pub(crate) fn to_text(&self) -> String {
        let lines = self.checks.iter().map(|check| {
            let outcome = match check.outcome {
                Outcome::Passed => "passed",
                Outcome::Failed => "FAILED",
                Outcome::NotVerified => "not verified",
            };
            format!("{outcome:14}{}\n{:14}{}\n", check.claim, "", escape::line(&check.detail))
        });

        let passed = self.count(Outcome::Passed);
        let failed = self.count(Outcome::Failed);
        let unverified = self.count(Outcome::NotVerified);
        format!("{}\n{passed} passed, {failed} failed, {unverified} not verified\n", String::from_iter(lines))
    }

    pub(crate) fn to_json(&self) -> Value {
        let Report { stream, database, destination, checks } = self;
        json!({ "outcome": self.outcome(), "stream": stream, "database": database, "destination": destination, "checks": checks })
    }

    pub(crate) fn to_junit(&self) -> String {
        let cases = self.checks.iter().map(|CheckResult { name, claim, outcome, detail, seconds }| {
            let detail = xml(detail);
            let body = match outcome {
                Outcome::Passed => format!("<system-out>{detail}</system-out>"),
                Outcome::Failed => format!("<failure message=\"{detail}\"/>"),
                Outcome::NotVerified => format!("<skipped message=\"not verified: {detail}\"/>"),
            };
            format!("  <testcase classname=\"postbox.verify.{name}\" name=\"{claim}\" time=\"{seconds}\">{body}</testcase>\n")
        });

        format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
             <testsuite name=\"postbox verify {}\" tests=\"{}\" failures=\"{}\" errors=\"0\" skipped=\"{}\">\n{}</testsuite>\n",
            xml(&self.stream),
            self.checks.len(),
            self.count(Outcome::Failed),
            self.count(Outcome::NotVerified),
            String::from_iter(cases)
        )
    }
}

fn xml(text: &str) -> String {
    escape::line(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
