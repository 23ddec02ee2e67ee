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

/// The innermost cause, on one line. The outer errors of an HTTP client say little, and may quote the URL.
#[cfg(any(feature = "pubsub", feature = "registry"))]
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string().replace('\n', " "), root_cause)
}
