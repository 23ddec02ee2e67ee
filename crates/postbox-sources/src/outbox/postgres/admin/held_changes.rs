//! Retries and discards held events. Both only change the state of rows in `held`, one stream and one batch at a time.
//! `operations` calls it.
//!
//! An `Act` is the operator's request, and the table `act` has one row for each of its batches of at most `PIECE` rows.

use super::batch::{begin_batch, commit_batch};
use super::conditions::{Rows, state_index_condition};
use super::session::{AdminSession, Parameters};
use crate::admin::Progress;
use crate::admin::acts::{Act, Counts, Done, NOT_DISCARDED_REPLAY, PIECE, Verb};
use crate::outbox::postgres::state::held::id_exists_sql;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};

/// The key of a held row within its stream. The default precedes all rows.
#[derive(Clone, Copy, Default)]
struct HeldKey {
    id: i64,
    /// 0 for the event's first delivery, the operation's id for a replay, and -1 for a dead letter.
    replay: i64,
}

/// Counts the selected held events by state, including states that the operation does not change.
pub(super) async fn count(admin: &AdminSession, act: &Act) -> Result<Counts, SourceError> {
    let streams = admin.streams(act.selection.stream.as_deref()).await?;

    let mut values = Parameters::default();
    let affected = affected_sql(admin, act, 0, &mut values);
    let streams = values.add(streams);
    let selected = admin.conditions(&act.selection, "h", Rows::Held, &mut values);
    let state = act.counted_state(&affected);
    let held = countable_rows_sql(&admin.schema, act);
    let count_by_state = format!(
        "SELECT {state}, count(*)
         FROM ({held}) h
         WHERE h.stream = ANY ({streams})
           AND {NOT_DISCARDED_REPLAY}
           AND ({affected} OR {selected})
         GROUP BY 1"
    );

    let rows = admin.read("count the events", &count_by_state, &values).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).unsigned_abs())).collect())
}

/// Counts the dead and discarded events of a retry whose aggregate has a later published event. An event that has
/// outlived its partition (bin -1) counts too, because retention may have removed that later event.
pub(super) async fn count_overtaken(admin: &AdminSession, act: &Act) -> Result<u64, SourceError> {
    let schema = &admin.schema;
    let streams = admin.streams(act.selection.stream.as_deref()).await?;

    // `IS TRUE` keeps the planner from making this a join, which could scan the outbox once for each aggregate.
    let is_later = "o.id > (SELECT min(id) FROM retried)
        AND ((o.aggregate_type, o.aggregate_id) IN (SELECT aggregate_type, aggregate_id FROM retried)) IS TRUE";

    let mut values = Parameters::default();
    let affected = affected_sql(admin, act, 0, &mut values);
    let later_events = admin.event_states_sql(is_later, &streams, &mut values);
    let streams = values.add(streams);
    let held = countable_rows_sql(schema, act);
    let count_overtaken = format!(
        "WITH retried AS MATERIALIZED (
           SELECT h.stream, h.id, h.aggregate_type, h.aggregate_id
           FROM ({held}) h
           WHERE h.stream = ANY ({streams}) AND h.replay = 0 AND h.state <> 'retry' AND {affected}
         ), published AS MATERIALIZED (
           SELECT stream, aggregate_type, aggregate_id, max(id) AS last_id
           FROM ({later_events}) e
           WHERE state = 'published'
           GROUP BY 1, 2, 3
         )
         SELECT count(*)
         FROM retried r
         LEFT JOIN published p USING (stream, aggregate_type, aggregate_id)
         WHERE p.last_id > r.id OR EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = r.id AND o.bin = -1)"
    );

    let rows = admin.read("count the overtaken events", &count_overtaken, &values).await?;
    Ok(rows[0].get::<_, i64>(0).unsigned_abs())
}

/// Reads `held` in groups of states that match its partial indexes, because there may be millions of done or discarded
/// rows.
fn countable_rows_sql(schema: &str, act: &Act) -> String {
    let mut groups = vec!["'retry', 'waiting', 'dead'", "'delayed', 'replay'"];
    if act.states().iter().any(|state| state == "discarded") {
        groups.push("'discarded'");
    }

    let queries = groups.iter().map(|states| format!("SELECT * FROM {schema}.held WHERE state IN ({states})"));
    Vec::from_iter(queries).join(" UNION ALL ")
}

/// Changes the affected rows, in one transaction per batch.
pub(super) async fn apply(admin: &AdminSession, act: &Act, progress: Progress<'_>) -> Result<Done, SourceError> {
    let mut done = Done::default();
    for stream in admin.streams(act.selection.stream.as_deref()).await? {
        let mut position = Some(HeldKey::default());
        while let Some(after) = position {
            position = change_batch(admin, act, &stream, after, &mut done).await?;
            progress(done.events);
        }
    }
    Ok(done)
}

