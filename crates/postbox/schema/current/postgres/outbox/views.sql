-- What operators query: the views `lag` and `held_event`, and the function trace(). All work while no relay runs.

-- Counts the events that a shard's cursor has not passed. The first four arguments are columns of `cursor`. Each of the
-- three scans stops after about 10,000 events of the stream.
--
--   events    the number of events found
--   all_seen  false if a scan reached its limit
--   oldest    the earliest time at which one of these events could have been sent
--
-- The settings fix the plan, because statistics that were gathered on an empty outbox mislead the planner.
CREATE FUNCTION {schema}.pending(
  since        pg_snapshot,
  until        pg_snapshot,
  last_id      bigint,
  generation   integer,
  shard        integer,
  shards       integer,
  OUT events   bigint,
  OUT all_seen boolean,
  OUT oldest   timestamptz
)
LANGUAGE sql STABLE
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET plan_cache_mode = force_generic_plan
BEGIN ATOMIC
  -- The events of transactions that are newer than the cursor's last snapshot.
  WITH young AS (
    SELECT o.created_at, o.available_at
    FROM {schema}.outbox o
    WHERE o.txid >= pg_snapshot_xmax(coalesce(until, since))
      AND o.bin >= 6 * generation
      AND {schema}.slot(o.aggregate_type, o.aggregate_id) % shards = shard
    ORDER BY o.txid, o.id
    LIMIT 10000 / shards + 1
  ),

  -- The events of transactions that were in progress in that snapshot.
  late AS (
    SELECT r.*
    FROM pg_snapshot_xip(coalesce(until, since)) x
    CROSS JOIN LATERAL (
      SELECT o.created_at, o.available_at
      FROM {schema}.outbox o
      WHERE o.txid >= x AND o.txid <= x
        AND o.bin >= 6 * generation
        AND {schema}.slot(o.aggregate_type, o.aggregate_id) % shards = shard
      ORDER BY o.txid, o.id
      LIMIT 10000 / shards + 1
    ) r
    LIMIT 10000 / shards + 1
  ),

  -- The candidates for the rest of the open window.
  page AS (
    SELECT o.*
    FROM {schema}.outbox o
    WHERE until IS NOT NULL AND o.id > last_id AND o.bin >= 6 * generation
    ORDER BY o.id
    LIMIT 10001
  ),

  pending AS (
    SELECT *
    FROM young
    UNION ALL
    SELECT *
    FROM late
    UNION ALL
    SELECT created_at, available_at
    FROM page
    WHERE NOT pg_visible_in_snapshot(txid, since)
      AND pg_visible_in_snapshot(txid, until)
      AND {schema}.slot(aggregate_type, aggregate_id) % shards = shard
  )

  SELECT
    count(*),
    greatest((SELECT count(*) FROM young), (SELECT count(*) FROM late)) <= 10000 / shards
      AND (SELECT count(*) FROM page) <= 10000,
    min(greatest(created_at, available_at))
  FROM pending;
END;

-- The backlog, with one row per stream and shard.
CREATE VIEW {schema}.lag AS
SELECT
  l.stream,
  l.shard,
  CASE WHEN l.until > clock_timestamp() THEN l.owner END AS owner,
  greatest(a.oldest_pending, h.oldest_held) AS oldest_unpublished,   -- excludes dead events; see oldest_dead
  CASE
    WHEN p.all_seen THEN p.events
    -- A backlog that is too large to count is estimated from the ids.
    ELSE greatest(p.events, (
      SELECT (o.id - CASE WHEN c.until IS NULL THEN coalesce(c.max_id, 0) ELSE c.last_id END) / l.shards
      FROM {schema}.outbox o
      ORDER BY o.id DESC
      LIMIT 1))
  END AS pending,
  NOT p.all_seen AS pending_is_estimate,
  h.retry,
  h.waiting,
  t.delayed,
  h.dead,
  t.replay,
  h.oldest_held,
  h.oldest_dead,
  clock_timestamp() - c.at AS last_settled,
  clock_timestamp() - b.at AS oldest_bin,       -- the time since the cursor passed the oldest retained event
  -- The stream's error, or else that of the event that failed last.
  coalesce(l.error, 'retention: ' || l.retention_error, e.error) AS last_error,
  a.oldest_pending                              -- excludes failed events, and those that wait behind them
