//! The PostgreSQL connections of postbox's sources and sinks.
//!
//! All items are in the hidden module `internal`. It is for sibling postbox crates only, and is outside the compatibility
//! promise.

#[doc(hidden)]
pub mod internal;

/// Settings for property tests, which give the same cases on every run.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    proptest::test_runner::Config {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        cases: 2000,
        ..Default::default()
    }
}
