//! The rules that only the split of a consumer has, and its undoing. The module `rename` runs both.
//!
//! The old name stores its split, so that one command can merge all parts back. A merged part is then like a removed consumer
//! that waits for an answer: if a later deploy declares it again, the operator repeats the split.

use super::editor::RosterEditor;
use crate::database::link::Link;
use crate::error::RequestError;
use crate::receive::advice::{flags, shell_quote};
use crate::roster::consumer::StoredConsumer;
use crate::roster::declaration::{Declaration, DeclarerKind, Names, Options};
use crate::roster::list::Roster;
use crate::store::digest::Digest;
use postbox_db::internal::refused;
use postbox_db::internal::sql::join;
use postbox_engine::SourceError;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

const ACTION: &str = "compare the parts of a split";

/// `None` means all types.
type Types = Option<Vec<String>>;

/// The value of `queue_consumer.split_into`.
#[derive(Deserialize, Serialize)]
pub(super) struct Split {
    /// In microseconds since the Unix epoch.
    pub(super) at: i64,
    /// The types of each new name. The old name is among them if it stays.
    pub(super) parts: BTreeMap<String, Types>,
}

fn has_type(types: &Types, name: &String) -> bool {
    types.as_ref().is_none_or(|types| types.contains(name))
}

impl RosterEditor {
    pub(super) async fn plan_split(&self, old: &str, new: &BTreeSet<String>) -> Result<Split, RequestError> {
        let consumer = self.existing(old)?;

        let mut parts = BTreeMap::new();
        let mut began_at = i64::MAX;
        for name in new.iter().filter(|name| *name != old) {
            let has_types =
                |it: &&StoredConsumer| it.declarations.iter().any(|it| it.options.event_types != Names::Unset);
            let Some(part) = self.existing(name).ok().filter(has_types) else {
                return Err(RequestError::refused(
                    format!("consumer {name} has not declared its types, so its share of the queued events is unknown"),
                    format!("start a worker of {name}, which waits, and repeat the command"),
                ));
            };

            began_at = part.declarations.iter().map(|declaration| declaration.first_at).fold(began_at, i64::min);
            parts.insert(name.clone(), part.event_types());
        }

        if new.contains(old) {
            parts.insert(old.into(), remaining_types(consumer, &parts, began_at)?);
        }

        let mut types = consumer.named_types().unwrap_or_default();
        if consumer.event_types().is_none() {
            types.extend(self.link.queued_types(old).await?);
        }

        types.retain(|name| !parts.values().any(|types| has_type(types, name)));
        require_none_left(old, &types)?;
        Ok(Split { at: self.roster.now, parts })
    }

    /// A consumer that waits may be only the first part of a split. It must not get the events of the other parts.
    pub(super) fn require_all_handlers(&self, old: &str, new: &str) -> Result<(), RequestError> {
        let Some(waiting) = self.roster.get(new).filter(|it| it.may_replace.is_some() && !it.is_removed()) else {
            return Ok(());
        };
        let taken = waiting.event_types();

        let present = present_declarations(self.existing(old)?);
        let handled = present.iter().flat_map(|it| it.options.event_types.listed());
        require_none_left(old, &handled.filter(|name| !has_type(&taken, name)).cloned().collect())
    }

    /// Leaves out a part that was removed.
    pub(super) fn parts_in_use(&self, split: &Split) -> Result<Vec<String>, RequestError> {
        let parts = Vec::from_iter(split.parts.keys().filter_map(|name| self.roster.get(name)));

        if let Some(gone) = parts.iter().find(|part| part.renamed_to.is_some()) {
            let problem = format!("consumer {} of that split was renamed or moved since", gone.name);
            return Err(RequestError::refused(problem, "undo that change first"));
        }
        Ok(parts.into_iter().filter(|part| !part.is_removed()).map(|part| part.name.clone()).collect())
    }

