//! What operators do with events on PostgreSQL. Each piece is one transaction that first takes the stream's lease rows: a
//! relay's settle comes before it or after it, and the relay learns of it with its next renewal.

use super::archive_replay::ArchiveReplay;
use super::batch::{Progress, ReplayEvent, begin_batch, commit_batch, queue_replays, replay_event};
use super::pool::Pool;
use super::session::{AdminSession, Parameters, state_index_condition};
use crate::acts::{Act, Counts, Done, FINISHED_STATES, PIECE, Verb};
use crate::postgres::connection::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_engine::SourceError;

/// The held row `h` is no replay that was ended: such a one is asked for anew.
const FIRST: &str = "(h.state <> 'discarded' OR h.replay = 0)";

/// How many events the act means, and how many in other states the selection has.
pub(crate) async fn count(pool: &Pool, act: &Act, progress: Progress<'_>) -> Result<Counts, SourceError> {
    let admin = open_for(pool, act).await?;
    if let Some(folder) = &act.archive {
        return ArchiveReplay::gather(admin, act, folder, progress).await?.count().await;
    }
    let mut counts = Counts::new();
    if act.verb == Verb::Replay {
        let (from, to) = crate::acts::replay_streams(&admin.streams(None).await?, act).map_err(refused)?;
        let mut at = admin.ids.0;
        while at < admin.ids.1 {
            let end = admin.batch_end(&act.selection, at, true).await?;
            for found in published(&admin, act, (at, end), (&from, &to)).await? {
                *counts.entry(found.state).or_default() += 1;
            }
            at = end;
            progress(counts.values().sum());
        }
        admin.release(pool).await;
        return Ok(counts);
    }
    let (streams, mut values) = (admin.streams(act.selection.stream.as_deref()).await?, Parameters::default());
    let meant = meant(&admin, act, 0, &mut values);
    // As the indexes have them: of what is done or given up there may be millions.
    let mut states = vec!["'retry', 'waiting', 'dead'", "'delayed', 'replay'"];
    states.extend(act.states().iter().any(|state| state == "discarded").then_some("'discarded'"));
    let held = states.iter().map(|states| format!("SELECT * FROM {}.held WHERE state IN ({states})", admin.schema));
    let sql = format!(
        "SELECT {}, count(*) FROM ({}) h WHERE h.stream = ANY ({}) AND {FIRST} AND ({meant} OR {}) GROUP BY 1",
        act.state(),
        held.collect::<Vec<_>>().join(" UNION ALL "),
        values.add(streams),
        admin.conditions(&act.selection, "event_created_at", &mut values).replace('@', "h"),
    );
    let rows = admin.read("count the events", &sql, &values).await?;
    admin.release(pool).await;
    Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).unsigned_abs())).collect())
}

async fn open_for(pool: &Pool, act: &Act) -> Result<AdminSession, SourceError> {
    AdminSession::open(pool, &act.selection, act.verb == Verb::Replay && act.archive.is_none()).await
}

/// Does it, piece by piece.
pub(crate) async fn act(pool: &Pool, act: &Act, progress: Progress<'_>) -> Result<Done, SourceError> {
    let admin = open_for(pool, act).await?;
    if let Some(folder) = &act.archive {
        return ArchiveReplay::gather(admin, act, folder, &mut |_| ()).await?.send(progress).await;
    }
    let mut done = Done::default();
    if act.verb == Verb::Replay {
        let (from, to) = crate::acts::replay_streams(&admin.streams(None).await?, act).map_err(refused)?;
        let mut at = admin.ids.0;
        while at < admin.ids.1 {
            let end = admin.batch_end(&act.selection, at, true).await?;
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
            last = change(&admin, act, &stream, after, &mut done).await?;
            progress(done.events);
        }
    }
    admin.release(pool).await;
    Ok(done)
}

