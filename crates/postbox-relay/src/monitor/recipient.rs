//! The services that are notified of a stream's or a consumer's problems, and the requests that each of them expects.

use crate::config::{Database, NotifySection, Secret};
use crate::escape;
use postbox_sinks::notify;
use serde_json::json;
use std::time::Duration;

/// PagerDuty refuses a longer summary.
const SUMMARY_CHARS_MAX: usize = 1_000;

pub(super) struct Recipient {
    service: Service,
    /// The lag above which the recipient is notified. `None` if it is notified only of dead events.
    lag_max: Option<Duration>,
}

/// `Chat` is a Slack-compatible webhook, whose URL is its credential.
enum Service {
    Chat(Secret),
    /// `outbox` names the database without its password. It keeps the incidents of different outboxes apart.
    PagerDuty {
        url: String,
        key: Secret,
        outbox: String,
    },
}

/// A problem of a stream, or the end of one.
pub(super) struct Notice {
    /// `dead`, `lag`, `worker` or `tenants`. A stream or a consumer has at most one incident of each kind.
    pub(super) kind: &'static str,
    pub(super) is_resolved: bool,
    pub(super) summary: String,
    /// A label, and text that comes from an event or a destination. That text is untrusted, so it is escaped when sent.
    pub(super) detail: Option<(&'static str, String)>,
    pub(super) advice: String,
}

impl Recipient {
    /// The recipients in `[notify]`, and a stream's own `dead_webhook`, which is told only of dead events.
    pub(super) fn all(
        notify: Option<&NotifySection>,
        database: Database<'_>,
        dead_webhook: Option<Secret>,
    ) -> Vec<Recipient> {
        let mut all = Vec::from_iter(dead_webhook.map(|url| Recipient { service: Service::Chat(url), lag_max: None }));
        if let Some(NotifySection { slack_webhook, pagerduty_key, pagerduty_url, lag_max, .. }) = notify.cloned() {
            let outbox = format!("{} ({})", database.section.url(), database.section.schema);
            let pager = pagerduty_key.map(|key| Service::PagerDuty { url: pagerduty_url, key, outbox });
            let services = slack_webhook.map(Service::Chat).into_iter().chain(pager);
            all.extend(services.map(|service| Recipient { service, lag_max: Some(lag_max) }));
        }
        all
    }

    /// A lag that was reported must fall to half the limit, so that one that hovers around it notifies only once.
    pub(super) fn is_late(&self, lag: Duration, was_late: bool) -> bool {
        let Some(lag_max) = self.lag_max else { return false };

        let threshold = if was_late { lag_max / 2 } else { lag_max };
        lag > threshold
    }

    /// Whether the service keeps an incident open until it is resolved, and ignores a resolution without an incident.
    pub(super) fn tracks_incidents(&self) -> bool {
        matches!(self.service, Service::PagerDuty { .. })
    }

    pub(super) async fn send(&self, stream: &str, notice: &Notice) -> Result<(), String> {
        let Notice { kind, is_resolved, summary, detail, advice } = notice;
        match &self.service {
            Service::Chat(url) => {
                let detail = detail.as_ref().map(|(label, text)| format!(" {label}: {}", escape::chat(text)));
                let text = format!("postbox: {summary}.{}\n{advice}", detail.unwrap_or_default());
                notify::send(url.expose_secret(), text.trim_end()).await
            }
            Service::PagerDuty { url, key, outbox } => {
                let mut details = json!({ "advice": advice });
                if let Some((label, text)) = detail {
                    details[*label] = escape::line(text).into();
                }

                // PagerDuty matches a resolution to its incident by `dedup_key`. `key_of` is a stable hash, so a
                // restarted relay computes the same key.
                let body = json!({
                    "routing_key": key.expose_secret(),
                    "dedup_key": format!("postbox-{:016x}-{kind}", postbox_engine::key_of(outbox, stream)),
                    "event_action": if *is_resolved { "resolve" } else { "trigger" },
                    "payload": {
                        "summary": String::from_iter(format!("postbox: {summary}").chars().take(SUMMARY_CHARS_MAX)),
                        "source": outbox,
                        "severity": "error",
                        "component": stream,
                        "class": kind,
                        "custom_details": details,
                    },
                });
                notify::post(url, &body).await
            }
        }
    }
}
