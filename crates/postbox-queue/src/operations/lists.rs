//! Adds to a consumer's types and topics, and removes some of them on an operator's request.

use super::editor::RosterEditor;
use crate::error::RequestError;
use crate::receive::advice::{flags, shell_quote};
use crate::roster::consumer::{MAIN_STREAM, StoredConsumer};
use crate::roster::declaration::{DeclarerKind, Names, Options};
use std::collections::BTreeSet;
use std::fmt;

/// Event types and topics. An empty list names none.
#[derive(Clone, Default, PartialEq)]
pub struct Lists {
    pub types: Vec<String>,
    pub topics: Vec<String>,
}

impl Lists {
    fn options(&self) -> Options {
        Options { event_types: Names::of(&self.types), topics: Names::of(&self.topics), ..Options::default() }
    }
}

/// Describes what a consumer with these lists gets.
impl fmt::Display for Lists {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |kind: &str, names: &[String]| match names {
            [] => format!("all {kind}"),
            _ => format!("the {kind} {}", names.join(", ")),
        };
        write!(f, "{} of {}", describe("types", &self.types), describe("topics", &self.topics))
    }
}

/// What a consumer gets. An empty list stands for all.
fn lists_of(consumer: &StoredConsumer) -> Lists {
    Lists {
        types: consumer.event_types().unwrap_or_default(),
        topics: consumer.topics(MAIN_STREAM).unwrap_or_default(),
    }
}

fn joined(first: &[String], second: &[String]) -> Vec<String> {
    BTreeSet::from_iter(first.iter().chain(second).cloned()).into_iter().collect()
}

/// A change of a consumer's lists.
pub struct SetPlan {
    before: Lists,
    after: Lists,
    /// The stored events that are no longer applied.
    pub given_up: u64,
}

/// Completes "the consumer ...".
impl fmt::Display for SetPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SetPlan { before, after, .. } = self;

        for (kind, earlier, later) in
            [("types", &before.types, &after.types), ("topics", &before.topics, &after.topics)]
        {
            let removed = Vec::from_iter(earlier.iter().filter(|name| !later.contains(name)).cloned());
            if earlier.is_empty() && !later.is_empty() {
                write!(f, "no longer gets all {kind}, and ")?;
            } else if !removed.is_empty() {
                write!(f, "no longer gets {}, and ", removed.join(", "))?;
            }
        }
        write!(f, "now gets {after}")
    }
}

impl RosterEditor {
    /// The declarations that add these names and take nothing away, and what the consumer then gets.
    pub async fn plan_add(&self, name: &str, added: &Lists) -> Result<(Vec<Options>, Lists), RequestError> {
        if let Some(new_name) = self.roster.get(name).and_then(|consumer| consumer.renamed_to.as_ref()) {
            if new_name == name {
                let problem = format!("consumer {name} was moved to another database");
                return Err(RequestError::invalid(problem, "run this command with that database's file"));
            }

            let hint = "rename it back, or remove the old name first";
            return Err(RequestError::invalid(format!("consumer {name} was renamed to {new_name}"), hint));
        }
        self.test_declaration(name, &added.options()).await?;

        let gets_events = |it: &&StoredConsumer| it.gets(MAIN_STREAM) || !it.declarations.is_empty();
        let Some(consumer) = self.roster.get(name).filter(gets_events) else {
            return Ok((vec![added.options()], added.clone()));
        };

        let before = lists_of(consumer);
        let widened = |names: &[String], more| if names.is_empty() { Vec::new() } else { joined(names, more) };
        let after =
            Lists { types: widened(&before.types, &added.types), topics: widened(&before.topics, &added.topics) };

        // A call in SQL takes the place of the earlier ones, so it repeats their names.
        let mut stated = added.clone();
        for earlier in consumer.declarations.iter().filter(|it| it.kind == DeclarerKind::Sql && it.is_in_place()) {
            stated.types = widened(&stated.types, earlier.options.event_types.listed());
            stated.topics = widened(&stated.topics, earlier.options.topics.listed());
        }

        // A first list would exclude all other names. With one for the types, an event without a handler no longer fails.
        stated.topics.retain(|_| !before.topics.is_empty());
        let mut declarations = vec![stated.options()];
        if before.types.is_empty() && !added.types.is_empty() {
            declarations.push(Options { event_types: Names::All, ..Options::default() });
        }
        Ok((declarations, after))
    }

    pub async fn add(&self, name: &str, declarations: &[Options]) -> Result<(), RequestError> {
        let selection = serde_json::json!(declarations.first()).to_string();
        Ok(self.link.add(name, declarations, Some(self.record("add", name, &selection, 0))).await?)
    }

