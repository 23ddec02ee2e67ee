//! Reads the manual for the tests that run its listings. Reading at run time lets a page change without a new build.

use std::path::Path;

/// Returns the text of a page, by its path in the repository.
///
/// # Panics
/// If the file cannot be read.
pub fn page(path: &str) -> &'static str {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    let text = std::fs::read_to_string(file).unwrap_or_else(|error| panic!("cannot read {path}: {error}"));
    text.leak() // a test process is short-lived, and its callers can then keep slices
}
