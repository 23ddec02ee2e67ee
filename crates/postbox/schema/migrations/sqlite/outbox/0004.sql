-- compatible-from: 2
-- Gives a retention error a column of its own, and adds a view of the held events. Relays that do not know the column leave
-- it alone.
ALTER TABLE "postbox_lease" ADD COLUMN retention_error TEXT;

DROP VIEW IF EXISTS "postbox_lag";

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
