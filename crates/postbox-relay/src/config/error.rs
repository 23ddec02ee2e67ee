//! The error for an invalid configuration.

use postbox_sinks::connector::InvalidOption;

pub(super) const SEE_DEFAULTS: &str = "`postbox config default` lists all keys with their defaults";

/// Above this Jaro-Winkler similarity, an unknown name is probably a typo of the known one.
const TYPO_SIMILARITY: f64 = 0.75;

/// The configuration is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct ConfigError {
    /// The problem and its location: a key, a file and line, or a variable. Never contains a secret.
    pub what: String,
    /// A hint that says how to fix the problem.
    pub remedy: String,
}

impl From<InvalidOption> for ConfigError {
    fn from(error: InvalidOption) -> ConfigError {
        invalid(error.to_string(), error.hint)
    }
}

pub(super) fn invalid(problem: impl Into<String>, hint: impl Into<String>) -> ConfigError {
    ConfigError { what: problem.into(), remedy: hint.into() }
}

/// A hint that lists the known names, and suggests one if it is similar.
pub(super) fn suggest(unknown: &str, known: &[&str]) -> String {
    let unknown = unknown.to_lowercase().replace('-', "_");
    let scored = known.iter().map(|name| (strsim::jaro_winkler(&unknown, name), name));

    match scored.max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((score, name)) if score > TYPO_SIMILARITY => {
            format!("did you mean `{name}`? expected one of: {}", known.join(", "))
        }
        Some(_) => format!("expected one of: {}", known.join(", ")),
        None => SEE_DEFAULTS.into(),
    }
}
