//! Retries, discards and replays events in batches. Each batch is one transaction that locks the stream's lease rows,
//! so it never overlaps with a relay's settle. The relay sees the change at its next lease renewal.

use super::archive_replay::ArchiveReplay;
use super::batch::{Progress, ReplayEvent, begin_batch, commit_batch, queue_replays, replay_event};
use super::pool::Pool;
use super::session::{AdminSession, Parameters, Rows, state_index_condition};
use crate::admin::Filter;
use crate::admin::acts::{Act, Counts, Done, FINISHED_STATES, NOT_DISCARDED_REPLAY, PIECE, Verb};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};

/// Counts the selected events by state, including states that the operation does not change.
pub(crate) async fn count(
    pool: &Pool,
    act: &Act,
    filter: &Filter,
    progress: Progress<'_>,
) -> Result<Counts, SourceError> {
    let admin = open_for(pool, act, filter).await?;
    if let Some(folder) = &act.archive {
        return ArchiveReplay::load(admin, act, folder, progress).await?.count().await;
    }
    let mut counts = Counts::new();
    if act.verb == Verb::Replay {
        let (from, to) = crate::admin::acts::replay_streams(&admin.streams(None).await?, act).map_err(refused)?;
        let mut at = admin.ids.0;
        while at < admin.ids.1 {
            let end = admin.batch_end(&act.selection, at).await?;
            for found in replay_candidates(&admin, act, (at, end), (&from, &to)).await? {
                *counts.entry(found.state).or_default() += 1;
            }
            at = end;
            progress(counts.values().sum());
        }
        admin.release(pool).await;
        return Ok(counts);
    }
    let (streams, mut values) = (admin.streams(act.selection.stream.as_deref()).await?, Parameters::default());
    let affected = affected_sql(&admin, act, 0, &mut values);
    // The groups match the partial indexes, because there may be millions of done or discarded rows.
    let mut states = vec!["'retry', 'waiting', 'dead'", "'delayed', 'replay'"];
    states.extend(act.states().iter().any(|state| state == "discarded").then_some("'discarded'"));
    let held = states.iter().map(|states| format!("SELECT * FROM {}.held WHERE state IN ({states})", admin.schema));
    let sql = format!(
        "SELECT {}, count(*) FROM ({}) h WHERE h.stream = ANY ({}) AND {NOT_DISCARDED_REPLAY} AND ({affected} OR {}) GROUP BY 1",
        act.counted_state(&affected),
        held.collect::<Vec<_>>().join(" UNION ALL "),
        values.add(streams),
        admin.conditions(&act.selection, "h", Rows::Held, &mut values),
    );
    let rows = admin.read("count the events", &sql, &values).await?;
    admin.release(pool).await;
    Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).unsigned_abs())).collect())
}

async fn open_for(pool: &Pool, act: &Act, filter: &Filter) -> Result<AdminSession, SourceError> {
    AdminSession::open(pool, &act.selection, filter, act.verb == Verb::Replay && act.archive.is_none()).await
}

