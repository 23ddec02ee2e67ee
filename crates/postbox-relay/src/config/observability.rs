//! The tables `[log]`, `[otlp]` and `[notify]`. `default.toml` describes their keys.

use super::error::{ConfigError, invalid};
use super::secret::Secret;
use super::units;
use postbox_sinks::connector::check_range;
use postbox_sinks::notify;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct LogSection {
    pub(crate) format: LogFormat,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogFormat {
    #[default]
    Text,
    Json,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "otlp"), allow(dead_code, reason = "this build only refuses the table"))]
pub(crate) struct OtlpSection {
    pub(crate) url: Secret,
    #[serde(default)]
    pub(crate) headers: BTreeMap<String, Secret>,
    pub(crate) service_name: Option<String>,
}

impl OtlpSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if !cfg!(feature = "otlp") {
            return Err(invalid(
                "otlp: this build lacks OTLP support",
                "rebuild with `cargo build --release --features otlp`",
            ));
        }

        let url = self.url.expose_secret().to_ascii_lowercase();
        if !(url.starts_with("http://") || url.starts_with("https://")) {
            return Err(invalid(
                "otlp.url is not an HTTP URL",
                "write it as \"http://localhost:4318\"; gRPC is not supported",
            ));
        }
        Ok(())
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct NotifySection {
    pub(crate) slack_webhook: Option<Secret>,
    pub(crate) pagerduty_key: Option<Secret>,
    pub(crate) pagerduty_key_file: Option<PathBuf>,
    pub(crate) pagerduty_url: String,
    #[serde(deserialize_with = "units::duration")]
    pub(crate) lag_max: Duration,
}

impl Default for NotifySection {
    fn default() -> NotifySection {
        NotifySection {
            slack_webhook: None,
            pagerduty_key: None,
            pagerduty_key_file: None,
            pagerduty_url: "https://events.pagerduty.com/v2/enqueue".into(),
            lag_max: Duration::from_secs(300),
        }
    }
}

impl NotifySection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let range = Duration::from_secs(1)..=Duration::from_secs(30 * 86_400);
        check_range("notify.lag_max", self.lag_max, range, units::show_duration)?;

        // Loading the configuration has already read `pagerduty_key_file` into `pagerduty_key`.
        if self.slack_webhook.is_none() && self.pagerduty_key.is_none() {
            return Err(invalid("[notify] has no recipient", "set notify.slack_webhook or notify.pagerduty_key"));
        }

        if let Some(url) = &self.slack_webhook {
            notify::validate("notify.slack_webhook", url.expose_secret())?;
        }
        Ok(notify::validate("notify.pagerduty_url", &self.pagerduty_url)?)
    }
}
