//! Supplies the password of a connection attempt, if it comes from a command or is an RDS IAM token.

use super::error::{sqlstate, unavailable};
use super::target::{DEFAULT_PORT, Target};
use postbox_auth::internal::login::{Endpoint, Failure};
use postbox_engine::{SourceError, SourceErrorKind};
use tokio_postgres::Config;
use tokio_postgres::config::Host;
use tokio_postgres::error::SqlState;

/// Calls `attempt` with `host`, which is one of the target's hosts. `action` completes "PostgreSQL: could not ...".
pub(crate) async fn log_in<T, F: Future<Output = Result<T, SourceError>>>(
    target: &Target,
    host: &Config,
    action: &str,
    attempt: impl Fn(Config) -> F,
) -> Result<T, SourceError> {
    let Some(login) = &target.login else { return Box::pin(attempt(host.clone())).await };

    let with_password = |password: String| {
        let mut host = host.clone();
        host.password(password);
        Box::pin(attempt(host))
    };
    login.connect(&endpoint(host), with_password, is_rejection).await.map_err(|failure| match failure {
        Failure::NoPassword(error) => unavailable(format!("PostgreSQL: could not {action}: {error}")).caused_by(error),
        // The server rejected a cached password, and it is too soon to fetch another. A later attempt may succeed.
        Failure::Outdated(mut error) => {
            error.kind = SourceErrorKind::Unavailable;
            error
        }
        Failure::Connect(error) => error,
    })
}

/// Applies the driver's defaults for the port and the user.
fn endpoint(config: &Config) -> Endpoint {
    let host = match &config.get_hosts()[0] {
        Host::Tcp(name) => name.clone(),
        Host::Unix(directory) => directory.display().to_string(),
    };
    let port = config.get_ports().first().copied().unwrap_or(DEFAULT_PORT);
    let user = config.get_user().map(str::to_owned).or_else(|| whoami::username().ok());

    Endpoint { host, port, user: user.unwrap_or_default() }
}

/// Whether another password might be accepted. PgBouncer reports a failed login as a protocol violation.
fn is_rejection(error: &SourceError) -> bool {
    let codes =
        [SqlState::INVALID_PASSWORD, SqlState::INVALID_AUTHORIZATION_SPECIFICATION, SqlState::PROTOCOL_VIOLATION];
    error.kind == SourceErrorKind::Refused && sqlstate(error).is_some_and(|code| codes.contains(code))
}
