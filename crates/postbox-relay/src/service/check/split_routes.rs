//! Warns of routes that split an aggregate over topics between which the sink has no order.
//!
//! The check routes the source's recent events, and example events for the rules' patterns. It compares aggregate
//! types, because routes do not see an aggregate's id.

use crate::config::StreamSettings;
use postbox_engine::{EventParts, Route, Rule};
use postbox_sources::admin::{Finding, RoutingSample};
use std::collections::{BTreeMap, BTreeSet};

/// Reports the first split. Real events come first, so that the warning names real topics where it can.
pub(super) fn check(name: &str, stream: &StreamSettings, route: &Route, samples: &[RoutingSample]) -> Option<Finding> {
    let has_exchange = stream.sink_options(name).is_ok_and(|options| options.has_exchange());
    let is_separate = |topic: &str| is_ordered_separately(stream.sink.name(), has_exchange, topic);

    let routed = samples.iter().filter_map(|it| Some((it.aggregate_type.as_str(), super::destination_of(route, it)?)));
    let mut first_topics = BTreeMap::new();

    for (aggregate_type, topic) in routed.chain(example_topics(&stream.routes, route)) {
        let first = first_topics.entry(aggregate_type).or_insert_with(|| topic.clone()).as_str();
        if first != topic && (is_separate(first) || is_separate(&topic)) {
            return Some(warning(name, aggregate_type, first, &topic));
        }
    }
    None
}

/// Whether the topic is a log or a queue with an order of its own. A NATS subject or a routing key is not, because one
/// consumer or queue can take several. The other sinks have one order for all topics, or none at all.
fn is_ordered_separately(sink: &str, has_exchange: bool, topic: &str) -> bool {
    match sink {
        "kafka" | "pubsub" | "redis" => true,
        // With an exchange, whether it is configured or named in the topic, the topic supplies only a routing key.
        "amqp" | "rabbitmq" => !has_exchange && !topic.starts_with("/exchanges/"),
        "sns" | "sqs" => topic.ends_with(".fifo"),
        _ => false,
    }
}

/// Pairs each aggregate type in the rules with the topics that it can reach. A pattern such as `order*` matches its own
/// text, so it serves as its own example.
fn example_topics<'a>(rules: &'a [Rule], route: &Route) -> Vec<(&'a str, String)> {
    let aggregate_types = BTreeSet::from_iter(rules.iter().map(|rule| rule.aggregate_type.as_deref().unwrap_or("*")));

    // Two names for each wildcard reveal a topic with `{event_type}`.
    let patterns = rules.iter().map(|rule| rule.event_type.as_deref().unwrap_or("*"));
    let event_types = BTreeSet::from_iter(patterns.flat_map(|it| ["TYPE1", "TYPE2"].map(|name| it.replace('*', name))));

    let mut topics = Vec::new();
    for aggregate_type in aggregate_types {
        for event_type in &event_types {
            let parts = EventParts { aggregate_type, event_type, ..EventParts::default() };
            topics.extend(super::routed_to(route, &parts).map(|topic| (aggregate_type, topic)));
        }
    }
    topics
}

fn warning(stream: &str, aggregate_type: &str, first: &str, second: &str) -> Finding {
    let of_type = if aggregate_type == "*" { String::new() } else { format!(" of type {aggregate_type}") };
    let what = format!(
        "the events of one aggregate{of_type} can go to several topics, \
         such as {first} and {second}, and there is no order between topics"
    );
    let hint = "if a consumer needs their order, choose the topic by aggregate type alone, \
        as in `{ topic = \"{aggregate_type}\" }`, and give the events no `destination`";

    // A split is harmless if no consumer needs the order, so it does not fail the check.
    Finding::warning(what).about(format!("stream {stream}")).with_remedy(hint.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warns(sink: &str, rules: &str) -> bool {
        let stream: StreamSettings = toml::from_str(&format!("sink = '{sink}'\nroutes = [{rules}]")).unwrap();
        let route = Route::new(stream.routes.clone()).unwrap();

        check("main", &stream, &route, &[]).is_some()
    }

    #[test]
    fn rules_split_an_aggregate_if_the_event_type_decides_the_topic() {
        for (rules, splits) in [
            ("{ event_type = 'order.*', topic = '{event_type}' }", true),
            ("{ event_type = '*.paid', topic = 'a' }, { aggregate_type = 'order*', topic = 'b' }", true),
            // Only one event type has a route, so there is only one topic.
            ("{ event_type = 'paid', topic = '{event_type}' }", false),
            ("{ event_type = 'paid', ignore = true }, { topic = '{aggregate_type}' }", false),
            ("{ aggregate_type = 'order', topic = 'a' }, { topic = 'b' }", false),
            // The first rule matches every event, so the second never applies.
            ("{ topic = 'a' }, { topic = '{event_type}' }", false),
        ] {
            assert_eq!(warns("kafka", rules), splits, "{rules}");
        }
    }

    #[test]
    fn only_a_split_that_loses_order_is_reported() {
        for (sink, topic, loses_order) in [
            ("sqs", "{event_type}.fifo", true),
            ("sqs", "{event_type}", false),
            ("rabbitmq", "{event_type}", true),
            ("rabbitmq", "/exchanges/shop/{event_type}", false),
            ("nats", "{event_type}", false),
            ("queue", "{event_type}", false),
        ] {
            assert_eq!(warns(sink, &format!("{{ topic = '{topic}' }}")), loses_order, "{sink}: {topic}");
        }
    }
}
