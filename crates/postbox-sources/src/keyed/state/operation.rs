//! Retries and discards held rows, for an operator or for `dead_retention`. Also erases rows, and pauses and
//! resumes the stream.
//!
//! Each batch is one transaction that changes the rows, increments the lease's operation number and logs the batch.
//! A relay's writes require the number that it knows, so it reads the new batches before it writes again.

use super::row::{Described, Row};
use super::store::Store;
use crate::admin::acts::{Act, Done, Moment, Record, Verb};
use crate::admin::{Pause, PauseChange};
use crate::keyed::items::{Item, Update, WRITES_MAX, Write, damaged, number, short_text, text};
use crate::keyed::now;
use postbox_db::internal::admin::erasure::{Erased, Erasure};
use postbox_db::internal::admin::rfc3339;
use postbox_engine::{HeldId, HeldState, SourceError};
use std::collections::HashSet;

/// The lease and the log record take two of a transaction's actions.
pub(crate) const BATCH_ROWS: usize = WRITES_MAX - 2;
/// In DynamoDB, a copy has up to four items.
const ERASED_ROWS: usize = BATCH_ROWS / 4;
/// An operation gives up after this many consecutive batches whose rows a relay changed first.
pub(crate) const CONFLICTS_MAX: u32 = 20;

/// The verbs that a log record can have.
const VERBS: [&str; 5] = ["retry", "discard", "replay", "pause", "resume"];

/// The log record of one batch.
pub(crate) struct Batch {
    pub(crate) number: i64,
    /// The number of the operation's first batch, which identifies the whole operation.
    pub(crate) request: i64,
    /// `retry`, `discard`, `replay`, `pause` or `resume`. The last two change no rows.
    pub(crate) verb: String,
    pub(crate) at: i64,
    pub(crate) rows: Vec<HeldId>,
    pub(crate) selection: String,
    pub(crate) who: String,
    pub(crate) why: Option<String>,
}

fn batch_key(number: i64) -> String {
    format!("operation#{number:019}")
}

impl Batch {
    pub(crate) fn of(act: &Act, number: i64, request: i64, rows: Vec<HeldId>) -> Batch {
        Batch {
            number,
            request,
            verb: act.verb.name().into(),
            at: now(),
            rows,
            selection: act.words.clone(),
            who: act.who.clone(),
            why: act.why.clone(),
        }
    }

    /// The operation's entry in the log of admin operations, if it has changed `events` events in all its batches.
    pub(crate) fn record(&self, stream: &str, events: i64) -> Record {
        Record {
            id: self.request,
            at: rfc3339(self.at),
            verb: self.verb.clone(),
            stream: stream.into(),
            selection: self.selection.clone(),
            events,
            who: self.who.clone(),
            why: self.why.clone(),
        }
    }

    fn parse(item: &Item) -> Result<Batch, SourceError> {
        let verb = item.optional::<String>("verb").filter(|verb| VERBS.contains(&verb.as_str()));
        Ok(Batch {
            number: item.required("number")?,
            request: item.required("request")?,
            verb: verb.ok_or_else(|| damaged("verb"))?,
            at: item.required("at")?,
            rows: serde_json::from_str(&item.required::<String>("rows")?).map_err(|_| damaged("rows"))?,
            selection: item.required("selection")?,
            who: item.required("who")?,
            why: item.optional("why"),
        })
    }
}

/// The rows that an operation concerns.
#[derive(Default)]
pub(crate) struct Selected {
    /// The rows that it changes, in the order of their ids.
    pub(crate) affected: Vec<Row>,
    /// The selected rows in other states.
    pub(crate) unaffected: Vec<Row>,
}

/// A committed row, and how it relates to an operation.
struct Candidate {
    row: Row,
    /// It matches the selection, apart from the states.
    matches: bool,
    /// It also has a state and an age that the operation changes.
    is_selected: bool,
}

/// The state under which an operation selects a row. Discarding `replay` never includes dead letters.
pub(crate) fn state_name(act: &Act, row: &Row) -> &'static str {
    let discards_replays = act.verb == Verb::Discard && act.selection.states.iter().any(|state| state == "replay");
    let (_, replay) = row.id;
    // The replay number is 0 for a first delivery, positive for a replay, and negative for a dead letter.
    match replay {
        1.. if discards_replays => "replay",
        ..=-1 if row.state == HeldState::Replay => "letter",
        _ => row.state.name(),
    }
}