/// Applies the operation in batches.
pub(crate) async fn act(pool: &Pool, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Done, SourceError> {
    let admin = open_for(pool, act, filter).await?;
    if let Some(folder) = &act.archive {
        return ArchiveReplay::load(admin, act, folder, &mut |_| ()).await?.send(progress).await;
    }
    let mut done = Done::default();
    if act.verb == Verb::Replay {
        let (from, to) = crate::admin::acts::replay_streams(&admin.streams(None).await?, act).map_err(refused)?;
        let mut at = admin.ids.0;
        while at < admin.ids.1 {
            let end = admin.batch_end(&act.selection, at).await?;
            replay(&admin, act, (at, end), (&from, &to), &mut done).await?;
            at = end;
            progress(done.events);
        }
        admin.release(pool).await;
        return Ok(done);
    }
    for stream in admin.streams(act.selection.stream.as_deref()).await? {
        let mut last = Some((0, 0));
        while let Some(after) = last {
            last = change_batch(&admin, act, &stream, after, &mut done).await?;
            progress(done.events);
        }
    }
    admin.release(pool).await;
    Ok(done)
}

/// SQL condition: the operation changes the held row `h`.
///
/// Retrying a dead event also retries all dead and failed events of its key, which would otherwise block it. `request`
/// is the id of the operation's first batch. It finds the rows that earlier batches have already changed.
fn affected_sql(admin: &AdminSession, act: &Act, request: i64, values: &mut Parameters) -> String {
    let (states, selected) = (values.add(act.states()), admin.conditions(&act.selection, "h", Rows::Held, values));
    let in_outbox = format!("EXISTS (SELECT FROM {}.outbox o WHERE o.id = h.id)", admin.schema);
    let live = if act.state() == "h.state" { state_index_condition(&act.states()) } else { "" };
    if act.verb != Verb::Retry {
        let old = act.unchanged.map(|time| {
            let seconds = values.add(time.as_secs_f64());
            format!(" AND h.changed_at <= clock_timestamp() - make_interval(secs => {seconds})")
        });
        return format!("({live}{} = ANY ({states}) AND {selected}{})", act.state(), old.unwrap_or_default());
    }
    let same_key = format!(
        "h.state IN ('dead', 'retry') AND (h.stream, h.shard, h.key) IN (SELECT s.stream, s.shard, s.key FROM {0}.held s \
         WHERE s.state IN ('retry', 'waiting', 'dead') AND (s.state = 'dead' AND s.state = ANY ({states}) AND {1} \
         OR s.act IN (SELECT id FROM {0}.act WHERE {2} IN (id, request))))",
        admin.schema,
        admin.conditions(&act.selection, "s", Rows::Held, values),
        values.add(request),
    );
    format!(
        "({live}{in_outbox} AND {NOT_DISCARDED_REPLAY} AND (h.state = ANY ({states}) AND {selected} OR {same_key}))"
    )
}

/// Changes the next batch of held rows after `after`. Returns its last `(id, replay)`, or `None` if no rows remain.
async fn change_batch(
    admin: &AdminSession,
    act: &Act,
    stream: &str,
    after: (i64, i64),
    done: &mut Done,
) -> Result<Option<(i64, i64)>, SourceError> {
    with_timeout(STATEMENT_TIMEOUT, "begin a transaction", admin.session.batch_execute("BEGIN")).await?;
    let act_id = begin_batch(admin, act, stream, done).await?;
    let (change, later) = match act.verb {
        // A discarded event may predate a reshard, and its `available_at` may still be in the future.
        Verb::Retry => (
            format!(
                "state = CASE WHEN p.later IS NULL THEN 'waiting' ELSE 'delayed' END, attempts = 0, failing = '0', \
             shard = {0}.slot(u.aggregate_type, u.aggregate_id) % (SELECT max(shards) FROM {0}.lease l WHERE l.stream = u.stream)",
                admin.schema
            ),
            format!(
                "(SELECT o.available_at FROM {}.outbox o WHERE o.id = h.id AND o.available_at > clock_timestamp())",
                admin.schema
            ),
        ),
        _ => ("state = 'discarded'".into(), "NULL::timestamptz".into()),
    };
    let mut values = Parameters::default();
    let (affected, stream_at) = (affected_sql(admin, act, done.record, &mut values), values.add(stream.to_owned()));
    let sql = format!(
        "WITH piece AS MATERIALIZED (SELECT h.id, h.replay, {later} AS later FROM {0}.held h WHERE h.stream = {stream_at} AND (h.id, h.replay) > ({1}, {2}) AND {affected} \
         ORDER BY h.id, h.replay LIMIT {PIECE}), \
         changed AS (UPDATE {0}.held u SET {change}, due_at = p.later, act = {3}, changed_at = clock_timestamp() FROM piece p \
         WHERE u.stream = {stream_at} AND u.id = p.id AND u.replay = p.replay RETURNING u.id, u.replay) \
         SELECT id, replay, count(*) OVER () FROM changed ORDER BY id DESC, replay DESC LIMIT 1",
        admin.schema,
        values.add(after.0),
        values.add(after.1),
        values.add(act_id)
    );
    let values = values.all();
    let changing = admin.session.query_opt(&sql, &values);
    let Some(row) = with_timeout(STATEMENT_TIMEOUT, "change the held events", changing).await? else {
        with_timeout(STATEMENT_TIMEOUT, "roll back", admin.session.batch_execute("ROLLBACK")).await?; // empty batch
        return Ok(None);
    };
    let changed: i64 = row.get(2);
    commit_batch(admin, stream, act_id, changed, done).await?;
    Ok((changed.unsigned_abs() == PIECE as u64).then(|| (row.get(0), row.get(1))))
}

/// The selected events in one range of outbox ids, with their states.
async fn replay_candidates(
    admin: &AdminSession,
    act: &Act,
    (above, up_to): (i64, i64),
    (from, to): (&str, &str),
) -> Result<Vec<ReplayEvent>, SourceError> {
    let (mut values, streams) = (Parameters::default(), [from.to_owned(), to.to_owned()]);
    let selected = admin.conditions(&act.selection, "o", Rows::Outbox, &mut values);
    let seen =
        admin.event_states_sql(&format!("o.id > {above} AND o.id <= {up_to} AND {selected}"), &streams, &mut values);
    // For each event, the row of the target stream comes last.
    let sql = format!(
        "SELECT id, aggregate_type, aggregate_id, state FROM ({seen}) e ORDER BY id, stream = {}",
        values.add(to.to_owned())
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "find the events", admin.session.query(&sql, &values.all())).await?;
    let is_finished = |found: &ReplayEvent| FINISHED_STATES.contains(&found.state.as_str());
    let mut all: Vec<ReplayEvent> = Vec::with_capacity(rows.len());
    for row in &rows {
        let found = replay_event(row);
        match all.last_mut().filter(|last| last.id == found.id) {
            Some(last) if is_finished(last) && !is_finished(&found) => *last = found,
            Some(_) => {}
            None => all.push(found),
        }
    }
    Ok(all)
}

/// Queues replays for the selected events in one range of ids. The same transaction reads them, so retention cannot
/// truncate their partitions before it commits.
async fn replay(
    admin: &AdminSession,
    act: &Act,
    id_range: (i64, i64),
    (from, to): (&str, &str),
    done: &mut Done,
) -> Result<(), SourceError> {
    with_timeout(STATEMENT_TIMEOUT, "begin a transaction", admin.session.batch_execute("BEGIN")).await?;
    let (mut found, states) = (replay_candidates(admin, act, id_range, (from, to)).await?, act.states());
    found.retain(|found| states.contains(&found.state));
    if found.is_empty() {
        return with_timeout(STATEMENT_TIMEOUT, "roll back", admin.session.batch_execute("ROLLBACK")).await;
    }
    let act_id = begin_batch(admin, act, to, done).await?;
    let events = queue_replays(admin, act, &found, to, act_id, done).await?;
    commit_batch(admin, to, act_id, events, done).await
}
