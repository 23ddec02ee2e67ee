//! Renames a consumer, splits it into several, or undoes a split.
//!
//! All three merge one name's events and inbox into another's, which may already have events of its own. A rename does that once.
//! A split does it for each new name, and its undoing for each part. The module `split` has the rules that only these two have.

use super::editor::RosterEditor;
use super::merge::{Kind, Merge};
use super::split::Split;
use crate::error::RequestError;
use crate::receive::direct::history::count_late;
use crate::roster::consumer::StoredConsumer;
use crate::roster::declaration::Options;
use crate::store::receipts::Receipt;
use std::collections::BTreeSet;
use std::time::Duration;

pub struct RenameRequest {
    pub old: String,
    /// Several names ask for a split. The old name may be among them.
    pub new: BTreeSet<String>,
    /// Lets a consumer apply an event after a newer one of its aggregate.
    pub allows_late: bool,
}

pub struct RenamePlan {
    change: Change,
    /// The names that give their events away, and those that get them.
    pub from: Vec<String>,
    pub to: Vec<String>,
    /// The events in the queues of the first.
    pub events: u64,
    /// For each of the second, how many queued events would come after a newer one of their aggregate.
    pub late: Vec<(String, usize)>,
}

enum Change {
    Rename,
    Split(Split),
    Undo(Split),
    /// An earlier command has made the change, and may have been interrupted afterwards.
    Finish,
}

impl RenamePlan {
    pub fn is_split(&self) -> bool {
        matches!(self.change, Change::Split(_))
    }

    pub fn is_undo(&self) -> bool {
        matches!(self.change, Change::Undo(_))
    }

    pub fn is_done(&self) -> bool {
        matches!(self.change, Change::Finish)
    }

    /// Each name that gives events, with each other one that gets them.
    fn pairs(&self) -> Vec<(&str, &str)> {
        let all = self.from.iter().flat_map(|from| self.to.iter().map(move |to| (&**from, &**to)));
        all.filter(|(from, to)| from != to).collect()
    }
}

impl RosterEditor {
    /// Applies the guards, and changes nothing.
    pub async fn plan_rename(&self, request: &RenameRequest) -> Result<RenamePlan, RequestError> {
        let old = &request.old;
        let change = Box::pin(self.choose_change(request)).await?;

        let from = match &change {
            Change::Undo(split) => self.parts_in_use(split)?,
            _ => vec![old.clone()],
        };
        let mut plan =
            RenamePlan { change, from, to: Vec::from_iter(request.new.clone()), events: 0, late: Vec::new() };
        if plan.is_done() {
            return Ok(plan);
        }

        for name in &plan.from {
            plan.events += self.link.queued(name, u32::MAX).await?;
        }

        for to in plan.to.iter().filter(|to| *to != old) {
            self.require_free_name(to, request).await?;

            let mut names = BTreeSet::from_iter(&plan.from);
            names.insert(to);
            plan.late.push((to.clone(), Box::pin(self.count_late_among(&names, to, &plan, request)).await?));
        }
        Ok(plan)
    }

    async fn choose_change(&self, request: &RenameRequest) -> Result<Change, RequestError> {
        let RenameRequest { old, new, .. } = request;
        let stored = self.roster.get(old);

        let (1, Some(only)) = (new.len(), new.first()) else {
            let is_done = self.link.last_split(old).await?.is_some_and(|split| split.parts.keys().eq(new));
            return Ok(if is_done { Change::Finish } else { Change::Split(self.plan_split(old, new).await?) });
        };

        let was_renamed = stored.is_some_and(|it| it.renamed_to.as_ref() == Some(only) && only != old);
        let was_merged = stored.is_some_and(|it| it.is_removed() && it.may_replace.as_ref() == Some(only));
        if was_renamed && self.link.last_split(old).await?.is_none() || was_merged {
            return Ok(Change::Finish);
        }

        self.existing(old)?;
        match self.link.last_split(only).await? {
            _ if old == only => Err(taken(only)),
            Some(split) if split.parts.contains_key(old) => {
                self.require_same_progress(only, &split).await?;
                Ok(Change::Undo(split))
            }
            Some(_) if self.existing(only).is_err() => Err(taken(only)),
            _ => self.require_all_handlers(old, only).map(|()| Change::Rename),
        }
    }