/// How many of these rows have not been discarded.
pub(crate) fn unpublished(rows: &[Row]) -> u64 {
    rows.iter().filter(|row| row.state != HeldState::Discarded).count() as u64
}

impl Store {
    /// The batches after the one with this number, oldest first.
    pub(crate) async fn batches_after(&self, number: i64) -> Result<Vec<Batch>, SourceError> {
        let range = [batch_key(number + 1), batch_key(i64::MAX)];
        let mut batches = Vec::new();
        self.query(range, |item| Batch::parse(&item).map(|batch| batches.push(batch))).await?;
        Ok(batches)
    }

    /// Finds the rows that an operation (`act`) concerns. `last_id` is the highest event id that the checkpoint has
    /// passed: a row that was written ahead of the checkpoint is not committed, and is ignored.
    ///
    /// Retrying a dead event retries all dead and failed events of its aggregate, which would otherwise block it.
    /// `revived` collects the keys of those aggregates.
    pub(crate) async fn select(
        &self,
        act: &Act,
        last_id: i64,
        revived: &mut HashSet<u64>,
    ) -> Result<Selected, SourceError> {
        let candidates = self.candidates(act, last_id).await?;

        if act.verb == Verb::Retry {
            for Candidate { row, is_selected, .. } in &candidates {
                if *is_selected && row.state == HeldState::Dead {
                    revived.insert(row.key);
                }
            }
        }

        let mut selected = Selected::default();
        for Candidate { row, matches, is_selected } in candidates {
            let may_follow = row.state == HeldState::Retry || row.state == HeldState::Dead && !act.spares_dead;
            let is_revived = revived.contains(&row.key) && may_follow;
            if is_selected || is_revived {
                selected.affected.push(row);
            } else if matches {
                selected.unaffected.push(row);
            }
        }
        Ok(selected)
    }

    /// Compares every committed row with the operation, except discarded replays and discarded dead letters.
    async fn candidates(&self, act: &Act, last_id: i64) -> Result<Vec<Candidate>, SourceError> {
        let states = act.states();
        let now = now();

        let mut candidates = Vec::new();
        let compare = |described: Described| {
            let row = described.row;
            if !row.is_committed(last_id) || (row.state == HeldState::Discarded && !row.is_first_delivery()) {
                return;
            }

            let matches = described.matches(&act.selection, now);
            let is_old = act.unchanged.is_none_or(|age| row.changed_at <= Moment::Ago(age).micros(now));
            let is_selected = matches && is_old && states.iter().any(|state| state == state_name(act, &row));
            candidates.push(Candidate { row, matches, is_selected });
        };
        self.each_row(compare).await?;
        Ok(candidates)
    }

