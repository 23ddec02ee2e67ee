//! Describes a stream's destination in one line without secrets, such as `kafka a:9092,b:9092, routes 5f0c11d2`.
//!
//! Relays of different releases compare these lines, so the format must not change.

use crate::config::{Settings, StreamSettings};
use postbox_engine::{Rule, key_of};
use postbox_sources::internal::tenants::Address;
use serde_json::json;

/// Keeps the record small, which most sources store in the lease's row.
const TEXT_BYTES_MAX: usize = 160;

pub(super) struct Description {
    stream: StreamSettings,
    /// For a stream that fills queues: its consumers in other databases. The stream's own database lists the rest, so all
    /// relays serve those, whatever their configuration says.
    remote_consumers: Option<Vec<String>>,
}

impl Description {
    pub(super) fn new(settings: &Settings, name: &str) -> Description {
        let stream = settings.stream[name].clone();
        let fills_queues = settings.fills_queues(name);

        Description { stream, remote_consumers: fills_queues.then(|| remote_consumers(settings, name)) }
    }

    /// Reads the sink's `url_file`, which can change while the relay runs. `None` if that fails.
    pub(super) fn text(&self) -> Option<String> {
        let sink = match &self.remote_consumers {
            Some(consumers) if consumers.is_empty() => "queue".into(),
            Some(consumers) => format!("queue with {}", consumers.join(" and ")),
            // The empty argument is the stream's name, which only the discarded error would show.
            None => format!("{} {}", self.stream.sink.name(), self.stream.sink_options("").ok()?.address()?),
        };

        let routes = String::from_iter(self.stream.routes.iter().map(rule_text));
        Some(format!("{}, routes {}", storable(sink.trim_end()), digest(&routes)))
    }
}

fn remote_consumers(settings: &Settings, stream: &str) -> Vec<String> {
    let own = settings.database_of(&settings.stream[stream]).location();

    let mut consumers = Vec::new();
    for (name, consumer) in settings.consumers_fed_by(stream) {
        let location = settings.queue_of(consumer).location();
        if !location.is_same(&own) {
            // `address.schema` is the server, followed by the quoted database and schema. `None` says that no existing
            // table is read.
            let database = Address::of(&location, None).map(|address| address.schema).unwrap_or_default();
            consumers.push(format!("{name} in {}", database.replace('"', "")));
        }
    }
    consumers
}

fn rule_text(Rule { aggregate_type, event_type, destination, topic, ignore, envelope }: &Rule) -> String {
    json!([aggregate_type, event_type, destination, topic, ignore, format!("{envelope:?}")]).to_string()
}

/// The upper 32 bits of the engine's stable hash, which takes two strings. The first is only a fixed label here.
fn digest(text: &str) -> String {
    format!("{:08x}", key_of("destination", text) >> 32)
}

/// A description without its host names. Of a cluster's servers, it keeps the first one's port and path.
/// Different names can lead to one server, so descriptions that are equal in this form may mean the same destination.
pub(super) fn without_hosts(description: &str) -> Vec<&str> {
    let mut words = Vec::from_iter(description.split(' '));

    for position in 1..words.len() {
        // An address follows the sink's name, or the "in" of `queue with CONSUMER in ADDRESS`.
        let is_address = position == 1 || words[position - 1] == "in";
        if is_address {
            let server = words[position].split(',').next().unwrap_or_default();
            let after_ipv6 = server.rsplit(']').next().unwrap_or_default();
            words[position] = after_ipv6.trim_start_matches(|c| c != ':' && c != '/');
        }
    }
    words
}

/// A short form in printable ASCII, which every database can store. Different texts stay different.
pub(super) fn storable(text: &str) -> String {
    let escaped = text.escape_default().to_string();
    if escaped.len() <= TEXT_BYTES_MAX {
        return escaped;
    }
    format!("{}..{}", &escaped[..TEXT_BYTES_MAX], digest(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(config: &str) -> String {
        let config = format!("source.url = 'postgres://me@localhost/shop'\n{config}");
        Description::new(&toml::from_str(&config).unwrap(), "main").text().unwrap()
    }

    #[test]
    fn the_stored_format_stays() {
        assert_eq!(describe("stream.main.sink = 'stdout'"), "stdout, routes 6d7f444b");
    }

    #[test]
    fn only_consumers_in_other_databases_count() {
        let billing = "stream.main.sink = 'queue'\nreceive.billing.from = 'queue'";
        let local = format!("{billing}\nreceive.mail.from = 'queue'");
        assert_eq!(describe(billing), describe(&local));

        let remote = describe(&format!(
            "{local}\nreceive.mail.source = 'crm'\nsources.crm.url = 'postgres://me:secret@localhost/crm'"
        ));
        assert!(remote.starts_with("queue with mail in localhost:5432 crm postbox, "), "{remote}");
    }

    #[test]
    fn only_host_names_are_left_out() {
        for (one, other, is_same) in [
            ("kafka a:9092,b:9092, routes 1", "kafka [::1]:9092, routes 1", true),
            (
                "queue with mail in a:5432 crm postbox, routes 1",
                "queue with mail in b:5432 crm postbox, routes 1",
                true,
            ),
            ("kafka a:9092, routes 1", "kafka b:9092, routes 2", false),
            ("redis a/0, routes 1", "redis b/1, routes 1", false),
            ("webhook a (path 1), routes 1", "webhook b (path 2), routes 1", false),
            ("stdout, routes 1", "stdout, routes 2", false),
        ] {
            assert_eq!(without_hosts(one) == without_hosts(other), is_same, "{one}");
        }
    }

    #[test]
    fn long_addresses_stay_different() {
        let [one, other] = ["a", "b"].map(|end| storable(&("é".repeat(500) + end)));

        assert!(one != other && one.is_ascii() && one.len() < 200);
    }
}
