//! Classifies a failed connection attempt, so that `session` can try another host or add the right hint.

use super::error::sqlstate;
use super::target::Target;
use postbox_auth::internal::login::LoginError;
use postbox_engine::{SourceError, SourceErrorKind};
use std::io;
use tokio_postgres::config::TargetSessionAttrs;

/// Why a connection attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectFailure {
    /// The server sent an error, its certificate is not trusted, or no password is available. The message gives the
    /// reason.
    Rejected,
    /// `target_session_attrs=read-write` found a server that accepts no writes.
    ReadOnly,
    /// The server has no TLS, or the handshake failed.
    Tls,
    /// Any other failure, such as a closed port or a timeout.
    Unreachable,
}

impl ConnectFailure {
    pub(crate) fn of(error: &SourceError, target: &Target) -> ConnectFailure {
        // An SQLSTATE proves that the server has answered, even if the error is temporary and therefore `Unavailable`.
        if error.kind != SourceErrorKind::Unavailable || sqlstate(error).is_some() {
            return ConnectFailure::Rejected;
        }

        let Some(driver) = &error.source else { return ConnectFailure::Unreachable };
        // The password could not be obtained from its command or from RDS IAM, so a hint about the server would mislead.
        if driver.is::<LoginError>() {
            return ConnectFailure::Rejected;
        }

        // The driver reports mismatched session attributes as `PermissionDenied`. A firewall's denial has an OS code.
        let cause = driver.source().and_then(|cause| cause.downcast_ref::<io::Error>());
        let mismatch = cause.is_some_and(|e| e.kind() == io::ErrorKind::PermissionDenied && e.raw_os_error().is_none());
        if mismatch && target.config.get_target_session_attrs() == TargetSessionAttrs::ReadWrite {
            return ConnectFailure::ReadOnly;
        }

        if is_tls_error(&driver.to_string()) { ConnectFailure::Tls } else { ConnectFailure::Unreachable }
    }
}

/// The driver exposes this kind of error only as text. The result selects a hint and nothing else.
fn is_tls_error(driver_message: &str) -> bool {
    driver_message.contains("TLS")
}

/// Appends the likely cause to the error of a connection attempt.
pub(crate) fn with_hint(mut error: SourceError, target: &Target) -> SourceError {
    let failure = ConnectFailure::of(&error, target);
    error.message += match failure {
        ConnectFailure::Rejected => "",
        ConnectFailure::ReadOnly => "; hint: every listed server is a standby or has default_transaction_read_only on",
        ConnectFailure::Tls => {
            "; hint: if the server has no TLS, enable TLS on the server or add sslmode=disable to the database \
             URL (or set PGSSLMODE=disable)"
        }
        ConnectFailure::Unreachable => "; hint: check that the server is running and that the database URL is correct",
    };
    error
}