/// Changes the next batch of held rows after `after`. Returns its last key, or `None` if no rows remain.
async fn change_batch(
    admin: &AdminSession,
    act: &Act,
    stream: &str,
    after: HeldKey,
    done: &mut Done,
) -> Result<Option<HeldKey>, SourceError> {
    // `begin_batch` also locks the stream's leases, so no relay settles until the transaction ends.
    admin.begin().await?;
    let act_id = begin_batch(admin, act, stream, done).await?;

    let schema = &admin.schema;
    let Change { assignments, due_at } = Change::of(schema, act.verb);
    let mut values = Parameters::default();
    let affected = affected_sql(admin, act, done.record, &mut values);
    let stream_name = values.add(stream.to_owned());
    let after_id = values.add(after.id);
    let after_replay = values.add(after.replay);
    let batch_id = values.add(act_id);
    // Returns only the last changed row, with the number of all changed rows. `held.act` records which batch made the
    // change. A join by key could be quadratic, and the locked leases keep the rows at their addresses.
    let change_rows = format!(
        "WITH piece AS MATERIALIZED (
           SELECT h.ctid, {due_at} AS later
           FROM {schema}.held h
           WHERE h.stream = {stream_name}
             AND (h.id, h.replay) > ({after_id}, {after_replay})
             AND {affected}
           ORDER BY h.id, h.replay
           LIMIT {PIECE}
         ), changed AS (
           UPDATE {schema}.held u
           SET {assignments}, due_at = p.later, act = {batch_id}, changed_at = clock_timestamp()
           FROM piece p
           WHERE u.ctid = p.ctid
           RETURNING u.id, u.replay
         )
         SELECT id, replay, count(*) OVER ()
         FROM changed
         ORDER BY id DESC, replay DESC
         LIMIT 1"
    );

    let values = values.all();
    let changing = admin.session.query_opt(&change_rows, &values);
    let Some(row) = with_timeout(STATEMENT_TIMEOUT, "change the held events", changing).await? else {
        admin.roll_back().await?; // so that an empty batch leaves no record
        return Ok(None);
    };
    let last = HeldKey { id: row.get(0), replay: row.get(1) };
    let changed: i64 = row.get(2);

    commit_batch(admin, stream, act_id, changed, done).await?;
    let is_full = changed.unsigned_abs() == PIECE as u64;
    Ok(is_full.then_some(last))
}

/// The fragments in which a retry's statement differs from a discard's.
struct Change {
    /// For the held row `u`. They can read `due_at` as `p.later`.
    assignments: String,
    /// When the held row `h` becomes due, or `NULL` if it is not delayed.
    due_at: String,
}

impl Change {
    fn of(schema: &str, verb: Verb) -> Change {
        if verb != Verb::Retry {
            return Change { assignments: "state = 'discarded'".into(), due_at: "NULL::timestamptz".into() };
        }

        // A discarded event may predate a reshard, so its shard is computed again. Its `available_at` may still be in
        // the future, which makes it delayed. `failing` is the total backoff so far, and restarts with the attempts.
        let assignments = format!(
            "state = CASE WHEN p.later IS NULL THEN 'waiting' ELSE 'delayed' END,
             attempts = 0,
             failing = '0',
             shard = {schema}.slot(u.aggregate_type, u.aggregate_id)
               % (SELECT max(shards) FROM {schema}.lease l WHERE l.stream = u.stream)"
        );
        let due_at = format!(
            "(SELECT o.available_at
              FROM {schema}.outbox o
              WHERE o.id BETWEEN h.id AND h.id AND o.available_at > clock_timestamp()
              ORDER BY o.id
              LIMIT 1)"
        );
        Change { assignments, due_at }
    }
}

/// SQL condition: the operation changes the held row `h`.
///
/// Retrying a dead event also retries all dead and failed events of its key, which would otherwise block it. `request`
/// is the id of the operation's first batch, or 0 before that batch has committed. It finds the rows that earlier
/// batches have already changed: these are no longer dead, but the rest of their key must still follow.
fn affected_sql(admin: &AdminSession, act: &Act, request: i64, values: &mut Parameters) -> String {
    let schema = &admin.schema;
    let states = values.add(act.states());
    let selected = admin.conditions(&act.selection, "h", Rows::Held, values);
    // `state` is SQL: the plain column, or a `CASE` when replays are discarded. The selected states then differ from
    // the stored ones, so the partial index on the column does not apply.
    let state = act.state();
    let index_prefix = if state == "h.state" { state_index_condition(&act.states()) } else { "" };

    if act.verb != Verb::Retry {
        let mut and_unchanged = String::new();
        if let Some(time) = act.unchanged {
            let seconds = values.add(time.as_secs_f64());
            and_unchanged = format!(" AND h.changed_at <= clock_timestamp() - make_interval(secs => {seconds})");
        }
        return format!("({index_prefix}{state} = ANY ({states}) AND {selected}{and_unchanged})");
    }

    let other_selected = admin.conditions(&act.selection, "s", Rows::Held, values);
    let request = values.add(request);
    let siblings = act.sibling_states();
    let same_key = format!(
        "h.state IN {siblings} AND (h.stream, h.shard, h.key) IN (
           SELECT s.stream, s.shard, s.key
           FROM {schema}.held s
           WHERE s.state IN ('retry', 'waiting', 'dead')
             AND (s.state = 'dead' AND s.state = ANY ({states}) AND {other_selected}
               OR s.act IN (SELECT id FROM {schema}.act WHERE {request} IN (id, request))))"
    );
    let in_outbox = id_exists_sql(&format!("{schema}.outbox"));
    format!(
        "({index_prefix}{in_outbox}
          AND {NOT_DISCARDED_REPLAY}
          AND (h.state = ANY ({states}) AND {selected} OR {same_key}))"
    )
}
