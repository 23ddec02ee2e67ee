//! Does what `postbox check` advises.

use crate::harness::Folder;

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
