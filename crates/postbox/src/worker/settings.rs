//! A worker's settings and their defaults. The methods of [`Consumer`](super::Consumer) explain them.

use super::declaration::Declaration;
use super::external::External;
use std::time::Duration;

pub(super) const CONCURRENCY: usize = 8;
/// Kubernetes kills a container 30 seconds after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) consumer: String,
    pub(super) declaration: Declaration,
    /// The handlers that run without a transaction, by event type.
    pub(super) external: External,
    /// Whether each handler needs a connection.
    pub(super) has_only_transactions: bool,
    /// The schema as a quoted identifier.
    pub(super) schema: String,
    /// Whether the application has named the schema, and so shares it on purpose.
    pub(super) is_schema_set: bool,
    pub(super) name: String,
    pub(super) concurrency: usize,
    /// `None` stands for one event in each lease.
    pub(super) batch: Option<usize>,
    pub(super) poll_interval: Duration,
    pub(super) listens: bool,
    pub(super) is_own_session: bool,
    /// The limit for one transaction's handlers.
    pub(super) timeout: Duration,
    pub(super) warn_after: Duration,
    pub(super) statement_timeout: Duration,
    pub(super) shutdown_timeout: Duration,
}

impl Settings {
    pub(super) fn new(consumer: String, declaration: Declaration, schema: String) -> Settings {
        let host = gethostname::gethostname();
        Settings {
            consumer,
            declaration,
            external: External::default(),
            has_only_transactions: true,
            schema,
            is_schema_set: false,
            name: format!("{}:{}", host.to_string_lossy(), std::process::id()),
            concurrency: CONCURRENCY,
            batch: None,
            poll_interval: Duration::from_millis(500),
            listens: true,
            is_own_session: false,
            timeout: Duration::from_secs(60),
            warn_after: Duration::from_secs(60),
            statement_timeout: Duration::from_secs(30),
            shutdown_timeout: SHUTDOWN_TIMEOUT,
        }
    }
}