    /// The old name has one handler for a type that two parts share. It can neither run nor skip an event that only one
    /// has applied.
    pub(super) async fn require_same_progress(&self, old: &str, split: &Split) -> Result<(), RequestError> {
        let names = self.parts_in_use(split)?;

        // After a rollback, the old name has declared the types of the others again.
        let types_of = |name: &String| {
            let present =
                self.roster.get(name).filter(|_| name != old).map_or(Some(Vec::new()), StoredConsumer::event_types);
            Some([split.parts[name].clone()?, present?].concat())
        };

        for ahead in &names {
            for behind in names.iter().filter(|behind| *behind != ahead) {
                let own = types_of(ahead);
                let shared = match types_of(behind) {
                    Some(types) => Some(Vec::from_iter(types.into_iter().filter(|name| has_type(&own, name)))),
                    None => own,
                };

                let shares_types = shared.as_ref().is_none_or(|types| !types.is_empty());
                if shares_types && self.link.has_applied_more(ahead, behind, shared.as_deref(), split.at).await? {
                    return Err(RequestError::refused(
                        format!("{ahead} has applied events of a shared type that {behind} has not applied"),
                        format!(
                            "run the workers of {behind} beside those of {ahead} until they have caught up, or discard \
                             those events, which `postbox events list --consumer {}` shows; then repeat the command",
                            shell_quote(behind)
                        ),
                    ));
                }
            }
        }
        Ok(())
    }
}

/// `types` are those of `old` that no new name has.
fn require_none_left(old: &str, types: &BTreeSet<String>) -> Result<(), RequestError> {
    if types.is_empty() {
        return Ok(());
    }

    Err(RequestError::refused(
        format!("none of the new names has these types of consumer {old}: {}", join(types, ", ")),
        format!(
            "start each consumer that has taken over handlers, and name it too, or {old} itself if it keeps them; if \
             nobody handles them any more, run `postbox consumers remove {} {}`",
            shell_quote(old),
            flags("--type", types)
        ),
    ))
}

/// The lists of types that a consumer's running processes have declared, or else the last one.
fn present_declarations(consumer: &StoredConsumer) -> Vec<&Declaration> {
    let has_types = |it: &&Declaration| it.kind != DeclarerKind::Sql && it.options.event_types != Names::Unset;

    let mut present = Vec::from_iter(consumer.declarations.iter().filter(has_types).filter(|it| it.is_live));
    if present.is_empty() {
        present.extend(consumer.declarations.iter().filter(has_types).max_by_key(|it| it.declared_at));
    }
    present
}

/// The types of an old name that stays. `began_at` is when the first of the other `parts` was declared.
fn remaining_types(
    old: &StoredConsumer,
    parts: &BTreeMap<String, Types>,
    began_at: i64,
) -> Result<Types, RequestError> {
    let name = &old.name;
    let present = present_declarations(old);

    let is_moved = |name: &String| parts.values().any(|types| has_type(types, name));
    let is_outdated =
        |it: &&Declaration| it.declared_at < began_at && it.options.event_types.listed().iter().any(is_moved);
    if present.is_empty() || present.iter().any(is_outdated) {
        return Err(RequestError::refused(
            format!("no worker of consumer {name} has declared which types stay with it, or an older one still runs"),
            format!(
                "stop the old workers of {name}, start those of the new release, and repeat the command; a process can count as \
                 running for half a minute after its end"
            ),
        ));
    }

    let has_all = present.iter().any(|it| it.options.event_types == Names::All);
    let listed = BTreeSet::from_iter(present.iter().flat_map(|it| it.options.event_types.listed()).cloned());
    Ok((!has_all).then(|| Vec::from_iter(listed)))
}

impl Link {
    pub(super) async fn last_split(&self, consumer: &str) -> Result<Option<Split>, SourceError> {
        let read_split = format!(
            "SELECT split_into
             FROM {schema}.queue_consumer
             WHERE {own_row} AND split_into IS NOT NULL",
            schema = self.queue.schema,
            own_row = self.queue.consumers_sql(Some(consumer)),
        );

        let split = self.query(ACTION, read_split).await?.first().map(|row| serde_json::from_str(&row.text(0)));
        split.transpose().map_err(|_| refused("queue_consumer.split_into is damaged; hint: restore the row"))
    }

