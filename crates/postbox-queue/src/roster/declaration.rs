//! What one process or statement has declared about a consumer: a row of `queue_declaration`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use uuid::Uuid;

/// The time that a relay may take to restart, in microseconds.
pub(super) const RESTART_US: i64 = 5 * 60 * 1_000_000;

/// With the default backoff, an event is retried for about a day, which outlasts most outages of a handler's dependency.
pub(crate) const ATTEMPTS_MAX_DEFAULT: u32 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeclarerKind {
    /// A table `[receive.NAME]`.
    File,
    /// The option `--consumer`.
    Option,
    Worker,
    /// A migration, or `postbox consumers add`.
    Sql,
}

impl DeclarerKind {
    pub(super) const ALL: [DeclarerKind; 4] = [Self::File, Self::Option, Self::Worker, Self::Sql];

    /// The stored name.
    pub fn name(self) -> &'static str {
        match self {
            DeclarerKind::File => "file",
            DeclarerKind::Option => "option",
            DeclarerKind::Worker => "worker",
            DeclarerKind::Sql => "sql",
        }
    }

    /// Whether it comes from the configuration of a relay or a receiver.
    pub(crate) fn is_configured(self) -> bool {
        matches!(self, DeclarerKind::File | DeclarerKind::Option)
    }
}

/// A selection of event types or topics. In JSON, it is absent, null or an array.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(untagged)]
pub enum Names {
    All,
    Only(Vec<String>),
    #[default]
    #[serde(skip)]
    Unset,
}

impl Names {
    /// An empty list counts as unset.
    pub(crate) fn of(names: &[String]) -> Names {
        if names.is_empty() { Names::Unset } else { Names::Only(names.to_vec()) }
    }

    pub fn listed(&self) -> &[String] {
        if let Names::Only(names) = self { names } else { &[] }
    }

    pub(super) fn is_unset(&self) -> bool {
        *self == Names::Unset
    }
}

/// The stored JSON object, whose public keys the routine `declare_consumer` describes.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Options {
    #[serde(skip_serializing_if = "Names::is_unset")]
    pub event_types: Names,
    #[serde(skip_serializing_if = "Names::is_unset")]
    pub topics: Names,
    /// The streams of this database whose events reach the consumer, directly or through its broker.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub streams: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker: Option<String>,
    /// Whether the consumer's inbox may know an event by another id than the outbox does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub changes_ids: bool,
    /// The keys of `[receive.NAME]` that only a relay reads.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub relay: Value,
    /// By stream, the routes that give `topics` their meaning.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub routes: Map<String, Value>,
    /// Values for the columns of `queue_consumer`, by name.
    #[serde(flatten)]
    pub policy: Map<String, Value>,
}

impl Options {
    /// Whether these options have a value for all that `other` has one for.
    pub(super) fn covers(&self, other: &Options) -> bool {
        let covers_types = other.event_types.is_unset() || !self.event_types.is_unset();
        let covers_topics = other.topics.is_unset() || !self.topics.is_unset();

        covers_types && covers_topics && other.policy.keys().all(|key| self.policy.contains_key(key))
    }

    /// Whether this stream fills the consumer's queue without a broker.
    pub fn is_fed_by(&self, stream: &str) -> bool {
        self.broker.is_none() && self.has_stream(stream)
    }

    pub(crate) fn has_stream(&self, stream: &str) -> bool {
        self.streams.iter().any(|name| name == stream)
    }
}

/// The columns of `queue_consumer` that a declaration can set, with the defaults that return once none does.
pub(super) fn policy_columns() -> [(&'static str, Value); 6] {
    [
        ("attempts_max", json!(ATTEMPTS_MAX_DEFAULT)),
        ("backoff_ms", json!(1_000)),
        ("backoff_max_ms", json!(300_000)),
        ("lease_ms", json!(5_000)),
        ("dead_blocks", json!(true)),
        ("rate", Value::Null),
    ]
}

/// Whether the text has the form of a rate, which the routine `queue_check_option` also requires.
pub(crate) fn is_rate(text: &str) -> bool {
    let Some((events, "s" | "m" | "h")) = text.split_once('/') else { return false };

    events.parse::<u32>().is_ok_and(|number| (1..=1_000_000).contains(&number) && number.to_string() == events)
}

/// Times are in microseconds since the Unix epoch, by the server's clock.
#[derive(Clone, Debug, PartialEq)]
pub struct Declaration {
    pub kind: DeclarerKind,
    pub options: Options,
    /// When any process first declared these options.
    pub(crate) first_at: i64,
    pub(crate) live_until: i64,
    /// Whether its process still runs.
    pub is_live: bool,
    /// Whether its process has run within [`RESTART_US`].
    pub(super) is_recent: bool,
    pub(super) declarer: Uuid,
    pub(crate) declared_at: i64,
    /// Since when another file or SQL call is in its place. Its types and topics still count.
    pub(super) replaced_at: Option<i64>,
    /// Its worker has not left. A worker declares only once, so a silent one still needs this row.
    pub(super) has_worker: bool,
}

impl Declaration {
    /// One that is not stored yet.
    pub fn new(kind: DeclarerKind, options: Options, now: i64) -> Declaration {
        Declaration {
            kind,
            options,
            first_at: now,
            live_until: now,
            is_live: false,
            is_recent: true,
            declarer: Uuid::now_v7(),
            declared_at: now,
            replaced_at: None,
            has_worker: false,
        }
    }

    /// Whether nothing has taken its place.
    pub(crate) fn is_in_place(&self) -> bool {
        self.replaced_at.is_none()
    }

    /// Where declarations disagree, the highest wins. Those of running processes come first, and then the latest.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        let ended_at = self.replaced_at.unwrap_or(i64::MAX);
        (self.is_live, ended_at, self.declared_at, self.declarer)
    }
}