    /// What is left of each list from which `removed` takes a name.
    pub async fn without(&self, name: &str, removed: &Lists) -> Result<Lists, RequestError> {
        let consumer = self.existing(name)?;
        let named_types = Vec::from_iter(consumer.named_types().unwrap_or_default());

        // Events can be aside although no list has their type any more.
        let mut before = lists_of(consumer);
        if !before.types.is_empty() {
            before.types = joined(&before.types, &self.link.types_aside(name).await?);
        }

        Ok(Lists {
            types: remainder(name, "type", &before.types, &removed.types, &named_types)?,
            topics: remainder(name, "topic", &before.topics, &removed.topics, &[])?,
        })
    }

    /// A list that is empty in `lists` stays as it is.
    pub async fn plan_set(&self, name: &str, lists: &Lists) -> Result<SetPlan, RequestError> {
        let consumer = self.existing(name)?;
        if consumer.is_retired() {
            return Err(RequestError::invalid(format!("consumer {name} was removed"), "use `postbox consumers add`"));
        } else if !lists.topics.is_empty() && consumer.configuration().is_some_and(|it| it.broker.is_some()) {
            let hint = format!("edit receive.{name}.topics, which decides what its receiver reads");
            return Err(RequestError::invalid(format!("consumer {name} reads its topics from a broker"), hint));
        }
        self.test_declaration(name, &lists.options()).await?;
        require_unused(consumer, lists)?;

        let before = lists_of(consumer);
        let or_before =
            |names: &Vec<String>, before: &Vec<String>| if names.is_empty() { before } else { names }.clone();
        let after =
            Lists { types: or_before(&lists.types, &before.types), topics: or_before(&lists.topics, &before.topics) };

        let given_up = if lists.types.is_empty() { 0 } else { self.link.queued_beyond(consumer, &lists.types).await? };
        Ok(SetPlan { before, after, given_up })
    }

    pub async fn set(&self, name: &str, lists: &Lists, plan: &SetPlan) -> Result<(), RequestError> {
        let consumer = self.existing(name)?;
        if lists_of(consumer) != plan.before {
            return Err(RequestError::refused(
                format!("consumer {name} has changed since the preview"),
                "repeat the command",
            ));
        }

        require_unused(consumer, lists)?;

        let selection = plan.to_string();
        Ok(self.link.set(consumer, &lists.options(), self.record("set", name, &selection, plan.given_up)).await?)
    }
}

/// Fails if a running process has declared more than these lists keep, because it would miss those events unnoticed.
fn require_unused(consumer: &StoredConsumer, lists: &Lists) -> Result<(), RequestError> {
    let exceeds = |declared: &Names, kept: &[String]| {
        !kept.is_empty() && (*declared == Names::All || declared.listed().iter().any(|name| !kept.contains(name)))
    };

    let mut running = consumer.declarations.iter().filter(|declaration| declaration.is_live).map(|it| &it.options);
    if running.any(|options| exceeds(&options.event_types, &lists.types) || exceeds(&options.topics, &lists.topics)) {
        return Err(RequestError::refused(
            format!("a running process of consumer {} still declares what this command would remove", consumer.name),
            "deploy a release without it first; a process that was killed counts for 30 more seconds",
        ));
    }
    Ok(())
}

/// `listed` without `removed`, or no list if nothing is removed. `known` has suggestions for a consumer that gets all names.
fn remainder(
    consumer: &str,
    kind: &str,
    listed: &[String],
    removed: &[String],
    known: &[String],
) -> Result<Vec<String>, RequestError> {
    let kept = |names: &[String]| Vec::from_iter(names.iter().filter(|name| !removed.contains(name)).cloned());

    if removed.is_empty() {
        Ok(Vec::new())
    } else if listed.is_empty() {
        let examples = Some(kept(known)).filter(|names| !names.is_empty()).unwrap_or(vec![kind.to_uppercase()]);
        let command =
            format!("postbox consumers set {} {}", shell_quote(consumer), flags(&format!("--{kind}"), &examples));
        let hint = format!("name each {kind} that it keeps, as in `{command}`");
        Err(RequestError::invalid(format!("consumer {consumer} gets all {kind}s"), hint))
    } else if let Some(unknown) = removed.iter().find(|name| !listed.contains(name)) {
        Err(RequestError::invalid(
            format!("consumer {consumer} has no {kind} {unknown:?}"),
            format!("it has {}", listed.join(", ")),
        ))
    } else if kept(listed).is_empty() {
        let hint = format!("add another {kind} first; to remove the whole consumer and its queue, leave out --{kind}");
        Err(RequestError::invalid(format!("consumer {consumer} would have no {kind} left"), hint))
    } else {
        Ok(kept(listed))
    }
}
