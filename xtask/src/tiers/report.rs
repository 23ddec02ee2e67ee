//! Runs and times the steps of `cargo x test`. A run ends with its slowest tests and steps, what it left out, and one
//! line of JSON.

use super::runner::{Results, Tests};
use crate::Reported;
use anyhow::Result;
use serde_json::json;
use std::time::{Duration, Instant};

/// How many tests and steps the report lists.
const SLOWEST: usize = 10;

pub(super) struct Report {
    started: Instant,
    steps: Vec<(Duration, String)>,
    results: Results,
    errors: Vec<String>,
    /// What the tier does not cover, and how to run that.
    left_out: Vec<&'static str>,
}

impl Report {
    pub(super) fn start() -> Report {
        Report {
            started: Instant::now(),
            steps: Vec::new(),
            results: Results::default(),
            errors: Vec::new(),
            left_out: Vec::new(),
        }
    }

    pub(super) fn step(&mut self, name: &str, work: impl FnOnce() -> Result<()>) {
        self.time(name, |_| work());
    }

    pub(super) fn has_failed(&self) -> bool {
        !self.errors.is_empty()
    }

    pub(super) fn left_out(&mut self, text: &'static str) {
        self.left_out.push(text);
    }

    /// A step that prepares a test command, and runs it.
    pub(super) fn tests(&mut self, name: &str, prepare: impl FnOnce() -> Result<Tests>) {
        self.time(name, |results| prepare()?.run(results));
    }

    fn time(&mut self, name: &str, work: impl FnOnce(&mut Results) -> Result<()>) {
        let started = Instant::now();
        let error = work(&mut self.results).err();
        let outcome = if error.is_some() { "FAILED" } else { "ok" };
        eprintln!("==> {name}: {outcome}, {} s", started.elapsed().as_secs());
        self.steps.push((started.elapsed(), name.into()));
        self.errors.extend(error.map(|error| format!("{name}: {error:#}")));
    }

    /// # Errors
    /// A step failed.
    pub(super) fn finish(self) -> Result<()> {
        let Results { passed, failed, ignored, durations } = self.results;
        eprint!("{}", slowest("Slowest tests", durations));
        eprint!("{}", slowest(&format!("Slowest steps, of {} s", self.started.elapsed().as_secs()), self.steps));
        for text in self.left_out {
            eprintln!("Left out: {text}");
        }

        let mut line = json!({ "passed": passed, "failed": failed, "ignored": ignored });
        let error = (!self.errors.is_empty()).then(|| self.errors.join("; "));
        if let Some(error) = &error {
            line["error"] = error.as_str().into();
        }
        println!("{line}");
        // `Reported` keeps `cargo x` from printing a second JSON line for this failure.
        error.map_or(Ok(()), |error| Err(Reported(error).into()))
    }
}

fn slowest(title: &str, mut timed: Vec<(Duration, String)>) -> String {
    if timed.is_empty() {
        return String::new();
    }
    timed.sort_by(|a, b| b.cmp(a));
    let lines = timed.iter().take(SLOWEST).map(|(took, name)| format!("{:>6} s  {name}\n", took.as_secs()));
    format!("{title}:\n{}", String::from_iter(lines))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_come_first() {
        let timed = Vec::from_iter((1..=12).map(|n| (Duration::from_secs(n), format!("step {n}"))));
        let text = slowest("Slowest", timed);
        assert!(text.starts_with("Slowest:\n    12 s  step 12\n    11 s  step 11\n"), "{text}");
        assert!(text.ends_with("     3 s  step 3\n"), "{text}");
    }

    #[test]
    fn a_failed_step_fails_the_run_and_lets_later_steps_run() {
        let mut report = Report::start();
        let mut has_run = false;
        report.step("first", || anyhow::bail!("broken"));
        report.step("second", || {
            has_run = true;
            Ok(())
        });
        assert!(has_run);
        assert_eq!(report.finish().unwrap_err().to_string(), "first: broken");
    }
}