    async fn require_free_name(&self, name: &str, request: &RenameRequest) -> Result<(), RequestError> {
        let stored = self.roster.get(name);

        // A former name can be reused only to rename the same consumer back.
        let is_anothers = stored.and_then(|it| it.renamed_to.as_ref()).is_some_and(|current| *current != request.old);
        if is_anothers && self.link.last_split(name).await?.is_none() {
            return Err(taken(name));
        }

        // Its inbox would make queued events count as applied.
        if stored.is_some_and(StoredConsumer::is_removed)
            && self.link.has_row("queue_receiver", name, "received > 0").await?
        {
            let problem = format!("{name} is the name of a removed consumer, whose inbox remains");
            return Err(RequestError::refused(problem, "choose another new name"));
        }
        self.test_declaration(name, &Options::default()).await
    }

    /// How many events would be late once the queues of these names are merged into that of `to`.
    async fn count_late_among(
        &self,
        names: &BTreeSet<&String>,
        to: &str,
        plan: &RenamePlan,
        request: &RenameRequest,
    ) -> Result<usize, RequestError> {
        let existing = Vec::from_iter(names.iter().filter(|name| self.existing(name).is_ok()));
        let decides_order = self.existing(to).or_else(|_| self.existing(&request.old))?;
        if decides_order.is_unordered && decides_order.declarations.iter().any(|it| it.is_in_place()) {
            return Ok(0);
        }

        let types = self.types_after(plan, to);
        let types = types.as_deref();

        let mut late = 0;
        for (place, first) in existing.iter().enumerate() {
            for second in &existing[place + 1..] {
                if !request.allows_late && self.link.has_unknown_order(first, second, types).await? {
                    return Err(RequestError::refused(
                        format!(
                            "{first} and {second} have queued different events of one aggregate, whose order is unknown"
                        ),
                        "if the handlers tolerate any order, add --allow-late; otherwise let the workers \
                         of one of them empty its queue",
                    ));
                }

                // Each part of a split has had an order of its own, so what another part has applied makes nothing late.
                if plan.is_undo() {
                    continue;
                }

                // An event that both have keeps the state that it has under the name that gives it away.
                let (from, to) = if first.as_str() == to { (second, first) } else { (first, second) };
                late += self.count_late_between(from, to, types).await?;
            }
        }
        Ok(late)
    }

    /// How many queued events of one name would come after a newer one that the other name has applied.
    async fn count_late_between(&self, from: &str, to: &str, types: Option<&[String]>) -> Result<usize, RequestError> {
        let of_from = self.link.lane_events(from, types).await?;
        let of_to = self.link.lane_events(to, types).await?;

        let mut late = 0;
        for (mut queued, other) in [(of_from, to), (of_to, from)] {
            let receipts = self.link.receipts(other, &Vec::from_iter(queued.iter().map(|(_, id)| *id))).await?;

            queued.retain(|(_, id)| other == to || receipts.get(id) != Some(&Receipt::Queued));
            late += count_late(queued.iter().map(|(lane, id)| (lane, receipts.get(id) == Some(&Receipt::Applied))));
        }
        Ok(late)
    }

    /// The types that `to` has after the change. `None` means all.
    fn types_after(&self, plan: &RenamePlan, to: &str) -> Option<Vec<String>> {
        if let Change::Split(split) = &plan.change {
            return split.parts[to].clone();
        }

        let names = plan.from.iter().map(String::as_str).chain([to]);
        let consumers = names.filter_map(|name| self.existing(name).ok());
        Some(consumers.map(StoredConsumer::event_types).collect::<Option<Vec<_>>>()?.concat())
    }

