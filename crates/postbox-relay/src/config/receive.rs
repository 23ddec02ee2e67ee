//! The `[receive.NAME]` table: one consumer's options and the connection to its broker, and their validation.

use super::error::{ConfigError, invalid};
use super::settings::Settings;
use super::sink_tables::{SinkTables, Splitter};
use super::units::{show_duration, show_size};
use super::validate::{check_name, check_source_name};
use postbox_queue::internal::{Begin, ConsumerOptions, Field};
use postbox_sinks::connector::{RelayContext, SinkOptions, check_range};
use postbox_sinks::internal::schemas::RegistryOptions;
use postbox_sinks::registry::{SinkTable, SinkType};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::ops::Deref;
use std::time::Duration;

/// The name is part of every key in the queue.
const NAME_BYTES_MAX: usize = 100;

/// `[receive.NAME]`. `receive.toml` describes the keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReceiveSettings {
    pub(crate) options: ConsumerOptions,
    /// The tables that are named after a broker, such as `[receive.NAME.kafka]`. `Splitter` diverts them here.
    tables: SinkTables,
}

impl Deref for ReceiveSettings {
    type Target = ConsumerOptions;

    fn deref(&self) -> &ConsumerOptions {
        &self.options
    }
}

impl From<ConsumerOptions> for ReceiveSettings {
    fn from(options: ConsumerOptions) -> ReceiveSettings {
        ReceiveSettings { options, tables: SinkTables::new() }
    }
}

impl<'de> Deserialize<'de> for ReceiveSettings {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<ReceiveSettings, D::Error> {
        from.deserialize_map(TableVisitor)
    }
}

struct TableVisitor;

impl<'de> Visitor<'de> for TableVisitor {
    type Value = ReceiveSettings;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a table [receive.NAME]")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<ReceiveSettings, A::Error> {
        let mut tables = SinkTables::new();
        let options = ConsumerOptions::deserialize(Splitter::new(map, &mut tables))?;
        Ok(ReceiveSettings { options, tables })
    }
}

impl Settings {
    /// The consumers whose queues this stream fills if its sink is `queue`, with their names.
    pub(crate) fn consumers_fed_by(&self, stream: &str) -> impl Iterator<Item = (&String, &ReceiveSettings)> {
        self.receive.iter().filter(move |(_, consumer)| consumer.is_fed_by(stream))
    }
}

impl ReceiveSettings {
    /// The connection options of the broker.
    pub(crate) fn broker_options(&self, consumer: &str) -> Result<&dyn SinkOptions, ConfigError> {
        let name = self.origin();
        if self.from.is_some_and(|from| !from.is_built()) {
            let hint = format!("rebuild with `cargo build --release --features {name}`");
            return Err(invalid(format!("this build cannot receive from {name}"), hint));
        }

        self.from.and_then(|from| self.tables.get(&from)).and_then(SinkTable::options).ok_or_else(|| {
            invalid(
                format!("receive.{consumer}.from is \"{name}\", but there is no table [receive.{consumer}.{name}]"),
                format!("add the table; `postbox config default` lists its keys under [stream.main.{name}]"),
            )
        })
    }

    pub(super) fn validate(&self, settings: &Settings, name: &str) -> Result<(), ConfigError> {
        let key = |key: &str| format!("receive.{name}.{key}");

        check_name("the name of a consumer", name)?;
        // Admin commands report a consumer's events under its name as if it were a stream, so the names must differ.
        if name.len() > NAME_BYTES_MAX || settings.stream.contains_key(name) {
            let hint = format!("use a name of at most {NAME_BYTES_MAX} bytes that no stream has");
            return Err(invalid(format!("{name} cannot be the name of a consumer"), hint));
        }
        if let Some(group) = &self.group {
            check_name(&key("group"), group)?;
        }

        check_source_name(settings, &key("source"), self.source.as_deref())?;
        self.validate_origin(settings, name)?;
        self.validate_streams(settings, &key("streams"))?;
        self.require_own_messages(settings, name)?;

        if let Some(Err(error)) = self.registry.as_ref().map(RegistryOptions::validate_for_consumer) {
            return Err(invalid(format!("{}.{error}", key("registry")), error.hint));
        }
        if self.fields.event_id == Some(Field::Topic) {
            let problem = format!("{} is \"topic\", so every message would be a duplicate", key("fields.event_id"));
            return Err(invalid(problem, "name a field that differs for each event, or use \"position\""));
        }

        self.validate_ranges(name)
    }

