-- Dialect: SQLite
-- Run this script inside a transaction. It neither begins nor commits one.
CREATE TABLE IF NOT EXISTS "postbox_migration" (part TEXT NOT NULL, version INTEGER NOT NULL, checksum TEXT NOT NULL, at INTEGER NOT NULL, PRIMARY KEY (part, version)) STRICT;
-- postbox on SQLite, version 1. Runs as it stands in the sqlite3 shell (3.38 or later); another table prefix takes the
-- place of "postbox_ everywhere. Times are milliseconds since 1970-01-01 UTC; the views show them as text.

-- The events. Insert only: INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type, payload) VALUES (...);
-- SQLite has one writer at a time, so the order of ids is the order of commits. No text may have a zero byte: GLOB, length
-- and json_valid stop there, so nobody would have looked at the rest. printf('%s', ..) stops there too, and is quicker than
-- instr where texts are long: a payload that differs from its copy has one.
CREATE TABLE "postbox_outbox" (
  id             INTEGER PRIMARY KEY AUTOINCREMENT          -- AUTOINCREMENT: an id is never used twice, also after retention
                 -- Streams begin behind 0, and after the greatest number there is no next one: half of them stay free.
                 CONSTRAINT "leave the column id out, the database gives it" CHECK (id BETWEEN 1 AND 4611686018427387903),
  event_id       TEXT    NOT NULL UNIQUE COLLATE NOCASE     -- made by the domain, or here (UUID version 7); never by the relay
                 DEFAULT (substr(printf('%012x', CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)), 1, 8)
                       || '-' || substr(printf('%012x', CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)), 9)
                       || '-7' || substr(lower(hex(randomblob(2))), 2)
                       || '-' || substr('89ab', 1 + (random() & 3), 1) || substr(lower(hex(randomblob(2))), 2)
                       || '-' || lower(hex(randomblob(6))))
                 CONSTRAINT "event_id is a UUID" CHECK (event_id GLOB '????????-????-????-????-????????????'
                    AND length(replace(event_id, '-', '')) = 32 AND replace(event_id, '-', '') NOT GLOB '*[^0-9a-fA-F]*'
                    AND instr(event_id, char(0)) = 0),
  aggregate_type TEXT    NOT NULL CONSTRAINT "aggregate_type is not empty" CHECK (aggregate_type <> ''),
  aggregate_id   TEXT    NOT NULL,
  aggregate_seq  INTEGER,                                   -- the aggregate's version, where the service has one
  event_type     TEXT    NOT NULL CONSTRAINT "event_type is not empty" CHECK (event_type <> ''),
  schema_version INTEGER NOT NULL DEFAULT 1 CHECK (schema_version BETWEEN 0 AND 2147483647),
  -- Times stand before the payload: what is behind a large one is found by reading all of it.
  available_at   INTEGER                                    -- not before
                 CONSTRAINT "available_at is in milliseconds" CHECK (available_at BETWEEN 1000000000000 AND 99999999999999),
  created_at     INTEGER NOT NULL DEFAULT (max(1000000000000, CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)))   -- a clock may begin in 1970
                 CONSTRAINT "created_at is in milliseconds" CHECK (created_at BETWEEN 1000000000000 AND 99999999999999),
  payload        TEXT                                       -- JSON, sent byte for byte as it was written
                 CONSTRAINT "payload is JSON" CHECK (payload IS NULL OR json_valid(payload) AND payload = printf('%s', payload)),
  payload_binary BLOB,                                      -- anything else; both null: a tombstone
  content_type   TEXT    NOT NULL DEFAULT 'application/json',
  headers        TEXT    NOT NULL DEFAULT '{}'
                 CONSTRAINT "headers are a JSON object" CHECK (CASE WHEN json_valid(headers)
                    THEN json_type(headers) = 'object' AND instr(headers, char(0)) = 0 ELSE 0 END),
  destination    TEXT                                       -- overrides the configured route, unless that maps it
                 CONSTRAINT "destination is not empty" CHECK (destination <> ''),
  CONSTRAINT "texts have no zero byte" CHECK (instr(aggregate_type || aggregate_id || event_type || content_type || coalesce(destination, ''), char(0)) = 0),
  CONSTRAINT "one of payload and payload_binary" CHECK (payload IS NULL OR payload_binary IS NULL)
) STRICT;