FROM {schema}.lease l

-- c: the shard's position.
LEFT JOIN LATERAL (
  SELECT *
  FROM {schema}.cursor c
  WHERE c.stream = l.stream AND c.shard = l.shard
  ORDER BY c.seq DESC
  LIMIT 1
) c ON true

-- p: the events after that position. Without a cursor, the snapshot is one in which nothing is visible.
CROSS JOIN LATERAL {schema}.pending(
  coalesce(c.since, '1:1:'), c.until, coalesce(c.last_id, 0), coalesce(c.generation, 0), l.shard, l.shards
) p

-- h: failed events, and those that wait behind them. The age of a replay counts from when it was queued.
CROSS JOIN LATERAL (
  SELECT
    count(*) FILTER (WHERE state = 'retry') AS retry,
    count(*) FILTER (WHERE state = 'waiting') AS waiting,
    count(*) FILTER (WHERE state = 'dead') AS dead,
    clock_timestamp() - min(since) FILTER (WHERE state IN ('retry', 'waiting')) AS oldest_held,
    clock_timestamp() - min(since) FILTER (WHERE state = 'dead') AS oldest_dead
  FROM (
    SELECT
      stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state, attempts,
      failing, due_at, error, relay, sent_at, held_at, changed_at, replay, act,
      CASE WHEN replay = 0 THEN event_created_at ELSE held_at END AS since
    FROM {schema}.held
  ) h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'waiting', 'dead')
) h

-- t: events that wait for their time. There may be a million, so this query needs only the index held_due.
CROSS JOIN LATERAL (
  SELECT
    count(*) FILTER (WHERE state = 'delayed') AS delayed,
    count(*) FILTER (WHERE state = 'replay') AS replay,
    clock_timestamp() - min(due_at) FILTER (WHERE state = 'delayed' AND due_at < clock_timestamp()) AS oldest_due
  FROM {schema}.held h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'delayed', 'replay')
) t

-- b: the checkpoint that passed the oldest retained event. A writer can set created_at, so that column is not used.
LEFT JOIN LATERAL (
  SELECT p.at
  FROM (
    SELECT CASE WHEN bin < 6 * c.generation THEN '0'::xid8 ELSE txid END AS txid
    FROM {schema}.outbox
    WHERE bin >= 0
    ORDER BY id
    LIMIT 1
  ) o
  CROSS JOIN LATERAL (
    SELECT at
    FROM {schema}.cursor p
    WHERE p.stream = l.stream AND p.shard = l.shard AND p.generation = c.generation
      AND p.xid > o.txid
      AND pg_visible_in_snapshot(o.txid, p.since)
    ORDER BY p.xid
    LIMIT 1
  ) p
) b ON true

-- e: the latest error of a held event.
LEFT JOIN LATERAL (
  SELECT error
  FROM {schema}.held h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'waiting', 'dead') AND error IS NOT NULL
  ORDER BY changed_at DESC
  LIMIT 1
) e ON true

-- a: how long the oldest pending or delayed event has been due.
CROSS JOIN LATERAL (
  SELECT greatest(
    CASE
      WHEN p.oldest IS NOT NULL THEN greatest(clock_timestamp() - least(p.oldest, clock_timestamp()), interval '0')
    END,
    t.oldest_due) AS oldest_pending
) a;

-- The events that have failed, wait, or are delayed or discarded. The comment on the table `held` explains the states.
CREATE VIEW {schema}.held_event AS
SELECT
  stream,
  event_id,
  aggregate_type,
  aggregate_id,
  event_type,
  CASE WHEN replay = 0 THEN 'first' WHEN replay > 0 THEN 'replay' ELSE 'dead_letter' END AS delivery,
  state,
  attempts,
  due_at,
  error,

  -- The stream's policy `dead` when the event died. Release 0.6.0 and earlier ones did not record it.
  CASE
    WHEN state = 'dead' AND failing = interval '800000 hours' THEN 'skip'
    WHEN state = 'dead' AND failing = interval '800001 hours' THEN 'block'
  END AS died_under,

  -- Sending the event has crashed relays, so its dead letter has no content.
  (state = 'dead' AND error LIKE 'the relay ended%') IS TRUE AS is_poison