    /// Whether `ahead` has applied an event of these types that `behind` has queued, or that has arrived after `since` and
    /// has not reached `behind`.
    async fn has_applied_more(
        &self,
        ahead: &str,
        behind: &str,
        types: Option<&[String]>,
        since: i64,
    ) -> Result<bool, SourceError> {
        self.settle(ahead).await?;
        self.settle(behind).await?;

        let queue = &self.queue;
        let has_digest = types.map_or("TRUE".into(), |types| Digest::has_type_sql("i.digest", types));
        let find_event = format!(
            "{hash_joins}SELECT 1
             FROM ({applied}) i
             LEFT JOIN {schema}.inbox other{by_key} ON other.consumer = {behind} AND other.event_id = i.event_id
             LEFT JOIN {schema}.queue e{by_event_id} ON e.consumer = {behind} AND e.event_id = i.event_id
             WHERE e.state <> 'discarded' AND {has_type}
               OR other.event_id IS NULL AND i.accepted_at > {since} AND {has_digest}
             LIMIT 1",
            by_key = self.queue.dialect.force_index("PRIMARY"),
            by_event_id = self.queue.dialect.force_index("queue_event_id"),
            hash_joins = self.hash_joins_sql(),
            applied = self.applied_sql(&queue.dialect.literal(ahead), "TRUE"),
            schema = queue.schema,
            behind = queue.dialect.literal(behind),
            has_type = queue.has_type_sql("e.event_type", types),
            since = queue.dialect.timestamp(since),
        );
        Ok(!self.query(ACTION, find_event).await?.is_empty())
    }

    /// An old name that is given up keeps its declarations and its position, for the undoing.
    pub(super) fn finish_split_sql(&self, old: &str, split: &Split) -> Vec<String> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let name = queue.dialect.literal(old);

        let mut statements = match split.parts.get(old) {
            None => self.give_up_name_sql(old, split.parts.keys().next().expect("a split has parts")),
            Some(None) => Vec::new(),
            Some(Some(types)) => {
                let moved =
                    format!("{schema}.queue WHERE consumer = {name} AND NOT {}", self.is_share_sql(Some(types)));
                let lists = Options { event_types: Names::of(types), ..Options::default() };

                vec![
                    self.mark_ignored_sql(&name, &moved),
                    format!("DELETE FROM {moved}"),
                    self.call_with_sql("set_consumer", old, &lists),
                ]
            }
        };

        statements.push(format!(
            "UPDATE {schema}.queue_consumer
             SET split_into = {split}
             WHERE consumer = {name}",
            split = queue.dialect.literal(&json!(split).to_string()),
        ));
        statements
    }

    /// A part also keeps the events of new types for which only another part has a handler. Its later events overtake those
    /// copies, which must not make the other part's events late.
    pub(super) fn drop_kept_of_others_sql(&self, part: &str, split: &Split) -> Vec<String> {
        let queue = &self.queue;
        let name = queue.dialect.literal(part);

        let is_of = |types: &Types| queue.has_type_sql("event_type", types.as_deref());
        let copies = format!(
            "{schema}.queue WHERE consumer = {name} AND state = 'aside' AND NOT ({is_own}) AND ({is_of_a_part})",
            schema = queue.schema,
            is_own = is_of(&split.parts[part]),
            is_of_a_part = join(split.parts.values().map(is_of), " OR "),
        );
        vec![self.mark_ignored_sql(&name, &copies), format!("DELETE FROM {copies}")]
    }

    /// The old name gets the types of all `parts`.
    pub(super) fn finish_undo_sql(&self, old: &str, parts: &[String], roster: &Roster) -> Vec<String> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let name = queue.dialect.literal(old);

        let consumers = parts.iter().map(String::as_str).chain([old]).filter_map(|name| roster.get(name));
        let types = BTreeSet::from_iter(consumers.filter_map(StoredConsumer::named_types).flatten());
        let mut statements = vec![format!(
            "UPDATE {schema}.queue_consumer
             SET split_into = NULL, event_types = {types}
             WHERE consumer = {name}",
            types = queue.dialect.optional((!types.is_empty()).then(|| json!(types).to_string()).as_deref()),
        )];

        for part in parts.iter().filter(|part| *part != old) {
            statements.extend(self.give_up_events_sql(part));
            statements.extend(self.clear_sql(part));
            statements.push(format!(
                "UPDATE {schema}.queue_consumer
                 SET is_subscribed = FALSE, is_new = TRUE, may_replace = {name}, event_types = NULL, revision = revision + 1
                 WHERE {own_row}",
                own_row = queue.consumers_sql(Some(part)),
            ));
        }
        statements
    }
}
