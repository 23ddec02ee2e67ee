//! `[source.dynamodb]`. Every build parses the table, and one without the feature `dynamodb` then refuses it.

use super::error::{ConfigError, invalid};
use super::settings::SourceSettings;
use super::units::{self, show_duration};
use postbox_engine::SourceError;
use postbox_sinks::connector::check_range;
use postbox_sources::internal::SourceOptions;
use serde::Deserialize;
use std::time::Duration;

/// `dynamodb.toml` describes the keys.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct DynamodbSection {
    table: String,
    state_table: Option<String>,
    region: Option<String>,
    profile: Option<String>,
    endpoint: Option<String>,
    streams_endpoint: Option<String>,
    #[serde(deserialize_with = "units::some_duration")]
    poll_interval: Option<Duration>,
}

const NOT_BUILT: &str = "this build lacks DynamoDB support";

impl DynamodbSection {
    /// `key` is the name of `source` in the configuration.
    pub(super) fn validate(&self, key: &str, source: &SourceSettings) -> Result<(), ConfigError> {
        if !cfg!(feature = "dynamodb") {
            return Err(invalid(format!("{key}.type: {NOT_BUILT}"), "rebuild with `--features dynamodb`"));
        }

        let unused = [
            ("url", source.url.is_some() || source.url_file.is_some()),
            ("listen_url", source.listen_url.is_some()),
            ("password", source.password.is_some() || source.password_file.is_some()),
            ("archive", source.archive.is_some()),
        ];
        if let Some((name, _)) = unused.into_iter().find(|(_, is_set)| *is_set) {
            return Err(invalid(format!("{key}.{name} does not apply to a DynamoDB source"), "remove the key"));
        }

        // The limits on length and characters are DynamoDB's own rules for table names.
        let state_table = self.state_table.as_deref().unwrap_or("postbox_state");
        for (name, table) in [("table", &*self.table), ("state_table", state_table)] {
            if !(3..=255).contains(&table.len()) || !is_name(table, "_-.") {
                let hint = "use a table name of 3 to 255 letters, digits, `_`, `-` and `.`";
                return Err(invalid(format!("{key}.dynamodb.{name} is {table:?}"), hint));
            }
        }
        if state_table == self.table {
            let problem = format!("{key}.dynamodb.state_table is the outbox table {state_table}");
            return Err(invalid(problem, "give the relay's state a table of its own"));
        }

        if let Some(region) = self.region.as_deref().filter(|region| region.is_empty() || !is_name(region, "-")) {
            return Err(invalid(format!("{key}.dynamodb.region is {region:?}"), "write it like \"eu-central-1\""));
        }
        for (name, url) in [("endpoint", &self.endpoint), ("streams_endpoint", &self.streams_endpoint)] {
            if url.as_deref().is_some_and(|url| !is_http_url(url)) {
                let hint = "write it like \"http://localhost:8000\", or remove the key to use AWS";
                return Err(invalid(format!("{key}.dynamodb.{name} is not an HTTP URL without credentials"), hint));
            }
        }

        // Each poll is a billed request. An unset interval only has to pass here: its default is in `DynamodbOptions`.
        let shortest = Duration::from_millis(10);
        let longest = Duration::from_secs(60);
        let interval = self.poll_interval.unwrap_or(shortest);
        Ok(check_range(&format!("{key}.dynamodb.poll_interval"), interval, shortest..=longest, show_duration)?)
    }

    /// Equal for two sections that name the same outbox. The profile counts, because it can select another AWS account.
    pub(super) fn identity(&self) -> impl PartialEq {
        (&self.table, &self.region, &self.profile, &self.endpoint)
    }

    /// Stands in for the database's URL, in messages.
    pub(super) fn label(&self) -> String {
        format!("dynamodb:{}", self.table)
    }

    #[cfg(feature = "dynamodb")]
    pub(super) fn source(&self) -> Result<Box<dyn SourceOptions>, SourceError> {
        let mut options = postbox_sources::dynamodb::DynamodbOptions::new(&self.table);
        options.state_table = self.state_table.clone().unwrap_or(options.state_table);
        options.poll_interval = self.poll_interval.unwrap_or(options.poll_interval);
        options.region.clone_from(&self.region);
        options.profile.clone_from(&self.profile);
        options.endpoint.clone_from(&self.endpoint);
        options.streams_endpoint.clone_from(&self.streams_endpoint);
        Ok(Box::new(options))
    }

    #[cfg(not(feature = "dynamodb"))]
    pub(super) fn source(&self) -> Result<Box<dyn SourceOptions>, SourceError> {
        Err(SourceError::new(postbox_engine::SourceErrorKind::Refused, NOT_BUILT))
    }
}

fn is_name(text: &str, punctuation: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn is_http_url(url: &str) -> bool {
    let rest = url.strip_prefix("http://").or(url.strip_prefix("https://"));
    rest.is_some_and(|rest| !rest.is_empty() && !rest.contains(['@', ' ']))
}
