-- The views for operators. They work even while no relay runs.

-- Each stream's backlog. An age is in seconds, and is null if there is no such event.
CREATE VIEW "postbox_lag" AS
WITH clock AS (
  SELECT CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER) AS now
),
passed AS (
  SELECT l.stream,
    coalesce(l.error, 'retention: ' || l.retention_error) AS error,
    CASE WHEN l.until > now THEN l.owner END AS owner,
    now,
    coalesce((
      SELECT max(c.last_id)
      FROM "postbox_cursor" c
      WHERE c.stream = l.stream
    ), 0) AS last_id
  FROM "postbox_lease" l, clock
)
SELECT stream,
  owner,

  -- This leaves out dead events, which have their own age. max() is null if any argument is, so -1 stands for null.
  nullif(max(coalesce(oldest_new, -1), coalesce(oldest_held, -1), coalesce(oldest_due, -1)), -1) AS oldest_unpublished,

  pending, retry, waiting, delayed, dead, replay,
  oldest_held, oldest_dead, last_settled, last_error,

  -- This also leaves out failed events, and those that wait behind them.
  nullif(max(coalesce(oldest_new, -1), coalesce(oldest_due, -1)), -1) AS oldest_pending
FROM (
  SELECT stream,
    owner,

    -- Only the next 10,000 events are read, so that a large backlog does not slow down the view.
    max(now - (
      SELECT min(t)
      FROM (
        SELECT max(o.created_at, coalesce(o.available_at, 0)) AS t
        FROM "postbox_outbox" o
        WHERE o.id > p.last_id
        ORDER BY o.id
        LIMIT 10000
      )
    ), 0) / 1000.0 AS oldest_new,

    max(coalesce((SELECT max(o.id) FROM "postbox_outbox" o), 0) - last_id, 0) AS pending,

    (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'retry') AS retry,
    (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'waiting') AS waiting,
    (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'delayed') AS delayed,
    (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'dead') AS dead,
    (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'replay') AS replay,

    -- The age of a replay counts from the operator's command.
    max(now - (
      SELECT min(coalesce(a.at, o.created_at))
      FROM "postbox_held" h
      JOIN "postbox_outbox" o ON o.id = h.id
      LEFT JOIN "postbox_act" a ON a.id = h.replay
      WHERE h.stream = p.stream AND h.state IN ('retry', 'waiting')
    ), 0) / 1000.0 AS oldest_held,

    max(now - (
      SELECT min(coalesce(a.at, o.created_at))
      FROM "postbox_held" h
      JOIN "postbox_outbox" o ON o.id = h.id
      LEFT JOIN "postbox_act" a ON a.id = h.replay
      WHERE h.stream = p.stream AND h.state = 'dead'
    ), 0) / 1000.0 AS oldest_dead,

    (now - (
      SELECT min(h.due_at)
      FROM "postbox_held" h
      WHERE h.stream = p.stream AND h.state = 'delayed' AND h.due_at < now
    )) / 1000.0 AS oldest_due,

    (now - (
      SELECT c.at
      FROM "postbox_cursor" c
      WHERE c.stream = p.stream AND c.last_id = p.last_id
    )) / 1000.0 AS last_settled,

    -- The error of the whole stream, or else that of the event that failed last.
    coalesce(p.error, (
      SELECT h.error
      FROM "postbox_held" h
      WHERE h.stream = p.stream AND h.state NOT IN ('done', 'discarded') AND h.error IS NOT NULL
      ORDER BY h.at DESC
      LIMIT 1
    )) AS last_error
  FROM passed p
);

-- The events that have failed, wait, or are delayed or discarded.
CREATE VIEW "postbox_held_event" AS
SELECT h.stream, o.event_id, o.aggregate_type, o.aggregate_id, o.event_type,
  CASE WHEN h.replay = 0 THEN 'first' WHEN h.replay > 0 THEN 'replay' ELSE 'dead_letter' END AS delivery,
  h.state,
  h.attempts,
  strftime('%Y-%m-%dT%H:%M:%fZ', h.due_at / 1000.0, 'unixepoch') AS due_at,
  h.error,

  -- The stream's policy `dead` when the event died. Release 0.6.0 and earlier ones did not record it.
  CASE
    WHEN h.state = 'dead' AND h.failing = 800000 * 3600000 THEN 'skip'
    WHEN h.state = 'dead' AND h.failing = 800001 * 3600000 THEN 'block'
  END AS died_under,

  -- Sending the event has crashed relays, so its dead letter has no content.
  h.state = 'dead' AND instr(coalesce(h.error, ''), 'the relay ended') = 1 AS is_poison
FROM "postbox_held" h
JOIN "postbox_outbox" o ON o.id = h.id
WHERE h.state <> 'done';

-- The delivery state of each event: one row per stream, and one more per replay. Times are ISO 8601 text.
--
--   SELECT * FROM postbox_trace WHERE event_id = ?
--
-- The event's held row (h) decides if there is one. Otherwise the first checkpoint that passed the event (c) does.
CREATE VIEW "postbox_trace" AS
SELECT o.event_id,
  l.stream,
  CASE
    WHEN h.state = 'done' THEN 'published'
    WHEN h.state IS NOT NULL THEN h.state
    WHEN c.epoch < 0 THEN 'skipped'
    WHEN c.last_id IS NOT NULL THEN 'published'
    ELSE 'pending'
  END AS state,
  strftime('%Y-%m-%dT%H:%M:%fZ', o.created_at / 1000.0, 'unixepoch') AS written_at,
  strftime(
    '%Y-%m-%dT%H:%M:%fZ',
    CASE WHEN h.state IS NULL THEN c.sent_at ELSE h.sent_at END / 1000.0,
    'unixepoch'
  ) AS sent_at,
  strftime(
    '%Y-%m-%dT%H:%M:%fZ',
    CASE
      WHEN h.state = 'done' THEN h.at
      WHEN h.state IS NULL AND c.epoch >= 0 THEN c.at
    END / 1000.0,
    'unixepoch'
  ) AS published_at,
  CASE WHEN h.state IS NULL THEN c.relay ELSE nullif(h.relay, '') END AS relay,
  CASE
    WHEN h.state = 'done' THEN h.attempts + 1
    WHEN h.state IS NOT NULL THEN h.attempts
    WHEN c.epoch >= 0 THEN 1
    ELSE 0
  END AS attempts,
  CASE WHEN h.state <> 'done' THEN h.error END AS error,
  a.verb || ' by ' || a.who || coalesce(': ' || a.why, '') AS operator,  -- the last admin operation on the event
  n.replay, o.id, o.aggregate_type, o.aggregate_id, o.event_type
FROM "postbox_outbox" o
LEFT JOIN "postbox_lease" l ON true  -- the stream is null until a relay has run
JOIN (
  -- The first delivery, and each replay command.
  SELECT 0 AS replay
  UNION ALL
  SELECT id
  FROM "postbox_act"
  WHERE verb = 'replay' AND request IS NULL
) n
LEFT JOIN "postbox_held" h ON h.stream = l.stream AND h.id = o.id AND h.replay = n.replay
LEFT JOIN "postbox_act" a ON a.id = h.act
LEFT JOIN "postbox_cursor" c ON c.stream = l.stream AND c.last_id = (
  SELECT min(n.last_id)
  FROM "postbox_cursor" n
  WHERE n.stream = l.stream AND n.last_id >= o.id
)
WHERE n.replay = 0 OR h.id IS NOT NULL;