    /// Retries or discards the selected rows in batches, and selects again after a conflict.
    /// Calls `progress` with the number of events changed so far.
    pub(crate) async fn apply(&self, act: &Act, progress: &mut (dyn FnMut(u64) + Send)) -> Result<Done, SourceError> {
        let mut done = Done::default();
        let mut conflicts = 0;
        let mut revived = HashSet::new();
        let mut changed = HashSet::new();

        'select: while conflicts < CONFLICTS_MAX {
            let lease = self.existing_lease().await?;
            let mut rows = self.select(act, lease.last_id, &mut revived).await?.affected;
            rows.retain(|row| !changed.contains(&row.id)); // a retried event may have failed again already

            for (number, rows) in (lease.operation + 1..).zip(rows.chunks(BATCH_ROWS)) {
                // `done.record` is 0 until the first batch has been written.
                let request = if done.record == 0 { number } else { done.record };
                let writes = self.batch_writes(act, number, request, rows);
                if !self.outbox.transact(writes).await? {
                    conflicts += 1;
                    continue 'select;
                }

                changed.extend(rows.iter().map(|row| row.id));
                done = Done { record: request, events: done.events + rows.len() as u64 };
                conflicts = 0;
                progress(done.events);
            }
            return Ok(done);
        }
        Err(self.outbox.contended(act.verb.name()))
    }

    /// Deletes the rows with their copies, and returns the id of the log record. A new epoch makes the relay forget them.
    pub(crate) async fn erase(&self, erasure: &Erasure) -> Result<Option<i64>, SourceError> {
        let mut request = None;
        let mut conflicts = 0;
        while conflicts < CONFLICTS_MAX {
            let stored = self.existing_lease().await?;
            let mut rows = self.erasable(erasure).await?;
            // Fails if unpublished events would be erased without the operator's consent.
            erasure.require_consent(&Erased { unpublished: unpublished(&rows), ..Erased::default() })?;

            rows.truncate(ERASED_ROWS);
            if rows.is_empty() {
                return Ok(request);
            }

            let id = stored.operation + 1;
            let [lease, record] = self.log(&Batch {
                number: id,
                request: request.unwrap_or(id),
                verb: "discard".into(),
                at: now(),
                rows: rows.iter().map(|row| row.id).collect(),
                selection: erasure.words(),
                who: erasure.who.clone(),
                why: erasure.why.clone(),
            });

            let dead = rows.iter().map(Row::dead_count).sum::<i64>();
            // The count of dead events changes if a relay has changed one of these rows since they were read.
            let lease = lease.require("dead", number(stored.dead)).add("dead", -dead).add("epoch", 1);
            let deletes = rows.iter().flat_map(|row| row.delete(self));
            let writes = [lease.into(), record.into()].into_iter().chain(deletes).collect();

            if self.outbox.transact(writes).await? {
                request = request.or(Some(id));
                conflicts = 0;
            } else {
                conflicts += 1;
            }
        }
        Err(self.outbox.contended("erase"))
    }

    /// The rows of the erasure's aggregate, in any state.
    pub(crate) async fn erasable(&self, erasure: &Erasure) -> Result<Vec<Row>, SourceError> {
        let mut rows = Vec::new();
        self.each_row(|held| {
            if erasure.matches(&held.aggregate_type, &held.aggregate_id) {
                rows.push(held.row);
            }
        })
        .await?;
        Ok(rows)
    }

    /// The pause that is in force, given the operation number that the lease names for it.
    pub(crate) async fn pause(&self, operation: i64) -> Result<Option<Pause>, SourceError> {
        let Some(item) = self.outbox.get(&self.key(batch_key(operation))).await? else { return Ok(None) };
        Ok(Pause::after(Batch::parse(&item)?.record(&self.stream, 0)))
    }

    /// See [`Admin::set_paused`](crate::admin::Admin::set_paused).
    pub(crate) async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        for _ in 0..CONFLICTS_MAX {
            let stored = self.existing_lease().await?;
            if stored.paused_by.is_some() == change.pauses {
                return Ok(None);
            }

            let id = stored.operation + 1;
            let batch = Batch {
                number: id,
                request: id,
                verb: change.verb().into(),
                at: now(),
                rows: Vec::new(),
                selection: String::new(),
                who: change.who.clone(),
                why: change.why.clone(),
            };
            let [lease, record] = self.log(&batch);
            let lease = lease.set("paused_by", change.pauses.then(|| number(id)));
            if self.outbox.transact(vec![lease.into(), record.into()]).await? {
                return Ok(Some(id));
            }
        }
        Err(self.outbox.contended(change.verb()))
    }

    /// The updates that raise the lease's operation number and store the batch's log record.
    pub(crate) fn log(&self, batch: &Batch) -> [Update; 2] {
        let lease = Update::new(self.lease_key())
            .require("operation", number(batch.number - 1))
            .set("operation", number(batch.number));
        let record = Update::new(self.key(batch_key(batch.number)))
            .set("number", number(batch.number))
            .set("request", number(batch.request))
            .set("verb", text(&batch.verb))
            .set("at", number(batch.at))
            .set("rows", text(serde_json::to_string(&batch.rows).expect("numbers are JSON")))
            .set("selection", short_text(&batch.selection))
            .set("who", short_text(&batch.who))
            .set("why", batch.why.as_deref().map(short_text));
        [lease, record]
    }

    /// The transaction of one batch. It fails if a relay has changed the state of one of the rows.
    fn batch_writes(&self, act: &Act, operation: i64, request: i64, rows: &[Row]) -> Vec<Write> {
        let batch = Batch::of(act, operation, request, rows.iter().map(|row| row.id).collect());
        let [lease, record] = self.log(&batch);
        let lease = lease.add("dead", -rows.iter().map(Row::dead_count).sum::<i64>());

        let change = |row: &Row| {
            row.after_operation(act.verb, operation, batch.at).update(self).require("state", text(row.state.name()))
        };
        [lease, record].into_iter().chain(rows.iter().map(change)).map(Write::from).collect()
    }
}
