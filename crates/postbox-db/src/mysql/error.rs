//! Converts the driver's errors into `SourceError`s, whose kind tells the engine whether an operator is needed:
//! `Refused` needs one, whereas `Unavailable` may pass by itself.
//!
//! A message contains the failed action, the server's message, the error number and a hint. It never contains row data
//! or a password.

use mysql_async::{DriverError, Error, IoError, ServerError};
use postbox_engine::SourceError;
use postbox_engine::SourceErrorKind::{self, Refused, Unavailable};

pub(super) const ACCESS_DENIED: u16 = 1045;
pub(super) const UNKNOWN_DATABASE: u16 = 1049;
pub(super) const UNKNOWN_COLUMN: u16 = 1054;
pub(super) const UNKNOWN_TABLE: u16 = 1146;
const LOCK_WAIT_TIMEOUT: u16 = 1205;
pub(super) const UNKNOWN_DEFINER: u16 = 1449;

const LOGIN_HINT: &str = "check the user, the password, the hosts that the account allows, and whether it requires TLS";

pub(super) const VERIFIED_TLS_HINT: &str = "the account's plugin mysql_clear_password sends the password itself, which \
    postbox allows only over verified TLS; connect over TCP with ssl-mode=VERIFY_IDENTITY and ssl-ca=FILE in the URL";

/// Classifies a driver error and adds a hint. `action` completes "MySQL: could not ...".
pub fn failed(action: &str, error: Error) -> SourceError {
    convert(action, error, classify)
}

/// Like [`failed`], for an error while a connection is opened.
pub(super) fn login_failed(action: &str, error: Error) -> SourceError {
    convert(action, error, |number| if number == ACCESS_DENIED { (Refused, LOGIN_HINT) } else { classify(number) })
}

