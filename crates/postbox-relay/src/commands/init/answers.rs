//! The validated options of `postbox init`, from which every file is rendered.

use super::choices::{Language, Order};
use super::starters::Starter;
use std::time::Duration;

/// How long the inbox keeps event ids by default.
pub(super) const INBOX_RETENTION: Duration = Duration::from_secs(30 * 86_400);

pub(super) struct Answers {
    pub(super) domain: String,
    /// At least one event type, as `AGGREGATE.WHAT_HAPPENED`. The service publishes the first.
    pub(super) events: Vec<String>,
    pub(super) starter: &'static Starter,
    /// Peak events per second.
    pub(super) volume: u32,
    pub(super) order: Order,
    pub(super) retention: Duration,
    pub(super) language: Language,
}

impl Answers {
    /// The aggregate type that the service manages.
    pub(super) fn aggregate(&self) -> &str {
        self.events[0].split('.').next().unwrap_or_default()
    }

    /// The distinct aggregate types of all events, sorted.
    pub(super) fn aggregates(&self) -> Vec<&str> {
        let mut aggregates: Vec<&str> = self.events.iter().filter_map(|event| event.split('.').next()).collect();
        aggregates.sort_unstable();
        aggregates.dedup();
        aggregates
    }

    /// The inbox retention that the project needs, or `None` if the default is enough.
    ///
    /// An event can stay in the outbox a quarter longer than the retention period. If it is replayed at the last
    /// moment, a broker can keep it for another week.
    pub(super) fn inbox_days(&self) -> Option<u64> {
        let days = (self.retention.as_secs() * 5 / 4).div_ceil(86_400) + 7;
        (days * 86_400 > INBOX_RETENTION.as_secs()).then_some(days)
    }
}

#[cfg(test)]
mod tests {
    use super::super::starters;
    use super::*;

    #[test]
    fn the_inbox_remembers_for_longer_than_anything_is_sent_again() {
        let answers = |days: u64| Answers {
            domain: "shop".into(),
            events: vec!["order.placed".into()],
            starter: starters::ALL[0],
            volume: 1,
            order: Order::Strict,
            retention: Duration::from_secs(days * 86_400),
            language: Language::Go,
        };
        assert_eq!([7, 18, 19, 60].map(|days| answers(days).inbox_days()), [None, None, Some(31), Some(82)]);
    }
}
