//! The error that building a sink can return.

/// A sink cannot be built from its configuration. The error never contains a secret.
#[derive(Debug, thiserror::Error)]
#[error("{sink}: {message}")]
pub struct BuildError {
    /// The name of the sink.
    pub sink: &'static str,
    /// The invalid option and how to fix it.
    pub message: String,
    /// The underlying error, if any.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

impl BuildError {
    /// Creates an error without an underlying cause.
    pub fn new(sink: &'static str, message: impl Into<String>) -> BuildError {
        BuildError { sink, message: message.into(), source: None }
    }
}

/// The outer errors of an HTTP client say little, and quote the URL, which may contain secrets.
#[cfg(any(feature = "pubsub", feature = "registry", feature = "webhook"))]
pub(crate) fn innermost<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    error.source().map_or(error, innermost)
}

/// The [`innermost`] cause, on one line.
#[cfg(any(feature = "pubsub", feature = "registry"))]
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    innermost(error).to_string().replace('\n', " ")
}
