//! Programs that follow the last release's manual keep working, and so does that release during a rolling upgrade.
//!
//! The tests take the release from git, so they need the repository's history.

mod release;
mod rolling;
mod routines;

/// The release's README example, tutorial and framework recipes, with today's binary and libraries.
mod full_tier_manual {
    use super::release;
    use crate::manual::start;

    #[test]
    fn readme_in_python() {
        start::readme_applies_an_event(&release::manual(), "app.py");
    }

    #[test]
    fn readme_in_typescript() {
        start::readme_applies_an_event(&release::manual(), "app.mts");
    }

    #[test]
    fn tutorial() {
        start::tutorial_bills_each_order_once(&release::manual());
    }

    crate::examples::frameworks::recipe_tests!(release::manual());
}