/// Held rows `h` that the act changes. With a dead event go all dead and failed ones of its key, or those that stay would hold
/// it up; `request`: the command's first act, whose rows have other states by now.
fn meant(admin: &AdminSession, act: &Act, request: i64, values: &mut Parameters) -> String {
    let conditions = admin.conditions(&act.selection, "event_created_at", values);
    let (states, selected) = (values.add(act.states()), conditions.replace('@', "h"));
    let there = format!("EXISTS (SELECT FROM {}.outbox o WHERE o.id = h.id)", admin.schema);
    let live = if act.state() == "h.state" { state_index_condition(&act.states()) } else { "" };
    if act.verb != Verb::Retry {
        let old = act.unchanged.map(|time| {
            let seconds = values.add(time.as_secs_f64());
            format!(" AND h.changed_at <= clock_timestamp() - make_interval(secs => {seconds})")
        });
        return format!("({live}{} = ANY ({states}) AND {selected}{})", act.state(), old.unwrap_or_default());
    }
    let also = format!(
        "h.state IN ('dead', 'retry') AND (h.stream, h.shard, h.key) IN (SELECT s.stream, s.shard, s.key FROM {0}.held s \
         WHERE s.state IN ('retry', 'waiting', 'dead') AND (s.state = 'dead' AND s.state = ANY ({states}) AND {1} \
         OR s.act IN (SELECT id FROM {0}.act WHERE {2} IN (id, request))))",
        admin.schema,
        conditions.replace('@', "s"),
        values.add(request),
    );
    format!("({live}{there} AND {FIRST} AND (h.state = ANY ({states}) AND {selected} OR {also}))")
}

/// Changes the next held rows behind `after`; returns the last of them.
async fn change(
    admin: &AdminSession,
    act: &Act,
    stream: &str,
    after: (i64, i64),
    done: &mut Done,
) -> Result<Option<(i64, i64)>, SourceError> {
    with_timeout(STATEMENT_TIMEOUT, "begin", admin.session.batch_execute("BEGIN")).await?;
    let act_id = begin_batch(admin, act, stream, done).await?;
    let (change, later) = match act.verb {
        // One that had been given up may be from when the stream was divided otherwise, and its time may lie ahead.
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
    let (meant, stream_at) = (meant(admin, act, done.record, &mut values), values.add(stream.to_owned()));
    let sql = format!(
        "WITH piece AS MATERIALIZED (SELECT h.id, h.replay, {later} AS later FROM {0}.held h WHERE h.stream = {stream_at} AND (h.id, h.replay) > ({1}, {2}) AND {meant} \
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
        with_timeout(STATEMENT_TIMEOUT, "roll back", admin.session.batch_execute("ROLLBACK")).await?; // no record of nothing
        return Ok(None);
    };
    let changed: i64 = row.get(2);
    commit_batch(admin, stream, act_id, changed, done).await?;
    Ok((changed.unsigned_abs() == PIECE as u64).then(|| (row.get(0), row.get(1))))
}

/// The selected events of a piece of the outbox.
async fn published(
    admin: &AdminSession,
    act: &Act,
    (above, up_to): (i64, i64),
    (from, to): (&str, &str),
) -> Result<Vec<ReplayEvent>, SourceError> {
    let (mut values, streams) = (Parameters::default(), [from.to_owned(), to.to_owned()]);
    let seen = admin.event_states_sql(&act.selection, above, up_to, &streams, &mut values);
    // Of the stream that they go to last.
    let sql = format!(
        "SELECT id, aggregate_type, aggregate_id, state FROM ({seen}) e ORDER BY id, stream = {}",
        values.add(to.to_owned())
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "find the events", admin.session.query(&sql, &values.all())).await?;
    let through = |found: &ReplayEvent| FINISHED_STATES.contains(&found.state.as_str());
    let mut all: Vec<ReplayEvent> = Vec::with_capacity(rows.len());
    for row in &rows {
        let found = replay_event(row);
        match all.last_mut().filter(|last| last.id == found.id) {
            Some(last) if through(last) && !through(&found) => *last = found,
            Some(_) => {}
            None => all.push(found),
        }
    }
    Ok(all)
}

/// Has the events of a piece sent that are meant. They are read in the same transaction: till it ends nobody empties
/// the bins that they are in.
async fn replay(
    admin: &AdminSession,
    act: &Act,
    piece: (i64, i64),
    (from, to): (&str, &str),
    done: &mut Done,
) -> Result<(), SourceError> {
    with_timeout(STATEMENT_TIMEOUT, "begin", admin.session.batch_execute("BEGIN")).await?;
    let (mut found, states) = (published(admin, act, piece, (from, to)).await?, act.states());
    found.retain(|found| states.contains(&found.state));
    if found.is_empty() {
        return with_timeout(STATEMENT_TIMEOUT, "roll back", admin.session.batch_execute("ROLLBACK")).await;
    }
    let act_id = begin_batch(admin, act, to, done).await?;
    let events = queue_replays(admin, act, &found, to, act_id, done).await?;
    commit_batch(admin, to, act_id, events, done).await
}