fn convert(action: &str, error: Error, classify: fn(u16) -> (SourceErrorKind, &'static str)) -> SourceError {
    let (problem, (kind, hint)) = match &error {
        Error::Server(server) => (format!("{} (error {})", message(server), server.code), classify(server.code)),
        Error::Io(IoError::Io(io)) => (io.to_string(), classify_io(io)),
        Error::Io(IoError::Tls(tls)) => (
            format!("invalid TLS settings: {tls}"),
            (Refused, "check that ssl-ca, ssl-cert and ssl-key name PEM files, and that the key fits the certificate"),
        ),
        // The driver's own text would quote the row.
        Error::Driver(DriverError::FromRow { .. } | DriverError::FromValue { .. }) => {
            ("a column has an unexpected type".into(), (Refused, "check the table's definition"))
        }
        // The driver's own text names an option that postbox does not have.
        Error::Driver(driver @ DriverError::CleartextPluginDisabled) => {
            ("the server asks for the password in clear text".into(), classify_driver(driver))
        }
        Error::Driver(driver) => (driver.to_string(), classify_driver(driver)),
        other => (other.to_string(), (Unavailable, "")),
    };

    let hint = if hint.is_empty() { String::new() } else { format!("; hint: {hint}") };
    SourceError::new(kind, format!("MySQL: could not {action}: {problem}{hint}")).caused_by(error)
}

/// The server's error number, if the server reported the error.
pub(super) fn number(error: &Error) -> Option<u16> {
    match error {
        Error::Server(server) => Some(server.code),
        _ => None,
    }
}

/// Whether the server denied a login, so that another password might be accepted. Azure reports an expired token
/// as 9119.
pub(super) fn is_access_denied(error: &SourceError) -> bool {
    matches!(cause_number(error), Some(ACCESS_DENIED | 1698 | 9119))
}

fn cause_number(error: &SourceError) -> Option<u16> {
    number(error.source.as_ref()?.downcast_ref()?)
}

/// The server's message, unless it quotes a value that may be part of a payload.
fn message(server: &ServerError) -> &str {
    match server.code {
        1292 | 1300 | 1366 | 1411 | 3854 => "a value is not valid for its type or character set",
        3140 | 3141 => "a value is not valid JSON",
        _ => &server.message,
    }
}

/// The kind and the hint for a server's error number. The hint may be empty.
fn classify(number: u16) -> (SourceErrorKind, &'static str) {
    match number {
        1130 | 1698 => (Refused, LOGIN_HINT),
        // The server hides a view's missing definer from users who are no administrators.
        ACCESS_DENIED => (
            Refused,
            "the login has succeeded, and the server also gives this error if a view's definer was dropped; if that was \
             the user who migrated, run `postbox repair` as a user with all privileges on postbox's database",
        ),
        // Running processes must keep trying, so that they resume after the repair.
        UNKNOWN_DEFINER => (
            Unavailable,
            "if that was the user who migrated, run `postbox repair` as a user with all privileges on postbox's \
             database; for a trigger or a view of your own, create that again",
        ),
        1820 | 1862 | 3118 | 4151 => (Refused, "unlock the account or renew its password with ALTER USER"),
        1044 | 1142 | 1143 | 1227 | 1370 => (Refused, "grant the missing privilege; SHOW GRANTS lists the user's"),
        1419 => (
            Refused,
            "migrate as a user with SUPER, or set log_bin_trust_function_creators = 1 on the server; a service that needs \
             no queue and no inbox can run `postbox setup outbox`, see \"Upgrading from 0.6.0\" in the changelog",
        ),
        UNKNOWN_DATABASE => (Refused, "check the database in the URL and source.schema, then run `postbox migrate`"),
        UNKNOWN_TABLE => (
            Refused,
            "check the table's name; if it is postbox's, run `postbox migrate`, or `postbox repair` if it was dropped",
        ),
        UNKNOWN_COLUMN => (Refused, "check that the table has the configured columns and was not altered"),
        1059 | 1102 | 1103 => (Refused, "use a name of 1 to 64 characters that does not end with a space"),
        1665 => (Refused, "set binlog_format = ROW or MIXED on the server"),
        3159 => (Refused, "the server requires TLS, so set ssl-mode=REQUIRED or stricter in the URL"),
        1040 | 1203 | 1226 => {
            (Unavailable, "close other connections, or raise max_connections or the account's resource limits")
        }
        1021 | 1114 => (Unavailable, "free some space on the server's disk"),
        1129 => (Unavailable, "unblock this host with `mysqladmin flush-hosts`"),
        1153 => (Unavailable, "raise the server's max_allowed_packet"),
        LOCK_WAIT_TIMEOUT => (Unavailable, "look for a long transaction in information_schema.innodb_trx"),
        // These errors also occur during a failover.
        1290 | 1792 | 1836 => (Unavailable, "if the server is a read-only replica, connect to the primary"),
        _ => (Unavailable, ""),
    }
}

fn classify_io(error: &std::io::Error) -> (SourceErrorKind, &'static str) {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(_)) => (
            Refused,
            "set ssl-ca=FILE to the CA certificate, and use the host name in the server's certificate \
             (ssl-mode=VERIFY_CA skips the host name check, ssl-mode=REQUIRED skips all checks); see \
             \"Upgrading from 0.7.0\" in the changelog",
        ),
        Some(_) => (Unavailable, "check the server's TLS settings, and ssl-cert and ssl-key if they are set"),
        None => (Unavailable, "check that the server is running and reachable"),
    }
}

fn classify_driver(error: &DriverError) -> (SourceErrorKind, &'static str) {
    match error {
        DriverError::NoClientSslFlagFromServer => (
            Refused,
            "enable TLS on the server, or set ssl-mode=DISABLED in the URL for an unencrypted connection; see \
             \"Upgrading from 0.7.0\" in the changelog",
        ),
        DriverError::NoKeyFound => (Refused, "set ssl-key to an unencrypted private key in PEM format"),
        DriverError::CleartextPluginDisabled => (Refused, VERIFIED_TLS_HINT),
        DriverError::UnknownAuthPlugin { .. } | DriverError::MysqlOldPasswordDisabled => {
            (Refused, "use an account with caching_sha2_password or mysql_native_password")
        }
        _ => (Unavailable, ""),
    }
}
