//! Runs the commands in the hints of `postbox check`, to show that they fix the reported problems.

use crate::support::harness::Folder;

/// Asserts that `check` reports `problem`, and that the first command after it ends the problem.
#[track_caller]
pub(crate) fn follow_hint(folder: &Folder, problem: &str) {
    let report = folder.run(&["check"]).stdout;
    let hint = report.split_once(problem).and_then(|(_, rest)| rest.split_once("`postbox ")?.1.split_once('`'));
    let (command, _) = hint.unwrap_or_else(|| panic!("no hint for {problem:?}: {report}"));

    folder.ok(&Vec::from_iter(command.split(' ').chain(["--yes"])));
    let report = folder.ok(&["check"]).stdout;
    assert!(!report.contains(problem), "{report}");
}

/// Follows the first hint of `check` until none is left. A hint is a command, or a statement for `run_sql`. A command
/// that fails must name the next one, and no problem may come twice.
/// Asserts that there is at least one problem, so that the test fails if `check` overlooks the caller's damage.
#[track_caller]
pub(crate) fn follow_hints(folder: &Folder, run_sql: impl Fn(&str)) {
    let mut followed = Vec::new();
    let mut refusal = None;

    while let Some(problem) = refusal.take().or_else(|| first_problem(folder)) {
        assert!(!followed.contains(&problem), "the hints lead in a circle: {followed:#?}");
        let (_, hint) = problem.split_once("hint: ").unwrap_or_else(|| panic!("no hint: {problem}"));

        if let Some(start) = hint.find("ALTER TABLE") {
            run_sql(&hint[start..]);
        } else {
            // A command in backticks ends at the closing one. Any other command runs to the end of the hint.
            let command = hint.split_once("`postbox ").or(hint.split_once("postbox "));
            let (_, command) = command.unwrap_or_else(|| panic!("no command: {problem}"));

            let (command, _) = command.split_once('`').unwrap_or((command, ""));
            let exited = folder.run(&Vec::from_iter(command.split(' ').chain(["--yes"])));
            refusal = (exited.code != Some(0)).then_some(exited.stderr);
        }
        followed.push(problem);
    }

    assert!(!followed.is_empty(), "check has noticed nothing");
}

/// The first failure, or else the first finding that advises a repair or a migration, with its hint.
fn first_problem(folder: &Folder) -> Option<String> {
    let check = folder.run(&["check"]);
    // `check` prints a hint on an indented line of its own. Join it to its problem.
    let report = check.stdout.replace("\n      hint: ", "; hint: ");

    let failure = report.lines().find(|line| line.starts_with("FAIL"));
    assert_eq!(failure.is_none(), check.code == Some(0), "{check:?}");

    let commands = ["`postbox repair", "`postbox migrate", "hint: postbox migrate"];
    let advice = report.lines().find(|line| commands.iter().any(|command| line.contains(command)));
    failure.or(advice).map(Into::into)
}
