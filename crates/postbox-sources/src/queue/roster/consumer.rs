//! Which events a stored consumer gets: all that any of its declarations asks for.

use super::declaration::{Declaration, DeclarerKind, Names, Options};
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
    /// The types whose events wait for a handler. A worker ignores an event of another type, unless it has a handler.
    pub listed_types: Option<BTreeSet<String>>,
    /// The columns of its retry policy, by name.
    pub policy: Map<String, Value>,
    /// Lapsed ones too.
    pub declarations: Vec<Declaration>,
    pub has_live_worker: bool,
    pub has_live_receiver: bool,
    pub(super) revision: i64,
}

impl StoredConsumer {
    /// A subscriber that is not stored yet.
    pub fn new(name: &str) -> StoredConsumer {
        StoredConsumer { name: name.into(), is_subscribed: Some(true), ..StoredConsumer::default() }
    }

    /// The declarations that have not lapsed.
    pub fn current(&self) -> impl Iterator<Item = &Declaration> {
        self.declarations.iter().filter(|declaration| declaration.lapsed_at.is_none())
    }

    /// The options of the file that counts. They stay when the file is gone.
    pub fn file(&self) -> Option<&Options> {
        self.highest(|kind| kind == DeclarerKind::File).map(|declaration| &declaration.options)
    }

    /// The options of the file or the `--consumer` that counts, unless it has lapsed.
    pub fn configuration(&self) -> Option<&Options> {
        self.highest(DeclarerKind::is_configured)
            .filter(|it| it.lapsed_at.is_none())
            .map(|declaration| &declaration.options)
    }

    pub(super) fn highest(&self, has_kind: impl Fn(DeclarerKind) -> bool) -> Option<&Declaration> {
        let candidates = self.declarations.iter().filter(|declaration| has_kind(declaration.kind));
        candidates.max_by_key(|declaration| declaration.rank())
    }

    /// Whether a configuration sends it this stream of its own database. A worker names no streams, so the last
    /// configuration counts even after it lapses.
    pub fn declares_stream(&self, stream: &str) -> bool {
        let mut declarations = self.current().chain(self.highest(DeclarerKind::is_configured));
        declarations.any(|declaration| declaration.options.has_stream(stream))
    }

    /// Whether this stream of its own database delivers to it, if the stream fills queues.
    pub fn gets(&self, stream: &str) -> bool {
        let subscription = self.is_subscribed.filter(|_| stream == MAIN_STREAM);
        self.renamed_to.is_none() && subscription.unwrap_or_else(|| self.declares_stream(stream))
    }

    /// Whether an earlier release has stored it, and nobody has declared it since.
    pub fn is_inherited(&self) -> bool {
        self.revision == 0
    }

    /// Whether a command has removed or renamed it, or it has unsubscribed and nobody declares it.
    pub fn is_retired(&self) -> bool {
        self.renamed_to.is_some() || self.is_subscribed == Some(false) && self.declarations.is_empty()
    }

    /// Whether a running process declares it, or works for it.
    pub fn is_attended(&self) -> bool {
        self.has_live_worker
            || self.has_live_receiver
            || self.declarations.iter().any(|declaration| declaration.is_live)
    }

    /// The patterns of the topics that it gets from this stream. `None` means all.
    pub fn topics(&self, stream: &str) -> Option<Vec<String>> {
        // A subscription without a declaration asks for all topics, whichever of them its broker is going to carry.
        let applies = |declaration: &&Declaration| match declaration.kind.is_configured() {
            true if self.is_subscribed == Some(true) => declaration.options.is_fed_by(stream),
            true => declaration.options.has_stream(stream),
            false => true,
        };
        let declarations = Vec::from_iter(self.current().filter(applies));

        let topics = union(&declarations, |options| &options.topics)?;
        (!asks_for_all(&declarations, |options| &options.topics)).then(|| Vec::from_iter(topics))
    }

    /// The types of the events that enter its queue. `None` means all.
    pub fn event_types(&self) -> Option<Vec<String>> {
        let declarations = Vec::from_iter(self.current());

        let types = self.declared_types()?;
        (!asks_for_all(&declarations, |options| &options.event_types)).then(|| Vec::from_iter(types))
    }

    pub(super) fn declared_types(&self) -> Option<BTreeSet<String>> {
        union(&Vec::from_iter(self.current()), |options| &options.event_types)
    }
}

/// `None` if no declaration lists a name.
fn union(declarations: &[&Declaration], names: fn(&Options) -> &Names) -> Option<BTreeSet<String>> {
    let listed = declarations.iter().flat_map(|declaration| names(&declaration.options).listed());
    Some(BTreeSet::from_iter(listed.cloned())).filter(|all| !all.is_empty())
}

/// A configuration without the key asks for all names, unless it leaves the choice to a worker or to SQL.
fn asks_for_all(declarations: &[&Declaration], names: fn(&Options) -> &Names) -> bool {
    let is_chosen_elsewhere = declarations
        .iter()
        .any(|declaration| !declaration.kind.is_configured() && !names(&declaration.options).is_unset());

    declarations.iter().any(|declaration| match names(&declaration.options) {
        Names::All => true,
        Names::Only(_) => false,
        Names::Unset => declaration.kind.is_configured() && !is_chosen_elsewhere,
    })
}
