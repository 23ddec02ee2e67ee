//! Plain connections for the PostgreSQL sink, with the same URL syntax, TLS defaults and error hints as an outbox's.

use super::session::{Role, Session, connect_target};
use super::target::Target;
use postbox_engine::SourceError;

/// A validated PostgreSQL URL or key/value connection string.
///
/// ```
/// assert!(postbox_postgres::internal::address::Address::new("postgres://me@localhost/shop", None).is_ok());
/// ```
pub struct Address {
    url: String,
    password: Option<String>,
}

/// An open connection with the server's default settings. Dropping it closes the connection.
pub struct Connection(Session);

impl Address {
    /// `password` overrides the password in the URL.
    ///
    /// # Errors
    /// The URL is invalid, or a file that it names cannot be used.
    pub fn new(url: &str, password: Option<&str>) -> Result<Address, SourceError> {
        Target::parse(url)?.check()?;
        Ok(Address { url: url.into(), password: password.map(Into::into) })
    }

    /// Connects to the first suitable host.
    ///
    /// # Errors
    /// No host accepts the connection or the credentials.
    pub async fn connect(&self) -> Result<Connection, SourceError> {
        let mut target = Target::parse(&self.url)?;
        if let Some(password) = &self.password {
            target.config.password(password);
        }

        // The role only sets the default `application_name`. The PostgreSQL sink uses these connections.
        let session = connect_target(target, Role::Sink).await?;
        Ok(Connection(session))
    }
}

impl std::ops::Deref for Connection {
    type Target = tokio_postgres::Client;

    fn deref(&self) -> &tokio_postgres::Client {
        &self.0
    }
}