-- The numbers of each aggregate's events. The next one is drawn by
--   INSERT INTO postbox_sequence (aggregate_type, aggregate_id, drawn) VALUES (?, ?, 1)
--   ON CONFLICT DO UPDATE SET drawn = max(drawn, published) + 1 RETURNING drawn
CREATE TABLE "postbox_sequence" (
  aggregate_type TEXT    NOT NULL,
  aggregate_id   TEXT    NOT NULL,
  drawn          INTEGER NOT NULL DEFAULT 0,
  published      INTEGER NOT NULL DEFAULT 0,                -- with an event
  PRIMARY KEY (aggregate_type, aggregate_id)
) STRICT, WITHOUT ROWID;
CREATE TRIGGER "postbox_outbox_seq" AFTER INSERT ON "postbox_outbox" WHEN NEW.aggregate_seq IS NOT NULL BEGIN
  SELECT RAISE(ABORT, 'outbox: the aggregate has had an event with this aggregate_seq or a greater one') FROM "postbox_sequence" s
  WHERE s.aggregate_type = NEW.aggregate_type AND s.aggregate_id = NEW.aggregate_id AND s.published >= NEW.aggregate_seq;
  INSERT INTO "postbox_sequence" (aggregate_type, aggregate_id, published) VALUES (NEW.aggregate_type, NEW.aggregate_id, NEW.aggregate_seq)
  ON CONFLICT DO UPDATE SET published = excluded.published;
END;

-- How far each stream has got: a row per settled move, thinned to one a second after five minutes. The newest has the
-- greatest last_id; the first that has reached an event's id tells when that event was passed, and by whom.
CREATE TABLE "postbox_cursor" (
  stream  TEXT    NOT NULL,
  last_id INTEGER NOT NULL,                                 -- all events up to here are published or held
  epoch   INTEGER NOT NULL,                                 -- -1: the stream began here, and nothing before it was sent
  relay   TEXT    NOT NULL,
  sent_at INTEGER,                                          -- by then all that was sent of what is passed had been handed to the sink
  at      INTEGER NOT NULL,
  PRIMARY KEY (stream, last_id)
) STRICT, WITHOUT ROWID;
CREATE INDEX "postbox_cursor_at" ON "postbox_cursor" (stream, at);

-- Which relay works for a stream. Nothing is recorded under an epoch that is not the newest.
CREATE TABLE "postbox_lease" (
  stream TEXT    NOT NULL PRIMARY KEY,
  epoch  INTEGER NOT NULL,
  owner  TEXT,                                              -- null: given back
  until  INTEGER,                                           -- without an owner: a relay lives that has the stream, which halts
  lasts  INTEGER NOT NULL,                                  -- from one renewal on
  error  TEXT,                                              -- what kept its holder from sending, when it looked last
  acts   INTEGER NOT NULL DEFAULT 0,                        -- the newest act on this stream: its relay reads the held rows anew
  named  INTEGER NOT NULL DEFAULT 0,                        -- a configuration named the place where its events go: who has none does not print them
  archives INTEGER NOT NULL DEFAULT 0,                      -- its relay archives what retention removes: who does not removes nothing
  crashes INTEGER NOT NULL DEFAULT 0,                       -- relays in a row that ended without giving it back
  hand    TEXT,                                             -- after two of them: the event (id/replay) that its holder has alone in hand
  suspect TEXT,                                             -- the one that was so at the last of them
  alone   INTEGER NOT NULL DEFAULT 0                        -- at so many of them in a row: at three it is dead
) STRICT, WITHOUT ROWID;

-- What operators did with events (`postbox events`), who and why: a row for each piece of a command, done in one transaction.
CREATE TABLE "postbox_act" (
  id        INTEGER PRIMARY KEY AUTOINCREMENT,
  request   INTEGER,                                        -- the first act of the same command; null: this one is it
  stream    TEXT    NOT NULL,
  verb      TEXT    NOT NULL CHECK (verb IN ('retry', 'discard', 'replay')),
  selection TEXT    NOT NULL,                               -- which events, as it was asked for
  events    INTEGER NOT NULL DEFAULT 0,
  who       TEXT    NOT NULL,
  why       TEXT,
  at        INTEGER NOT NULL DEFAULT (CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER))
) STRICT;

-- Events that the cursor has passed and that were not published then, and those to be sent once more.
CREATE TABLE "postbox_held" (
  stream   TEXT    NOT NULL,
  id       INTEGER NOT NULL,                                -- of the outbox
  key      INTEGER NOT NULL,                                -- hash of the aggregate, in which order is kept
  state    TEXT    NOT NULL CHECK (state IN ('retry', 'waiting', 'delayed', 'dead', 'replay', 'discarded', 'done')),
  attempts INTEGER NOT NULL,
  failing  INTEGER NOT NULL DEFAULT 0,                      -- its pauses between them, in milliseconds: no outage is in it
  due_at   INTEGER,
  error    TEXT,
  relay    TEXT    NOT NULL,
  sent_at  INTEGER,                                         -- by then it had been handed to the sink; null: never, or without an answer
  at       INTEGER NOT NULL,                                -- of the last change
  replay   INTEGER NOT NULL DEFAULT 0,                      -- the request that sends it once more; 0: its first delivery; below: tells that it is dead
  act      INTEGER NOT NULL DEFAULT 0,                      -- the last one that changed the row; what a relay says that does not know it is no news
  PRIMARY KEY (stream, id, replay),
  CHECK ((due_at IS NOT NULL) = (state IN ('retry', 'delayed', 'replay')))
) STRICT, WITHOUT ROWID;
CREATE INDEX "postbox_held_state" ON "postbox_held" (stream, state, key, id);
CREATE INDEX "postbox_held_due" ON "postbox_held" (stream, due_at) WHERE due_at IS NOT NULL;