FROM {schema}.held
WHERE state <> 'done';

-- An event's delivery state, with one row per stream and one more per replay. If no relay has ever run, the only row
-- has no stream. If the event is not in the outbox, there is no row.
--
-- The event had been handed to the sink by sent_at, and its delivery was recorded at published_at.
CREATE FUNCTION {schema}.trace(event_id uuid)
RETURNS TABLE (
  stream       text,
  shard        smallint,
  state        text,
  written_at   timestamptz,
  sent_at      timestamptz,
  published_at timestamptz,
  relay        text,
  attempts     integer,
  error        text,
  operator     text
)
LANGUAGE sql STABLE
BEGIN ATOMIC
  -- The held row h decides if there is one, and otherwise the checkpoint c.
  SELECT
    l.stream,
    l.shard,
    CASE                                                               -- state
      WHEN h.state = 'done' THEN 'published'
      WHEN h.state IS NOT NULL THEN h.state
      WHEN c.epoch < 0 THEN 'skipped'
      WHEN c.at IS NOT NULL THEN 'published'
      -- The stream began after a rebase, in a later generation than the event's.
      WHEN (
        SELECT b.epoch < 0 AND b.generation > o.bin / 6
        FROM {schema}.cursor b
        WHERE b.stream = l.stream AND b.shard = 0
        ORDER BY b.seq
        LIMIT 1
      ) THEN 'skipped'
      ELSE 'pending'
    END,
    o.created_at,                                                      -- written_at
    CASE WHEN h.state IS NULL THEN c.sent_at ELSE h.sent_at END,       -- sent_at
    CASE                                                               -- published_at
      WHEN h.state = 'done' THEN h.changed_at
      WHEN h.state IS NULL AND c.epoch >= 0 THEN c.at
    END,
    CASE WHEN h.state IS NULL THEN c.relay ELSE h.relay END,           -- relay
    CASE                                                               -- attempts
      WHEN h.state = 'done' THEN h.attempts + 1
      WHEN h.state IS NOT NULL THEN h.attempts
      WHEN c.epoch >= 0 THEN 1
      ELSE 0
    END,
    CASE WHEN h.state <> 'done' THEN h.error END,                      -- error
    a.verb || ' by ' || a.who || coalesce(': ' || a.why, '')           -- operator: the last admin operation
  FROM {schema}.outbox o
  LEFT JOIN {schema}.lease l ON {schema}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard

  -- again: the first delivery, and each replay.
  LEFT JOIN LATERAL (
    SELECT 0::bigint AS replay
    UNION
    SELECT r.replay
    FROM {schema}.held r
    WHERE r.stream = l.stream AND r.id = o.id AND r.replay > 0
  ) again ON true
  LEFT JOIN {schema}.held h ON h.stream = l.stream AND h.id = o.id AND h.replay = again.replay
  LEFT JOIN {schema}.act a ON a.id = h.act

  -- c: the first checkpoint that passed the event, under any number of shards that the stream has had. Either the
  -- event's transaction is visible in `since`, or the open window was paged as far as the event's id.
  LEFT JOIN LATERAL (
    SELECT p.*
    FROM unnest(l.former || l.shards) n
    CROSS JOIN LATERAL (
      SELECT c.at, c.sent_at, c.relay, c.epoch
      FROM {schema}.cursor c
      WHERE c.stream = l.stream
        AND c.shard = {schema}.slot(o.aggregate_type, o.aggregate_id) % n
        AND c.shards = n
        AND c.generation = o.bin / 6
        AND c.xid > o.txid
        AND o.bin >= 0
        AND (pg_visible_in_snapshot(o.txid, c.since) OR pg_visible_in_snapshot(o.txid, c.until) AND o.id <= c.last_id)
      ORDER BY c.xid
      LIMIT 1
    ) p
    ORDER BY p.at
    LIMIT 1
  ) c ON true

  -- An event in outbox_kept appears only for the streams that hold it.
  WHERE o.event_id = trace.event_id AND (o.bin >= 0 OR h.state IS NOT NULL)
  ORDER BY o.id, l.stream, again.replay;
END;