    fn validate_ranges(&self, name: &str) -> Result<(), ConfigError> {
        let key = |key: &str| format!("receive.{name}.{key}");
        let second = Duration::from_secs(1);
        let day = Duration::from_secs(86_400);
        let policy = self.policy();

        check_range(&key("lease"), policy.lease, second / 10..=3600 * second, show_duration)?;
        check_range(&key("events_max"), self.events_max, 1..=1_000_000_000, |n| n.to_string())?;
        check_range(&key("event_bytes_max"), self.event_bytes_max, 1 << 10..=512 << 20, show_size)?;
        check_range(&key("batch_max"), self.batch_max, 1..=10_000, |n| n.to_string())?;
        check_range(&key("retry.base"), policy.backoff, second / 1000..=day, show_duration)?;
        check_range(&key("retry.pause_max"), policy.backoff_max, second / 1000..=30 * day, show_duration)?;
        Ok(check_range(&key("retry.attempts_max"), policy.attempts_max, 1..=1_000_000, |n| n.to_string())?)
    }

    fn validate_streams(&self, settings: &Settings, key: &str) -> Result<(), ConfigError> {
        let Some(streams) = &self.streams else { return Ok(()) };
        if !self.is_fed_by_streams() {
            return Err(invalid(
                format!("{key} applies only with from = \"queue\""),
                "list a broker's streams in `topics`",
            ));
        }

        let feeding = settings.stream.iter().filter(|(_, stream)| stream.sink == SinkType::QUEUE);
        let known = Vec::from_iter(feeding.map(|(name, _)| name.clone()));
        if streams.is_empty() || streams.iter().any(|name| !known.contains(name)) {
            let problem = format!("{key} is {streams:?}, but must name streams that have sink = \"queue\"");
            return Err(invalid(problem, format!("choose from: {}", known.join(", "))));
        }
        Ok(())
    }

    /// Two consumers that read one queue, or one topic in one group, would each get a part of its messages.
    fn require_own_messages(&self, settings: &Settings, name: &str) -> Result<(), ConfigError> {
        if self.is_fed_by_streams() {
            return Ok(());
        }

        let group_and_broker = |consumer: &ReceiveSettings, name: &str| {
            let group = consumer.reads_groups().then(|| consumer.group.as_deref().unwrap_or(name).to_owned());
            // Two consumers count as using the same broker if their connection tables print alike.
            (group, format!("{:?}", consumer.tables))
        };

        for (other, consumer) in &settings.receive {
            let competes = other != name && group_and_broker(consumer, other) == group_and_broker(self, name);
            if competes && let Some(topic) = self.topics.iter().find(|topic| consumer.topics.contains(topic)) {
                let problem = format!("the consumers {name} and {other} would each get only a part of {topic}");
                let own = if self.reads_groups() { "`group`" } else { "queue" };
                return Err(invalid(problem, format!("give each consumer its own {own}")));
            }
        }
        Ok(())
    }

    fn validate_origin(&self, settings: &Settings, name: &str) -> Result<(), ConfigError> {
        let is_possible = |from: &SinkType| from.has_receiver() || *from == SinkType::QUEUE;
        let Some(from) = self.from.filter(is_possible) else {
            let known = Vec::from_iter(SinkType::all().filter(is_possible).map(SinkType::name)).join(", ");
            let problem =
                self.from.map_or("is missing".into(), |from| format!("is {}, which cannot be read", from.name()));
            let hint = format!("set it to one of: {known}; SNS and EventBridge deliver through an SQS queue");
            return Err(invalid(format!("receive.{name}.from {problem}"), hint));
        };

        let relay = RelayContext::new(settings.relay.send_timeout);
        for (broker, table) in &self.tables {
            if *broker != from {
                let problem = format!("[receive.{name}.{}] is not used: `from` is {}", broker.name(), from.name());
                return Err(invalid(problem, "correct `from`, or remove the table"));
            } else if let Some(Err(error)) = table.options().map(|options| options.validate(&relay)) {
                return Err(invalid(format!("receive.{name}.{}.{error}", from.name()), error.hint));
            }
        }

        match from {
            SinkType::QUEUE if settings.stream.values().all(|stream| stream.sink != from) => Err(invalid(
                format!("receive.{name}.from is \"queue\", but no stream has that sink"),
                "set sink = \"queue\" under [stream.main]; to keep another sink too, move it to a second stream, such as \
                 [stream.external]",
            )),
            SinkType::QUEUE if self.begin == Begin::Now => Err(invalid(
                format!("receive.{name}.begin does not apply to the queue sink"),
                "set `begin` in the stream",
            )),
            SinkType::QUEUE => Ok(()),
            _ if self.topics.is_empty() => {
                Err(invalid(format!("receive.{name} has no topics"), "list them, as in topics = [\"order\"]"))
            }
            _ => Ok(()),
        }
    }
}
