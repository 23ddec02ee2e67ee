//! Helpers for checking that a conformance rule detects a planted bug. The tests of both suites use them.

use postbox_testkit::run_rule;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs a rule against a faulty harness and returns its panic message. Panics if the rule passes.
pub(crate) fn caught<H: 'static, F: Future<Output = ()>>(harness: H, rule: impl FnOnce(&'static H) -> F) -> String {
    postbox_testkit::use_short_timeouts();
    let harness: &'static H = Box::leak(Box::new(harness));
    let panic = catch_unwind(AssertUnwindSafe(|| run_rule(rule(harness)))).expect_err("the bug went unnoticed");

    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default()
}

/// Generates one test per bug, asserting that `$rule` fails with a message that contains `$text`. `$harness` builds a
/// harness with the given bug.
macro_rules! planted {
    ($suite:ident, $harness:expr; $($test:ident: $bug:ident is caught by $rule:ident as $text:literal)*) => {
        $(#[test]
        fn $test() {
            let message = $crate::planted::caught($harness(Bug::$bug), |harness| postbox_testkit::$suite::$rule(harness));
            assert!(message.contains($text), "{message}");
        })*
    };
}

pub(crate) use planted;
