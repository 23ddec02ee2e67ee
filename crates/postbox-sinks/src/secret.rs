//! Option types whose values must not appear in logs, errors or `postbox config print`.

use secrecy::{ExposeSecret, SecretString};
use serde::Deserialize;
use std::fmt;

/// A broker URL that may contain credentials. `Display` and `Debug` mask the user information and the query.
#[derive(Clone, Deserialize)]
#[serde(from = "String")]
pub struct SecretUrl(SecretString);

impl SecretUrl {
    /// The URL with its credentials.
    pub fn expose_secret(&self) -> &str {
        self.0.expose_secret()
    }
}

impl From<String> for SecretUrl {
    fn from(url: String) -> SecretUrl {
        SecretUrl(url.trim().into())
    }
}

impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Text without a plain scheme, such as `host=h password=a://b`, could have a secret anywhere.
        let parts = self.expose_secret().split_once("://");
        let Some((scheme, rest)) = parts.filter(|(scheme, _)| scheme.chars().all(char::is_alphanumeric)) else {
            return f.write_str("***");
        };

        let (before, query) = rest.split_once('?').unwrap_or((rest, ""));
        // With an `@` after a `?`, either side could be the password.
        if query.contains('@') {
            return write!(f, "{scheme}://***");
        }

        let (user, host) = before.rsplit_once('@').map_or(("", before), |(_, host)| ("***@", host));
        let masked_query = if query.is_empty() { "" } else { "?***" };
        write!(f, "{scheme}://{user}{host}{masked_query}")
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn credentials_are_masked_wherever_they_are() {
        for (url, shown) in [
            ("nats://token@host:4222", "nats://***@host:4222"),
            ("amqp://u:p@/ss@host/vhost", "amqp://***@host/vhost"),
            ("redis://host/0?pass=x", "redis://host/0?***"),
            ("redis://u:p?ss@host", "redis://***"),
            ("host=h password=a://b", "***"),
        ] {
            assert_eq!(format!("{:?}", super::SecretUrl::from(url.to_owned())), shown);
        }
    }
}
