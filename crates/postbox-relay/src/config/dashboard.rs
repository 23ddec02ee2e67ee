//! The `[dashboard]` table, and the rule that only a loopback address may go without a token.

use super::error::{ConfigError, invalid};
use super::secret::Secret;
use super::sections::Listen;
use super::units;
use postbox_sinks::connector::check_range;
use serde::Deserialize;
use std::path::PathBuf;
use std::time::Duration;

/// A shorter token could be guessed, because failed requests are not throttled.
const TOKEN_CHARS_MIN: usize = 16;

/// `default.toml` describes the keys.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct DashboardSection {
    pub(crate) listen: Option<Listen>,
    pub(crate) token: Option<Secret>,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) read_token: Option<Secret>,
    pub(crate) read_token_file: Option<PathBuf>,
    pub(crate) hosts: Vec<String>,
    pub(crate) payloads: bool,
    #[serde(deserialize_with = "units::duration")]
    pub(crate) query_timeout: Duration,
}

impl Default for DashboardSection {
    fn default() -> DashboardSection {
        DashboardSection {
            listen: None,
            token: None,
            token_file: None,
            read_token: None,
            read_token_file: None,
            hosts: Vec::new(),
            payloads: false,
            query_timeout: Duration::from_secs(15),
        }
    }
}

impl DashboardSection {
    /// Loading the configuration has already read `token_file` and `read_token_file` into these fields.
    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some() || self.read_token.is_some()
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let range = Duration::from_secs(1)..=Duration::from_secs(60);
        check_range("dashboard.query_timeout", self.query_timeout, range, units::show_duration)?;

        let generate = "generate one with `openssl rand -hex 24`";
        let tokens = [&self.token, &self.read_token].map(|token| token.as_ref().map(Secret::expose_secret));
        let is_valid = |token: &str| token.len() >= TOKEN_CHARS_MIN && token.bytes().all(|b| b.is_ascii_graphic());
        for (key, token) in ["token", "read_token"].into_iter().zip(tokens) {
            if token.is_some_and(|token| !is_valid(token)) {
                let problem =
                    format!("dashboard.{key} must have at least {TOKEN_CHARS_MIN} ASCII characters and no space");
                return Err(invalid(problem, generate));
            }
        }
        // With equal tokens, those who may only read could also change things.
        if tokens[0].is_some() && tokens[0] == tokens[1] {
            return Err(invalid("dashboard.token and dashboard.read_token are the same", generate));
        }

        if let Some(host) = self.hosts.iter().find(|host| host.is_empty() || host.contains([':', '/', '*', ' '])) {
            let hint = "write a host name without a scheme, port or wildcard, as in \"postbox.example.com\"";
            return Err(invalid(format!("dashboard.hosts has the entry {host:?}"), hint));
        }

        // `hosts` has the names that browsers may use besides `localhost`. Such a name can lead to a loopback address
        // through a proxy, so it counts as exposure too.
        let exposure = match self.listen {
            _ if self.has_token() => return Ok(()),
            Some(Listen::At(address)) if !address.ip().is_loopback() => format!("listens on {address}"),
            _ if !self.hosts.is_empty() => "is reached through the names in dashboard.hosts".into(),
            _ => return Ok(()),
        };
        let hint = format!("set dashboard.token_file, or the variable POSTBOX__DASHBOARD__TOKEN; {generate}");
        Err(invalid(format!("the dashboard {exposure}, so it needs a token"), hint))
    }
}