-- An event under an id that a relay has passed would never be sent: refused where it is written.
CREATE TRIGGER "postbox_outbox_append" AFTER INSERT ON "postbox_outbox"
WHEN NEW.id < (SELECT max(id) FROM "postbox_outbox")
  OR EXISTS (SELECT 1 FROM "postbox_lease" l
             WHERE NEW.id <= (SELECT max(c.last_id) FROM "postbox_cursor" c WHERE c.stream = l.stream))
BEGIN
  SELECT RAISE(ABORT, 'outbox: leave the column id out of the INSERT; the database gives it, in the order of commits');
END;

-- SELECT * FROM postbox_lag: how each stream is doing; ages in seconds.
CREATE VIEW "postbox_lag" AS
WITH clock AS (SELECT CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER) AS now),
passed AS (
  SELECT l.stream, l.error, CASE WHEN l.until > now THEN l.owner END AS owner, now,
    coalesce((SELECT max(c.last_id) FROM "postbox_cursor" c WHERE c.stream = l.stream), 0) AS last_id
  FROM "postbox_lease" l, clock)
SELECT stream, owner, nullif(max(coalesce(oldest_new, -1), coalesce(oldest_held, -1), coalesce(oldest_due, -1)), -1) AS oldest_unpublished,   -- the dead have their own
  pending, retry, waiting, delayed, dead, replay, oldest_held, oldest_dead, last_settled, last_error,
  nullif(max(coalesce(oldest_new, -1), coalesce(oldest_due, -1)), -1) AS oldest_pending   -- without what failed and what waits behind it
FROM (SELECT stream, owner,
  max(now - (SELECT min(t) FROM (SELECT max(o.created_at, coalesce(o.available_at, 0)) AS t FROM "postbox_outbox" o
    WHERE o.id > p.last_id ORDER BY o.id LIMIT 10000)), 0) / 1000.0 AS oldest_new,            -- of the next 10,000
  max(coalesce((SELECT max(o.id) FROM "postbox_outbox" o), 0) - last_id, 0) AS pending,
  (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'retry') AS retry,
  (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'waiting') AS waiting,
  (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'delayed') AS delayed,
  (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'dead') AS dead,
  (SELECT count(*) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'replay') AS replay,
  max(now - (SELECT min(coalesce(a.at, o.created_at)) FROM "postbox_held" h JOIN "postbox_outbox" o ON o.id = h.id LEFT JOIN "postbox_act" a ON a.id = h.replay
    WHERE h.stream = p.stream AND h.state IN ('retry', 'waiting')), 0) / 1000.0 AS oldest_held,
  max(now - (SELECT min(coalesce(a.at, o.created_at)) FROM "postbox_held" h JOIN "postbox_outbox" o ON o.id = h.id LEFT JOIN "postbox_act" a ON a.id = h.replay
    WHERE h.stream = p.stream AND h.state = 'dead'), 0) / 1000.0 AS oldest_dead,
  (now - (SELECT min(h.due_at) FROM "postbox_held" h WHERE h.stream = p.stream AND h.state = 'delayed' AND h.due_at < now)) / 1000.0 AS oldest_due,
  (now - (SELECT c.at FROM "postbox_cursor" c WHERE c.stream = p.stream AND c.last_id = p.last_id)) / 1000.0 AS last_settled,
  coalesce(p.error, (SELECT h.error FROM "postbox_held" h WHERE h.stream = p.stream AND h.state NOT IN ('done', 'discarded') AND h.error IS NOT NULL
    ORDER BY h.at DESC LIMIT 1)) AS last_error              -- of the stream as a whole, or of the event that failed last
FROM passed p);