    /// An old name that is given up stays paused, because a relay of an earlier release may still fill its queue.
    pub async fn rename(&self, request: &RenameRequest) -> Result<(), RequestError> {
        let plan = Box::pin(self.plan_rename(request)).await?;
        for name in plan.from.iter().chain(&plan.to) {
            self.queue.require_no_backfill(name).await?;
        }

        if !plan.is_done() {
            Box::pin(self.stop_all(request, &plan)).await?;
            Box::pin(self.merge_all(request, &plan)).await?;
        }

        for (from, to) in plan.pairs() {
            self.link.rename_in_shared(from, to).await?;
        }

        // The review adds up the types of the names, before a worker can pass over an event.
        let roster = Box::pin(self.link.declare(&[], Duration::ZERO)).await?;

        // A merged part gets no events. It must not be paused if a later deploy brings it back.
        let is_merged = |it: &&StoredConsumer| it.is_removed() && it.may_replace.as_ref() == plan.to.first();
        let merged = roster.consumers.iter().filter(is_merged).map(|consumer| &consumer.name);
        for name in Vec::from_iter(plan.to.iter().chain(merged)) {
            self.resume(name).await?;
        }
        Ok(())
    }

    /// If an operator has paused the old name, the new ones get that reason, so that `resume` leaves them paused.
    async fn stop_all(&self, request: &RenameRequest, plan: &RenamePlan) -> Result<(), RequestError> {
        let reason = self.pause_reason(&request.old).await?;

        for name in &plan.to {
            self.link.create(name).await?;
            self.set_paused(name, true, reason.clone()).await?;
        }
        for name in &plan.from {
            self.pause(name).await?;
        }
        for name in plan.from.iter().chain(&plan.to) {
            self.link.inherit_all(name).await?;
        }

        // The parts may have applied further events since the preview.
        let Change::Undo(split) = &plan.change else { return Ok(()) };
        for name in &plan.from {
            self.link.wait_for_handlers(name).await?;
        }

        let checked = self.require_same_progress(&plan.to[0], split).await;
        if checked.is_err() {
            for name in &plan.from {
                self.resume(name).await?;
            }
        }
        checked
    }

    async fn merge_all(&self, request: &RenameRequest, plan: &RenamePlan) -> Result<(), RequestError> {
        let link = &self.link;
        let old = &request.old;
        let names = Vec::from_iter(BTreeSet::from_iter(plan.from.iter().chain(&plan.to).map(String::as_str)));

        let kind = match &plan.change {
            Change::Split(_) => Kind::Split,
            // The old name reads again what the broker has got since the split, as far as the inbox can drop duplicates.
            Change::Undo(split) => Kind::Undo { keeps_position: split.at > link.memory(old).await?.retained_from },
            Change::Rename | Change::Finish => Kind::Rename,
        };

        let mut statements = Vec::from_iter(names.iter().flat_map(|name| link.adopt_shared_sql(name, None)));
        if let Change::Undo(split) = &plan.change {
            statements.extend(plan.from.iter().flat_map(|part| link.drop_kept_of_others_sql(part, split)));
        }

        for (from, to) in plan.pairs() {
            let types = self.types_after(plan, to);
            statements.extend(link.merge_sql(&Merge { from, to, kind, types: types.as_deref() }).await?);
            statements.push(link.queue.record_sql(self.record("rename", to, &format!("from {from}"), plan.events)));
        }

        statements.extend(match &plan.change {
            Change::Split(split) => link.finish_split_sql(old, split),
            Change::Undo(_) => link.finish_undo_sql(&plan.to[0], &plan.from, &self.roster),
            Change::Rename | Change::Finish => link.finish_rename_sql(old, &plan.to[0]),
        });

        statements.extend(link.rebuild_lanes_sql(&format!("consumer IN {}", link.queue.dialect.literals(&names))));
        statements.extend(names.iter().flat_map(|name| link.regroup_sql(name)));

        Ok(link.exclusively(&names, "TRUE", statements).await?)
    }
}

fn taken(name: &str) -> RequestError {
    RequestError::invalid(format!("{name} is, or was, the name of a consumer"), "choose another new name")
}
