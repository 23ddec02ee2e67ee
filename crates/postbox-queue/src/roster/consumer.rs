//! Which events a stored consumer gets: all that any of its declarations has asked for.

use super::declaration::{Declaration, DeclarerKind, Names, Options};
use super::heartbeats::Unlisted;
use postbox_db::internal::admin::ErrorMatch;
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// The stream to which consumers subscribe. It is the only one that may leave out its sink.
pub const MAIN_STREAM: &str = "main";

#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoredConsumer {
    pub name: String,
    /// `None` if it has never subscribed.
    pub is_subscribed: Option<bool>,
    pub renamed_to: Option<String>,
    /// Whether the routine `queue_admit` has not started it yet.
    pub(crate) is_new: bool,
    /// The older consumer whose handlers it may have taken over. It waits until an operator has answered.
    pub may_replace: Option<String>,
    /// Whether it has the order `none`.
    pub is_unordered: bool,
    /// The types whose events wait for a handler. An empty list stands for all. Without a list, such an event fails.
    pub listed_types: Option<BTreeSet<String>>,
    /// Whether a declaration asks for all types. The database decides that; see `lists.sql`.
    pub(crate) wants_all_types: bool,
    /// The columns of its retry policy, by name. A worker's own values are in its declaration.
    pub policy: Map<String, Value>,
    pub declarations: Vec<Declaration>,
    pub has_live_worker: bool,
    pub has_live_receiver: bool,
    /// Whether workers are running, and each of them gets only some types.
    pub(super) has_filtering_workers: bool,
    pub(crate) revision: i64,
}

impl StoredConsumer {
    /// A subscriber that is not stored yet.
    pub fn new(name: &str) -> StoredConsumer {
        StoredConsumer { name: name.into(), is_subscribed: Some(true), ..StoredConsumer::default() }
    }

    /// The options of the file that counts. They stay when the file is gone.
    pub(crate) fn file(&self) -> Option<&Options> {
        self.highest(|kind| kind == DeclarerKind::File).map(|declaration| &declaration.options)
    }

    /// The options of the file or the `--consumer` that counts, unless workers have taken its place.
    pub fn configuration(&self) -> Option<&Options> {
        self.highest(DeclarerKind::is_configured).filter(|it| it.is_in_place()).map(|declaration| &declaration.options)
    }

    pub(super) fn highest(&self, has_kind: impl Fn(DeclarerKind) -> bool) -> Option<&Declaration> {
        let candidates = self.declarations.iter().filter(|declaration| has_kind(declaration.kind));
        candidates.max_by_key(|declaration| declaration.rank())
    }

    /// Whether a configuration sends it this stream of its own database. A worker names no streams, so the last
    /// configuration always counts.
    pub(crate) fn declares_stream(&self, stream: &str) -> bool {
        let present = self.declarations.iter().filter(|declaration| declaration.is_in_place() || declaration.is_recent);
        let mut declarations = present.chain(self.highest(DeclarerKind::is_configured));
        declarations.any(|declaration| declaration.options.has_stream(stream))
    }

    /// Whether this stream of its own database delivers to it, if the stream fills queues.
    pub fn gets(&self, stream: &str) -> bool {
        let subscription = self.is_subscribed.filter(|_| stream == MAIN_STREAM);
        self.renamed_to.is_none() && subscription.unwrap_or_else(|| self.declares_stream(stream))
    }

    /// Whether it lives in another database now. Only its name stays here.
    pub fn is_moved(&self) -> bool {
        self.renamed_to.as_ref() == Some(&self.name)
    }

    /// The type of the broker from which a receiver fills its queue, according to its last file.
    pub fn broker(&self) -> Option<&str> {
        self.file()?.broker.as_deref()
    }

    /// Whether an earlier release has stored it, and nobody has declared it since.
    pub fn is_inherited(&self) -> bool {
        self.revision == 0
    }

    /// Whether a command has removed or renamed it, or it has unsubscribed and nobody declares it.
    pub fn is_retired(&self) -> bool {
        self.renamed_to.is_some() || self.is_subscribed == Some(false) && self.declarations.is_empty()
    }

    /// Whether a command has removed it, or it has unsubscribed and nobody declares it. Its inbox stays.
    pub fn is_removed(&self) -> bool {
        self.is_retired() && self.renamed_to.is_none()
    }