-- SELECT * FROM postbox_trace WHERE event_id = '...': what became of an event, per stream, and a row
-- more for each time that an operator had it sent once more.
CREATE VIEW "postbox_trace" AS
SELECT o.event_id, l.stream,
  CASE WHEN h.state = 'done' THEN 'published' WHEN h.state IS NOT NULL THEN h.state
       WHEN c.epoch < 0 THEN 'skipped' WHEN c.last_id IS NOT NULL THEN 'published' ELSE 'pending' END AS state,
  strftime('%Y-%m-%dT%H:%M:%fZ', o.created_at / 1000.0, 'unixepoch') AS written_at,
  strftime('%Y-%m-%dT%H:%M:%fZ', CASE WHEN h.state IS NULL THEN c.sent_at ELSE h.sent_at END / 1000.0, 'unixepoch') AS sent_at,
  strftime('%Y-%m-%dT%H:%M:%fZ', CASE WHEN h.state = 'done' THEN h.at WHEN h.state IS NULL AND c.epoch >= 0 THEN c.at END / 1000.0, 'unixepoch') AS published_at,
  CASE WHEN h.state IS NULL THEN c.relay ELSE nullif(h.relay, '') END AS relay,
  CASE WHEN h.state = 'done' THEN h.attempts + 1 WHEN h.state IS NOT NULL THEN h.attempts WHEN c.epoch >= 0 THEN 1 ELSE 0 END AS attempts,
  CASE WHEN h.state <> 'done' THEN h.error END AS error,
  a.verb || ' by ' || a.who || coalesce(': ' || a.why, '') AS operator,       -- the last thing that was done with it by hand
  n.replay, o.id, o.aggregate_type, o.aggregate_id, o.event_type
FROM "postbox_outbox" o LEFT JOIN "postbox_lease" l ON true   -- stream is null as long as no relay has ever run
JOIN (SELECT 0 AS replay UNION ALL SELECT id FROM "postbox_act" WHERE verb = 'replay' AND request IS NULL) n
LEFT JOIN "postbox_held" h ON h.stream = l.stream AND h.id = o.id AND h.replay = n.replay
LEFT JOIN "postbox_act" a ON a.id = h.act
LEFT JOIN "postbox_cursor" c ON c.stream = l.stream
  AND c.last_id = (SELECT min(n.last_id) FROM "postbox_cursor" n WHERE n.stream = l.stream AND n.last_id >= o.id)
WHERE n.replay = 0 OR h.id IS NOT NULL;

INSERT INTO "postbox_migration" (part, version, checksum, at) VALUES ('outbox', 1, 'de00c92e52439931', CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER));
-- compatible-from: 2
-- Lets operators pause a stream, and keeps the recent failures of each held event. A relay that does not know this
-- version would ignore a pause, so it must not run on it.

-- A stream is paused if its newest row has the verb 'pause'. The ids come from the sequence of postbox_act.
CREATE TABLE "postbox_pause" (
  id     INTEGER PRIMARY KEY,
  stream TEXT    NOT NULL,
  verb   TEXT    NOT NULL CHECK (verb IN ('pause', 'resume')),
  who    TEXT    NOT NULL,
  why    TEXT,
  at     INTEGER NOT NULL
) STRICT;

-- Each failure appends a line break and a JSON object. The last 8,000 characters are kept.
ALTER TABLE "postbox_held" ADD COLUMN history TEXT;

CREATE TRIGGER "postbox_held_first_failure" AFTER INSERT ON "postbox_held"
WHEN NEW.state IN ('retry', 'dead') AND NEW.error IS NOT NULL AND NEW.history IS NULL
BEGIN
  UPDATE "postbox_held" SET history = char(10)
    || json_object('at', at * 1000, 'attempts', attempts, 'state', state, 'relay', relay, 'error', substr(error, 1, 300))
  WHERE stream = NEW.stream AND id = NEW.id AND replay = NEW.replay;
END;

CREATE TRIGGER "postbox_held_next_failure" AFTER UPDATE OF state, attempts, error ON "postbox_held"
WHEN NEW.state IN ('retry', 'dead') AND NEW.error IS NOT NULL
  AND (NEW.state, NEW.attempts, NEW.error) IS NOT (OLD.state, OLD.attempts, OLD.error)
BEGIN
  UPDATE "postbox_held" SET history = substr(coalesce(history, '') || char(10)
    || json_object('at', at * 1000, 'attempts', attempts, 'state', state, 'relay', relay, 'error', substr(error, 1, 300)), -8000)
  WHERE stream = NEW.stream AND id = NEW.id AND replay = NEW.replay;
END;

ALTER TABLE "postbox_migration" ADD COLUMN compatible_from INTEGER;
INSERT INTO "postbox_migration" (part, version, checksum, at, compatible_from) VALUES ('outbox', 2, '5092d0782b3aad2c', CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER), 2);
-- compatible-from: 2
-- Lets the relays of a stream compare their destinations. Relays that do not know this column leave it alone.
ALTER TABLE "postbox_lease" ADD COLUMN destinations TEXT;

INSERT INTO "postbox_migration" (part, version, checksum, at, compatible_from) VALUES ('outbox', 3, 'f3380c529cfc64ab', CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER), 2);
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

INSERT INTO "postbox_migration" (part, version, checksum, at, compatible_from) VALUES ('outbox', 4, '1773e11029b6e4be', CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER), 2);