    /// The name of its order, as in the key `order`.
    pub fn order(&self) -> &'static str {
        match self.file().and_then(|file| file.relay["order"].as_str()) {
            Some("sequence") => "sequence",
            _ if self.is_unordered => "none",
            _ => "arrival",
        }
    }

    /// Whether a running process declares it, or works for it.
    pub fn is_attended(&self) -> bool {
        self.has_live_worker
            || self.has_live_receiver
            || self.declarations.iter().any(|declaration| declaration.is_live)
    }

    /// Whether processes have declared it, and none runs. A consumer that only SQL declares has none that could stop.
    pub fn is_stopped(&self) -> bool {
        !self.is_attended() && self.declarations.iter().any(|declaration| declaration.kind != DeclarerKind::Sql)
    }

    /// The patterns of the topics that it gets from this stream. `None` means all.
    pub fn topics(&self, stream: &str) -> Option<Vec<String>> {
        let declarations = self.topic_declarations(stream);

        // A list limits the topics only while somebody still states one.
        let has_list = declarations.iter().any(|it| it.is_in_place() && !it.options.topics.is_unset());
        selected_topics(&declarations).filter(|_| has_list)
    }

    /// The topics that are declared now, if the topics or routes of replaced declarations bring the consumer more.
    pub(crate) fn narrower_topics(&self, stream: &str) -> Option<Vec<String>> {
        let (present, replaced): (Vec<_>, Vec<_>) =
            self.topic_declarations(stream).into_iter().partition(|declaration| declaration.is_in_place());
        let topics = selected_topics(&present)?;

        let routes = Vec::from_iter(present.iter().filter_map(|it| it.options.routes.get(stream)));
        let mut earlier_routes = replaced.iter().filter_map(|it| it.options.routes.get(stream));
        let has_other_routes = self.file() == self.configuration() && earlier_routes.any(|it| !routes.contains(&it));

        // A receiver reads the topics of its own file.
        let has_broker = present.iter().any(|declaration| declaration.options.broker.is_some());
        (!has_broker && (has_other_routes || self.topics(stream).as_ref() != Some(&topics))).then_some(topics)
    }

    fn topic_declarations(&self, stream: &str) -> Vec<&Declaration> {
        // A subscription without a declaration asks for all topics, whichever of them its broker is going to carry.
        let applies = |it: &&Declaration| match it.kind.is_configured() {
            true if self.is_subscribed == Some(true) || !it.is_in_place() => it.options.is_fed_by(stream),
            true => it.options.has_stream(stream),
            false => true,
        };
        self.declarations.iter().filter(applies).collect()
    }

    /// The types that it lists. `None` means all.
    pub fn event_types(&self) -> Option<Vec<String>> {
        let has_list = self.declared_types().next().is_some();
        self.named_types().filter(|_| has_list && !self.wants_all_types).map(Vec::from_iter)
    }

    /// Whether its latest release has given a type to the `new` consumer, and has kept another.
    pub(super) fn stays_beside(&self, new: &StoredConsumer) -> bool {
        let releases =
            self.declarations.iter().filter(|it| it.kind != DeclarerKind::Sql && !it.options.event_types.is_unset());
        let Some(latest) = releases.max_by_key(|it| it.declared_at) else { return false };

        let kept = latest.options.event_types.listed();
        let taken = new.named_types().unwrap_or_default();
        let has_moved = |name| !kept.contains(name) && self.wanted_types().is_none_or(|types| types.contains(name));

        taken.iter().any(has_moved) && kept.iter().any(|name| !taken.contains(name))
    }

    /// The types that anybody has named, even if it also gets all others.
    pub(crate) fn named_types(&self) -> Option<BTreeSet<String>> {
        let declared = Some(BTreeSet::from_iter(self.declared_types().cloned())).filter(|types| !types.is_empty());
        declared.into_iter().chain(self.listed_types.clone()).reduce(|declared, listed| &declared | &listed)
    }

    fn declared_types(&self) -> impl Iterator<Item = &String> {
        self.declarations.iter().flat_map(|declaration| declaration.options.event_types.listed())
    }

    /// The types that its workers never ignore. `None` means all.
    pub(crate) fn wanted_types(&self) -> Option<&BTreeSet<String>> {
        self.listed_types.as_ref().filter(|_| !self.wants_all_types)
    }

    pub(crate) fn unlisted(&self) -> Unlisted {
        let has_declaring_workers =
            self.declarations.iter().any(|declaration| declaration.kind == DeclarerKind::Worker);

        match (has_declaring_workers, self.has_filtering_workers) {
            (false, _) => Unlisted::Ignore,
            (true, false) => Unlisted::Queue,
            (true, true) => Unlisted::IgnoreWhileWorkersRun,
        }
    }
}

/// Whether an entry of `topics` selects a topic.
pub fn topic_matches(pattern: &str, topic: &str) -> bool {
    // `>` is a NATS wildcard. `ErrorMatch` is used only for its patterns, in which `*` matches any text.
    pattern == topic || ErrorMatch::Pattern(pattern.replace('>', "*")).matches(topic)
}

/// The topics that these declarations ask for together. `None` means all. A configuration without the key asks for all, unless
/// it leaves the choice to a worker or to SQL.
fn selected_topics(declarations: &[&Declaration]) -> Option<Vec<String>> {
    let is_chosen_elsewhere = declarations.iter().any(|it| !it.kind.is_configured() && !it.options.topics.is_unset());

    let mut topics = BTreeSet::new();
    for declaration in declarations {
        match &declaration.options.topics {
            Names::All => return None,
            Names::Unset if declaration.kind.is_configured() && !is_chosen_elsewhere => return None,
            listed => topics.extend(listed.listed().iter().cloned()),
        }
    }
    (!topics.is_empty()).then(|| Vec::from_iter(topics))
}
