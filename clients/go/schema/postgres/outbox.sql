-- Dialect: PostgreSQL
-- Run this script inside a transaction. It neither begins nor commits one.
DO $postbox$ BEGIN -- saves the settings that this script changes
PERFORM set_config('postbox.saved_' || name, current_setting(name), true) FROM unnest('{lock_timeout,client_min_messages,standard_conforming_strings}'::text[]) name;
END $postbox$;
-- postbox, schema "postbox": outbox, version 10. One transaction, safe to run again. Run as the role that will own the schema:
--   psql -v ON_ERROR_STOP=1 -f FILE
SET LOCAL standard_conforming_strings = on;
SET LOCAL client_min_messages = warning;
SET LOCAL lock_timeout = '10s';
DO $postbox$ BEGIN
PERFORM pg_advisory_xact_lock(1885498729, hashtext('postbox'));
IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'postbox') THEN
  CREATE SCHEMA "postbox";
END IF;
IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'postbox' AND tablename = 'migration') THEN
  CREATE TABLE "postbox".migration (part text, version integer, checksum text NOT NULL,
    applied_at timestamptz NOT NULL DEFAULT now(), applied_by text NOT NULL DEFAULT current_user, PRIMARY KEY (part, version));
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 1) THEN
IF ARRAY[
  'column outbox.txid', 'column outbox.aggregate_seq', 'column outbox.id',
  'column outbox.event_id', 'column outbox.aggregate_type', 'column outbox.aggregate_id',
  'column outbox.event_type', 'column outbox.schema_version', 'column outbox.payload',
  'column outbox.payload_binary', 'column outbox.content_type', 'column outbox.headers',
  'column outbox.destination', 'column outbox.available_at', 'column outbox.created_at',
  'column outbox.bin', 'key outbox.PRIMARY', 'column cursor.seq',
  'key cursor.PRIMARY', 'column cursor.stream', 'column cursor.shard',
  'column cursor.epoch', 'column cursor.since', 'column cursor.until',
  'column cursor.last_id', 'column cursor.max_id', 'column cursor.id_floor',
  'column cursor.xid', 'column cursor.events', 'column cursor.relay',
  'column cursor.system_id', 'column cursor.database', 'column cursor.generation',
  'column cursor.sent_at', 'column cursor.at', 'column cursor.shards',
  'column lease.stream', 'column lease.shard', 'column lease.shards',
  'column lease.owner', 'column lease.epoch', 'column lease.until',
  'column lease.lasts', 'column lease.error', 'column lease.closed',
  'column lease.former', 'column lease.acts', 'column lease.named',
  'column lease.archives', 'column lease.crashes', 'column lease.hand',
  'column lease.suspect', 'column lease.alone', 'key lease.PRIMARY',
  'column relay.stream', 'column relay.owner', 'column relay.until',
  'key relay.PRIMARY', 'column act.id', 'key act.PRIMARY',
  'column act.request', 'column act.stream', 'column act.verb',
  'column act.selection', 'column act.events', 'column act.who',
  'column act.why', 'column act.at', 'column held.stream',
  'column held.id', 'column held.shard', 'column held.key',
  'column held.aggregate_type', 'column held.aggregate_id', 'column held.event_id',
  'column held.event_type', 'column held.event_created_at', 'column held.state',
  'column held.attempts', 'column held.failing', 'column held.due_at',
  'column held.error', 'column held.relay', 'column held.sent_at',
  'column held.held_at', 'column held.changed_at', 'column held.replay',
  'column held.act', 'key held.PRIMARY', 'column sequence.aggregate_type',
  'column sequence.aggregate_id', 'column sequence.drawn', 'column sequence.published',
  'key sequence.PRIMARY'
] <@ ARRAY(
SELECT 'column ' || c.relname || '.' || a.attname
FROM pg_class c
JOIN pg_attribute a ON a.attrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND c.relkind IN ('r', 'p') AND a.attnum > 0
UNION ALL
SELECT 'key ' || c.relname || '.PRIMARY'
FROM pg_class c
JOIN pg_index i ON i.indrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND i.indisunique AND i.indpred IS NULL) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
DO $names$ DECLARE taken regprocedure; BEGIN
SELECT p.oid INTO taken
FROM (VALUES
  ('commit_order_source', 'bin'), ('guard', ''), ('headers_valid', 'headers'),
  ('install_guard', ''), ('next_seq', 'aggregate_type'), ('publish', 'aggregate_type'),
  ('use_seq', 'aggregate_type'), ('wake', '')) own (name, first_parameter)
JOIN pg_catalog.pg_proc p ON p.proname = own.name
JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace AND n.nspname = 'postbox'
WHERE (coalesce(p.proargnames[1], '') = own.first_parameter) IS NOT FALSE;
IF FOUND THEN RAISE duplicate_function USING MESSAGE = format('function %s already exists', taken); END IF;
END $names$;
-- checksum: 76a7cb6e21155e77
-- The outbox as an insert-only log on PostgreSQL 14 and later. Writers insert rows and nobody ever updates one; relays
-- read what became visible between two snapshots, and record how far they got in `cursor`.
-- "postbox" stands for the quoted name of the schema. Nothing here rests on search_path: bodies are parsed when they are
-- created, or name the schema. Nothing is ever dropped.

-- ---------------------------------------------------------------------------------------------------------------------
-- Defaults of the outbox
-- ---------------------------------------------------------------------------------------------------------------------

-- For how long a published event stays at least, in seconds. `postbox migrate` replaces this function and bin() with what
-- the key source.retention says; a relay whose key says more keeps events that long.
CREATE FUNCTION "postbox".retention_seconds() RETURNS bigint LANGUAGE sql STABLE PARALLEL SAFE
RETURN 604800;

-- Which of the six bins a new event goes to: generation * 6 + period % 6. A period is a quarter of the retention: four
-- are kept, one is written, one is emptied. No event is lost when its length changes, whatever the new one and whoever
-- writes meanwhile: whether a bin may go is told by the transaction ids in it. It stands here as a number, since each
-- function called would add a tenth to the planning of an INSERT. The generation is that of the cluster: 0 in the
-- first.
CREATE FUNCTION "postbox".bin() RETURNS smallint LANGUAGE sql STABLE PARALLEL SAFE
RETURN (0 * 6 + date_part('epoch', now())::bigint / 151200 % 6)::smallint;

-- The slot of a key, 0 to 255: a shard has the keys with slot % shards = shard. Asked when events are read: as a generated
-- column it would be a third of what an INSERT costs (14 of 42 us).
CREATE FUNCTION "postbox".slot(aggregate_type text, aggregate_id text) RETURNS integer LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN (hashtextextended(aggregate_type || '/' || aggregate_id, 0) & 255)::integer;

-- A UUID of version 7 (RFC 9562): 48 bits of milliseconds, the rest random.
CREATE FUNCTION "postbox".uuid7() RETURNS uuid LANGUAGE sql VOLATILE PARALLEL SAFE
RETURN encode(set_bit(set_bit(overlay(
  uuid_send(gen_random_uuid()) PLACING substring(int8send((date_part('epoch', clock_timestamp()) * 1000)::bigint) FROM 3) FROM 1 FOR 6
), 52, 1), 53, 1), 'hex')::uuid;

-- The greatest payload that publish() takes, in bytes. Sinks take 1,000,000 unless they are told to take more, envelope and
-- headers included: 16 KiB are left for these. It is no constraint of the table, since it is the broker's limit, not the log's, and changes
-- with it: by replacing this function, without a lock.
CREATE FUNCTION "postbox".payload_max() RETURNS integer LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN 1000000 - 16384;

-- ---------------------------------------------------------------------------------------------------------------------
-- The log
-- ---------------------------------------------------------------------------------------------------------------------

CREATE TABLE "postbox".outbox (
  -- The writer's top-level transaction, also under SAVEPOINT. It stands before id, so that it is known before the id is drawn.
  txid           xid8        NOT NULL DEFAULT pg_current_xact_id(),
  aggregate_seq  bigint,                                          -- the aggregate's version, where the service has one; before id, so that next_seq() waits first
  -- CACHE 1: with more, the order of ids is not the order of row locks, and order within a key rests on that.
  id             bigint      GENERATED ALWAYS AS IDENTITY (CACHE 1),
  event_id       uuid        NOT NULL DEFAULT "postbox".uuid7(),   -- made by the domain, or here; never by a relay
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  event_type     text        NOT NULL,
  schema_version integer     NOT NULL DEFAULT 1,
  payload        json,          -- json, not jsonb: validated and queryable, yet byte for byte what was written
  payload_binary bytea,         -- Avro, Protobuf, anything; at most one of the two; both null: a tombstone
  content_type   text        NOT NULL DEFAULT 'application/json',
  headers        jsonb       NOT NULL DEFAULT '{}',               -- correlation_id, traceparent, tenant_id, ..
  destination    text,                                            -- overrides the configured route, unless that maps it
  available_at   timestamptz,                                     -- not before
  created_at     timestamptz NOT NULL DEFAULT now(),
  bin            smallint    NOT NULL DEFAULT "postbox".bin(),
  PRIMARY KEY (id, bin),        -- pages and replays read by id; some publications want a key
  CONSTRAINT outbox_names_not_empty CHECK (aggregate_type <> '' AND event_type <> '' AND destination <> ''),
  CONSTRAINT outbox_one_payload     CHECK (payload IS NULL OR payload_binary IS NULL),
  CONSTRAINT outbox_headers_object  CHECK (jsonb_typeof(headers) = 'object'),
  CONSTRAINT outbox_created_at_finite CHECK (isfinite(created_at))            -- 'infinity' cannot be reckoned with
) PARTITION BY LIST (bin);
CREATE TABLE "postbox".outbox_0 PARTITION OF "postbox".outbox FOR VALUES IN (0);
CREATE TABLE "postbox".outbox_1 PARTITION OF "postbox".outbox FOR VALUES IN (1);
CREATE TABLE "postbox".outbox_2 PARTITION OF "postbox".outbox FOR VALUES IN (2);
CREATE TABLE "postbox".outbox_3 PARTITION OF "postbox".outbox FOR VALUES IN (3);
CREATE TABLE "postbox".outbox_4 PARTITION OF "postbox".outbox FOR VALUES IN (4);
CREATE TABLE "postbox".outbox_5 PARTITION OF "postbox".outbox FOR VALUES IN (5);
-- What is still held when its bin is emptied: dead events, and those behind them. All streams have passed it, so no cursor
-- reads here; held rows find their events by id.
CREATE TABLE "postbox".outbox_kept PARTITION OF "postbox".outbox FOR VALUES IN (-1);
-- Relays read in UTF-8, and one text that cannot be told in it would fail the whole page that it is in. Other encodings
-- can hold such (byte 0x81 of WIN1252), so there a write that brings one is refused with SQLSTATE 22P05. In UTF8 nothing
-- is to be asked, and from SQL_ASCII relays read bytes.
DO $body$ BEGIN
  IF current_setting('server_encoding') NOT IN ('UTF8', 'SQL_ASCII') THEN
    EXECUTE format('ALTER TABLE %s ADD CONSTRAINT outbox_is_utf8 CHECK (octet_length(convert_to(
      concat(aggregate_type, aggregate_id, event_type, content_type, destination, headers, payload), ''UTF8'')) > 0)', $name$"postbox".outbox$name$);
  END IF;
END $body$;
CREATE INDEX outbox_poll       ON "postbox".outbox (txid, id);
CREATE INDEX outbox_event_id   ON "postbox".outbox (event_id);                 -- "was event X published, and when?"
CREATE INDEX outbox_created_at ON "postbox".outbox USING brin (created_at);    -- lists by time

-- ---------------------------------------------------------------------------------------------------------------------
-- Progress
-- ---------------------------------------------------------------------------------------------------------------------

-- Inserted only: it tells where each stream's shard stands (its newest row) and what was passed when (all rows).
CREATE TABLE "postbox".cursor (
  seq        bigint      GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  stream     text        NOT NULL,
  shard      smallint    NOT NULL,
  epoch      bigint      NOT NULL,             -- -1: the stream began here, and nothing that it sees was sent
  since      pg_snapshot NOT NULL,             -- all that it sees is passed
  until      pg_snapshot,                      -- the end of the open window, while one is paged
  last_id    bigint      NOT NULL DEFAULT 0,   -- passed inside the open window
  max_id     bigint      NOT NULL DEFAULT 0,   -- greatest id ever passed
  id_floor   bigint      NOT NULL DEFAULT 0,   -- outbox_id_seq as an EARLIER statement read it (0 unless is_called): each row with txid > xid has id > id_floor
  xid        xid8        NOT NULL DEFAULT pg_current_xact_id(),   -- of this row's own transaction: greater than the txid of all that it passed
  events     integer     NOT NULL,             -- passed by this move: published, or put into held
  relay      text        NOT NULL,
  system_id  bigint      NOT NULL,             -- of the cluster, 0 where pg_control_system() is refused
  database   oid         NOT NULL,
  generation smallint    NOT NULL,
  sent_at    timestamptz,                      -- by then all that was sent of what is passed had been handed to the sink; null: nothing was
  at         timestamptz NOT NULL DEFAULT clock_timestamp(),
  shards     smallint    NOT NULL DEFAULT 1    -- as the stream was divided then
);
CREATE INDEX cursor_newest ON "postbox".cursor (stream, shard, seq);
CREATE INDEX cursor_passed ON "postbox".cursor (stream, shard, xid);           -- trace(): the first row that passed a txid

-- Who owns a stream's shard. Few rows, updated each second or so: small pages, vacuumed at once.
CREATE TABLE "postbox".lease (
  stream text        NOT NULL,
  shard  smallint    NOT NULL,
  shards smallint    NOT NULL DEFAULT 1 CHECK (shards BETWEEN 1 AND 256),     -- a shard has the keys with slot() % shards = shard
  owner  text,
  epoch  bigint      NOT NULL DEFAULT 0,
  until  timestamptz,
  lasts  interval,              -- from one renewal on
  error  text,                  -- what kept its holder from sending, when it looked last
  closed timestamptz,           -- nobody may take it before: the stream is being divided anew
  former smallint[]  NOT NULL DEFAULT '{}',     -- into how many shards it was divided before: cursor rows of then tell of older events
  acts   bigint      NOT NULL DEFAULT 0,        -- the newest act on this stream: its relay reads the held rows anew
  named  boolean     NOT NULL DEFAULT false,    -- a configuration named the place where its events go: who has none does not print them
  archives boolean   NOT NULL DEFAULT false,    -- its relay archives what retention removes: who does not removes nothing
  crashes integer    NOT NULL DEFAULT 0,        -- relays in a row that ended without giving it back
  hand   text,                  -- after two of them: the event (id/replay) that its holder has alone in hand
  suspect text,                 -- the one that was so at the last of them
  alone  integer     NOT NULL DEFAULT 0,        -- at so many of them in a row: at three it is dead
  PRIMARY KEY (stream, shard)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 500);

-- Which relays live, so that each takes its fair share of a stream's shards.
CREATE TABLE "postbox".relay (
  stream text        NOT NULL,
  owner  text        NOT NULL,  -- as in lease
  until  timestamptz NOT NULL,  -- it lives until then, if nothing else is said
  PRIMARY KEY (stream, owner)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 500);

-- What operators did with events (`postbox events`), who and why: a row for each piece of a command, done in one transaction.
CREATE TABLE "postbox".act (
  id        bigint      GENERATED ALWAYS AS IDENTITY PRIMARY KEY,             -- drawn under the lease rows' lock: in order within a stream
  request   bigint,                            -- the first act of the same command; null: this one is it
  stream    text        NOT NULL,
  verb      text        NOT NULL CHECK (verb IN ('retry', 'discard', 'replay')),
  selection text        NOT NULL,              -- which events, as it was asked for
  events    bigint      NOT NULL DEFAULT 0,
  who       text        NOT NULL,
  why       text,
  at        timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- Events that a cursor has passed and that were not published then, and those to be sent once more. Its size is that of
-- the trouble.
CREATE TABLE "postbox".held (
  stream           text        NOT NULL,
  id               bigint      NOT NULL,       -- outbox.id
  shard            smallint    NOT NULL,
  key              bigint      NOT NULL,       -- the relay's hash of (aggregate_type, aggregate_id), as two's complement
  aggregate_type   text        NOT NULL,
  aggregate_id     text        NOT NULL,
  event_id         uuid        NOT NULL,
  event_type       text        NOT NULL,
  event_created_at timestamptz NOT NULL,
  state            text        NOT NULL CHECK (state IN ('retry', 'waiting', 'delayed', 'dead', 'replay', 'discarded', 'done')),
  attempts         integer     NOT NULL DEFAULT 0,                            -- that failed
  failing          interval    NOT NULL DEFAULT '0',                          -- its pauses between them: no outage is in it
  due_at           timestamptz,
  error            text,
  relay            text,                       -- the last one that changed it
  sent_at          timestamptz,                -- by then it had been handed to the sink; null: never, or without an answer
  held_at          timestamptz NOT NULL DEFAULT clock_timestamp(),
  changed_at       timestamptz NOT NULL DEFAULT clock_timestamp(),            -- for done: published at
  replay           bigint      NOT NULL DEFAULT 0,                            -- the request that sends it once more; 0: its first delivery; below: tells that it is dead
  act              bigint      NOT NULL DEFAULT 0,                            -- the last one that changed the row; what a relay says that does not know it is no news
  PRIMARY KEY (stream, id, replay)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_threshold = 1000,
        autovacuum_analyze_scale_factor = 0.05, autovacuum_analyze_threshold = 1000);
CREATE INDEX held_due ON "postbox".held (stream, shard, due_at, id) INCLUDE (state) WHERE state IN ('retry', 'delayed', 'replay');
CREATE INDEX held_key ON "postbox".held (stream, shard, key, id) INCLUDE (state, replay) WHERE state IN ('retry', 'waiting', 'dead');
CREATE INDEX held_dead ON "postbox".held (stream) WHERE state = 'dead';          -- asked four times a second where a stream halts

-- ---------------------------------------------------------------------------------------------------------------------
-- Waking
-- ---------------------------------------------------------------------------------------------------------------------

-- The wake lease: epoch milliseconds before which nobody needs to notify. Logged: an unlogged one can be unreadable on a standby
-- that was promoted, and then every INSERT would fail.
CREATE SEQUENCE "postbox".wake;

-- Who truncates the outbox gives up what is in it. With RESTART IDENTITY its numbers begin anew: neither the cursor nor a held row may
-- take the next events for those. Retention truncates single bins, for which this does not run.
CREATE FUNCTION "postbox".forget() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
  drawn bigint := (SELECT CASE WHEN is_called THEN last_value ELSE last_value - 1 END FROM "postbox".outbox_id_seq);
BEGIN
  IF TG_RELID <> $name$"postbox".outbox$name$::regclass THEN
    RETURN NULL;                 -- somebody has a table of his own call it
  END IF;
  UPDATE "postbox".lease SET epoch = epoch + 1, owner = NULL, until = NULL;   -- what a relay has read by now it writes no more
  DELETE FROM "postbox".held;
  UPDATE "postbox".cursor SET id_floor = least(id_floor, drawn), max_id = least(max_id, drawn) WHERE greatest(id_floor, max_id) > drawn;
  RETURN NULL;
END $body$;
CREATE TRIGGER forget AFTER TRUNCATE ON "postbox".outbox FOR EACH STATEMENT EXECUTE FUNCTION "postbox".forget();

-- ---------------------------------------------------------------------------------------------------------------------
-- Writing: the same as an INSERT, with typed errors. SQLSTATEs:
--   PB001 the payload is larger than payload_max()         PB003 a header has a bad or reserved name or a bad value; or the
--                                                                content type is bad
--   PB002 both payload and payload_binary are given        PB004 a name is missing: aggregate type, aggregate id, event type
--   23505 the aggregate_seq is not above all that the aggregate has had: two writers took the same
-- ---------------------------------------------------------------------------------------------------------------------

-- The numbers of each aggregate's events. Its row is locked until the transaction ends, so writers of one aggregate take turns, and
-- its events go out in the order of their numbers.
CREATE TABLE "postbox".sequence (
  aggregate_type text   NOT NULL,
  aggregate_id   text   NOT NULL,
  drawn          bigint NOT NULL DEFAULT 0,      -- by next_seq()
  published      bigint NOT NULL DEFAULT 0,      -- with an event
  PRIMARY KEY (aggregate_type, aggregate_id)
) WITH (fillfactor = 70);

-- ---------------------------------------------------------------------------------------------------------------------
-- Looking: works while no relay runs
-- ---------------------------------------------------------------------------------------------------------------------

-- What a stream's shard has not passed, looked at as far as 10,000 events of the stream in each part of the log: how many, whether
-- that is all, and since when the oldest of them could have been sent. The plan is pinned: statistics of an empty outbox mislead.
CREATE FUNCTION "postbox".pending(since pg_snapshot, until pg_snapshot, last_id bigint, generation integer, shard integer, shards integer,
  OUT events bigint, OUT all_seen boolean, OUT oldest timestamptz)
LANGUAGE sql STABLE SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan
BEGIN ATOMIC
  WITH young AS (
    SELECT o.created_at, o.available_at FROM "postbox".outbox o
    WHERE o.txid >= pg_snapshot_xmax(coalesce(until, since)) AND o.bin >= 6 * generation
      AND "postbox".slot(o.aggregate_type, o.aggregate_id) % shards = shard
    ORDER BY o.txid, o.id LIMIT 10000 / shards + 1
  ), late AS (
    SELECT r.* FROM pg_snapshot_xip(coalesce(until, since)) x CROSS JOIN LATERAL (
      SELECT o.created_at, o.available_at FROM "postbox".outbox o
      WHERE o.txid >= x AND o.txid <= x AND o.bin >= 6 * generation
        AND "postbox".slot(o.aggregate_type, o.aggregate_id) % shards = shard ORDER BY o.txid, o.id LIMIT 10000 / shards + 1) r
    LIMIT 10000 / shards + 1
  ), page AS (
    SELECT o.* FROM "postbox".outbox o WHERE until IS NOT NULL AND o.id > last_id AND o.bin >= 6 * generation ORDER BY o.id LIMIT 10001
  ), pending AS (
    SELECT * FROM young UNION ALL SELECT * FROM late UNION ALL
    SELECT created_at, available_at FROM page
    WHERE NOT pg_visible_in_snapshot(txid, since) AND pg_visible_in_snapshot(txid, until)
      AND "postbox".slot(aggregate_type, aggregate_id) % shards = shard
  )
  SELECT count(*), greatest((SELECT count(*) FROM young), (SELECT count(*) FROM late)) <= 10000 / shards AND (SELECT count(*) FROM page) <= 10000,
    min(greatest(created_at, available_at)) FROM pending;
END;

-- One row per stream and shard.
CREATE VIEW "postbox".lag AS
SELECT l.stream, l.shard,
  CASE WHEN l.until > clock_timestamp() THEN l.owner END AS owner,
  greatest(a.oldest_pending, h.oldest_held) AS oldest_unpublished,              -- the dead have their own
  CASE WHEN p.all_seen THEN p.events ELSE greatest(p.events, (
    SELECT (o.id - CASE WHEN c.until IS NULL THEN coalesce(c.max_id, 0) ELSE c.last_id END) / l.shards FROM "postbox".outbox o ORDER BY o.id DESC LIMIT 1)) END AS pending,
  NOT p.all_seen AS pending_is_estimate,
  h.retry, h.waiting, t.delayed, h.dead, t.replay, h.oldest_held, h.oldest_dead,
  clock_timestamp() - c.at AS last_settled,
  clock_timestamp() - b.at AS oldest_bin,       -- since the oldest event that retention has left was passed
  coalesce(l.error, e.error) AS last_error,     -- of the stream as a whole, or of the event that failed last
  a.oldest_pending                              -- without what failed and what waits behind it
FROM "postbox".lease l
LEFT JOIN LATERAL (SELECT * FROM "postbox".cursor c WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c ON true
CROSS JOIN LATERAL "postbox".pending(coalesce(c.since, '1:1:'), c.until, coalesce(c.last_id, 0), coalesce(c.generation, 0), l.shard, l.shards) p
CROSS JOIN LATERAL (
  SELECT count(*) FILTER (WHERE state = 'retry') AS retry, count(*) FILTER (WHERE state = 'waiting') AS waiting,
    count(*) FILTER (WHERE state = 'dead') AS dead,
    clock_timestamp() - min(since) FILTER (WHERE state IN ('retry', 'waiting')) AS oldest_held,
    clock_timestamp() - min(since) FILTER (WHERE state = 'dead') AS oldest_dead
  FROM (SELECT *, CASE WHEN replay = 0 THEN event_created_at ELSE held_at END AS since FROM "postbox".held) h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'waiting', 'dead')) h
CROSS JOIN LATERAL (                                                             -- a million may wait for their time: the index alone tells
  SELECT count(*) FILTER (WHERE state = 'delayed') AS delayed, count(*) FILTER (WHERE state = 'replay') AS replay,
    clock_timestamp() - min(due_at) FILTER (WHERE state = 'delayed' AND due_at < clock_timestamp()) AS oldest_due
  FROM "postbox".held h WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'delayed', 'replay')) t
LEFT JOIN LATERAL (                                                              -- not by created_at, which is the writer's own
  SELECT p.at FROM (SELECT CASE WHEN bin < 6 * c.generation THEN '0'::xid8 ELSE txid END AS txid FROM "postbox".outbox WHERE bin >= 0 ORDER BY id LIMIT 1) o
  CROSS JOIN LATERAL (SELECT at FROM "postbox".cursor p WHERE p.stream = l.stream AND p.shard = l.shard AND p.generation = c.generation
    AND p.xid > o.txid AND pg_visible_in_snapshot(o.txid, p.since) ORDER BY p.xid LIMIT 1) p) b ON true
LEFT JOIN LATERAL (SELECT error FROM "postbox".held h WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'waiting', 'dead')
  AND error IS NOT NULL ORDER BY changed_at DESC LIMIT 1) e ON true
CROSS JOIN LATERAL (SELECT greatest(CASE WHEN p.oldest IS NOT NULL THEN greatest(clock_timestamp() - least(p.oldest, clock_timestamp()), interval '0') END,
  t.oldest_due) AS oldest_pending) a;

-- What became of an event: one row per stream and one for each time that an operator had it sent once more, one without a
-- stream while no relay has ever run, none when the log does not have it. It was passed by the first cursor row that sees its
-- transaction, or that had paged beyond its id; of what is kept for the streams that hold it, only these tell. By sent_at it had been handed to the sink; at published_at its publication
-- was recorded.
CREATE FUNCTION "postbox".trace(event_id uuid) RETURNS TABLE (stream text, shard smallint, state text,
  written_at timestamptz, sent_at timestamptz, published_at timestamptz, relay text, attempts integer, error text, operator text)
LANGUAGE sql STABLE
BEGIN ATOMIC
  SELECT l.stream, l.shard,
    CASE WHEN h.state = 'done' THEN 'published' WHEN h.state IS NOT NULL THEN h.state
      WHEN c.epoch < 0 THEN 'skipped' WHEN c.at IS NOT NULL THEN 'published'
      WHEN (SELECT b.epoch < 0 AND b.generation > o.bin / 6 FROM "postbox".cursor b     -- it began after a rebase
        WHERE b.stream = l.stream AND b.shard = 0 ORDER BY b.seq LIMIT 1) THEN 'skipped' ELSE 'pending' END,
    o.created_at,
    CASE WHEN h.state IS NULL THEN c.sent_at ELSE h.sent_at END,
    CASE WHEN h.state = 'done' THEN h.changed_at WHEN h.state IS NULL AND c.epoch >= 0 THEN c.at END,
    CASE WHEN h.state IS NULL THEN c.relay ELSE h.relay END,
    CASE WHEN h.state = 'done' THEN h.attempts + 1 WHEN h.state IS NOT NULL THEN h.attempts WHEN c.epoch >= 0 THEN 1 ELSE 0 END,
    CASE WHEN h.state <> 'done' THEN h.error END,
    a.verb || ' by ' || a.who || coalesce(': ' || a.why, '')          -- the last thing that was done with it by hand
  FROM "postbox".outbox o
  LEFT JOIN "postbox".lease l ON "postbox".slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard
  LEFT JOIN LATERAL (SELECT 0::bigint AS replay UNION SELECT r.replay FROM "postbox".held r WHERE r.stream = l.stream AND r.id = o.id AND r.replay > 0) again ON true
  LEFT JOIN "postbox".held h ON h.stream = l.stream AND h.id = o.id AND h.replay = again.replay
  LEFT JOIN "postbox".act a ON a.id = h.act
  LEFT JOIN LATERAL (
    SELECT p.* FROM unnest(l.former || l.shards) n CROSS JOIN LATERAL (
      SELECT c.at, c.sent_at, c.relay, c.epoch FROM "postbox".cursor c
      WHERE c.stream = l.stream AND c.shard = "postbox".slot(o.aggregate_type, o.aggregate_id) % n AND c.shards = n
        AND c.generation = o.bin / 6 AND c.xid > o.txid AND o.bin >= 0
        AND (pg_visible_in_snapshot(o.txid, c.since) OR pg_visible_in_snapshot(o.txid, c.until) AND o.id <= c.last_id)
      ORDER BY c.xid LIMIT 1) p
    ORDER BY p.at LIMIT 1) c ON true
  WHERE o.event_id = trace.event_id AND (o.bin >= 0 OR h.state IS NOT NULL)
  ORDER BY o.id, l.stream, again.replay;
END;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum) VALUES ('outbox', 1, '76a7cb6e21155e77');
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 2) THEN
ALTER TABLE "postbox".migration ADD COLUMN IF NOT EXISTS compatible_from integer;
IF false THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 1
-- checksum: a86700fc7a9d613c
-- Has no statement of its own. Version 10 installs the trigger `guard`, which this version introduced.
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('outbox', 2, 'a86700fc7a9d613c', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 3) THEN
IF ARRAY[
  'routine check_sequence_key/0'
] <@ ARRAY(
SELECT 'routine ' || p.proname || '/' || (
  SELECT count(*)
  FROM unnest(p.proargtypes::oid[]) parameter
  JOIN pg_type t ON t.oid = parameter
  WHERE t.typnamespace = p.pronamespace)
FROM pg_proc p
WHERE p.pronamespace = '"postbox"'::regnamespace) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 1
-- checksum: b5e7b489cc01f19a
-- Lets publish() and next_seq() take an aggregate id of any type, and publish() a jsonb payload. Reports an aggregate id
-- that is too long for the table `sequence` as PB008. Accepts header values that are not strings.

-- Ranks overloads. Where several overloads fit a call, PostgreSQL prefers a text parameter to a domain over text, so the
-- overload with the fewest parameters of this type wins. Every call that fits a version 1 function therefore still
-- reaches that function, and a payload without a type stays json, which is stored byte for byte.
CREATE DOMAIN "postbox".outbox_text AS text;

-- An index entry holds 2,704 bytes, so a key of 2,600 bytes always fits. A longer key fits if PostgreSQL can compress it,
-- which only an attempt shows. The attempt costs a subtransaction, so callers make it only for longer keys.
CREATE FUNCTION "postbox".check_sequence_key(aggregate_type text, aggregate_id text) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  INSERT INTO "postbox".sequence (aggregate_type, aggregate_id) VALUES (aggregate_type, aggregate_id) ON CONFLICT DO NOTHING;
  RAISE EXCEPTION 'roll back the attempt';
EXCEPTION
  WHEN raise_exception THEN
    RETURN;
  WHEN program_limit_exceeded THEN
    RAISE EXCEPTION 'the aggregate type and id have % bytes together, over the limit of 2600', octet_length(aggregate_type || aggregate_id)
      USING ERRCODE = 'PB008', HINT = 'Use a shorter aggregate id, such as a hash of this one.';
END $body$;

CREATE OR REPLACE FUNCTION "postbox".use_seq(aggregate_type text, aggregate_id text, aggregate_seq bigint) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
  IF octet_length(aggregate_type || aggregate_id) > 2600 THEN
    PERFORM "postbox".check_sequence_key(aggregate_type, aggregate_id);
  END IF;
  INSERT INTO "postbox".sequence AS s (aggregate_type, aggregate_id, published) VALUES (aggregate_type, aggregate_id, aggregate_seq)
  ON CONFLICT ON CONSTRAINT sequence_pkey DO UPDATE SET published = excluded.published WHERE s.published < excluded.published;
  IF NOT FOUND THEN
    RAISE unique_violation USING MESSAGE = format('%s/%s has had an event with aggregate_seq %s or a greater one', aggregate_type, aggregate_id, aggregate_seq),
      HINT = 'Another writer committed first. Retry the transaction, and take the number from next_seq() or from the version of your own row, never from max() + 1.';
  END IF;
END $body$;

-- As in version 1, but a value need not be a string. The relay sends its JSON text, and omits a null.
CREATE OR REPLACE FUNCTION "postbox".headers_valid(headers jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN CASE
  WHEN headers = '{}' THEN true
  WHEN jsonb_typeof(headers) <> 'object' THEN false
  ELSE NOT jsonb_path_exists(headers, '$.keyvalue() ? (!(@.key like_regex "^[-!#$%&''*+.^_`|~0-9A-Za-z]+$")
    || @.key like_regex "^(event[-_]id|event[-_]type|aggregate[-_]type|content[-_]type|schema[-_]version|aggregate[-_]seq|replay|tombstone|ce[-_](specversion|id|source|type|subject|time|datacontenttype|schemaversion|sequence|replay))$" flag "i"
    || @.value like_regex "[\r\n]")') END;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('outbox', 3, 'b5e7b489cc01f19a', 1);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 4) THEN
IF ARRAY[
  'routine extend_tables/0', 'routine record_failure/0'
] <@ ARRAY(
SELECT 'routine ' || p.proname || '/' || (
  SELECT count(*)
  FROM unnest(p.proargtypes::oid[]) parameter
  JOIN pg_type t ON t.oid = parameter
  WHERE t.typnamespace = p.pronamespace)
FROM pg_proc p
WHERE p.pronamespace = '"postbox"'::regnamespace) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 4
-- Lets operators pause a stream, and keeps the recent failures of each held event. A relay that does not know this
-- version would ignore a pause, so it must not run on it.

-- A stream is paused if its newest row with one of the two new verbs has the verb 'pause'.
CREATE FUNCTION "postbox".extend_tables() RETURNS void LANGUAGE plpgsql SET lock_timeout = '1500ms' AS $body$
BEGIN
  -- The same order as an admin operation, which would otherwise deadlock with this function.
  ALTER TABLE "postbox".act DROP CONSTRAINT IF EXISTS act_verb_check,
    ADD CONSTRAINT act_verb_check CHECK (verb IN ('retry', 'discard', 'replay', 'pause', 'resume'));
  CREATE INDEX IF NOT EXISTS act_pause ON "postbox".act (stream, id) WHERE verb IN ('pause', 'resume');
  ALTER TABLE "postbox".held ADD COLUMN IF NOT EXISTS history text;
  -- The conditions keep delayed, waiting and published rows from calling a function.
  CREATE OR REPLACE TRIGGER first_failure BEFORE INSERT ON "postbox".held FOR EACH ROW
    WHEN (NEW.state IN ('retry', 'dead') AND NEW.error IS NOT NULL AND NEW.history IS NULL)
    EXECUTE FUNCTION "postbox".record_failure();
  CREATE OR REPLACE TRIGGER next_failure BEFORE UPDATE ON "postbox".held FOR EACH ROW
    WHEN (NEW.state IN ('retry', 'dead') AND NEW.error IS NOT NULL
      AND (NEW.state, NEW.attempts, NEW.error) IS DISTINCT FROM (OLD.state, OLD.attempts, OLD.error))
    EXECUTE FUNCTION "postbox".record_failure();
END $body$;

-- Appends a line break and a JSON object to the history, and keeps its last 8,000 characters.
CREATE FUNCTION "postbox".record_failure() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
  NEW.history := right(concat(NEW.history, chr(10), json_build_object(
    'at', (date_part('epoch', clock_timestamp()) * 1000000)::bigint, 'attempts', NEW.attempts, 'state', NEW.state,
    'relay', NEW.relay, 'error', left(NEW.error, 300))), 8000);
  RETURN NEW;
END $body$;

-- Relays queue behind a waiting ALTER TABLE, so each try waits only briefly. postbox repair calls the function again.
DO $body$ BEGIN
  FOR attempt IN 1..3 LOOP
    BEGIN
      PERFORM "postbox".extend_tables();
      RETURN;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
      PERFORM pg_sleep(1);
    END;
  END LOOP;
  PERFORM "postbox".extend_tables();
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('outbox', 4, 'a06efcd3b3fc87e0', 4);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 5) THEN
IF ARRAY[
  'routine add_takeover_columns/0'
] <@ ARRAY(
SELECT 'routine ' || p.proname || '/' || (
  SELECT count(*)
  FROM unnest(p.proargtypes::oid[]) parameter
  JOIN pg_type t ON t.oid = parameter
  WHERE t.typnamespace = p.pronamespace)
FROM pg_proc p
WHERE p.pronamespace = '"postbox"'::regnamespace) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 4
-- Lets a relay take over from a crashed one before its lease expires. Relays that do not know these columns leave them
-- alone, and keep their leases for the full time.
--
-- server_started: the start time of the server on which the relay holds its advisory lock.
-- window_until:   the holder of the lease term window_epoch starts no send after this time, unless it renews the lease.
CREATE FUNCTION "postbox".add_takeover_columns() RETURNS void LANGUAGE plpgsql SET lock_timeout = '1500ms' AS $body$
BEGIN
  -- The same order as a heartbeat, which would otherwise deadlock with this function.
  ALTER TABLE "postbox".relay ADD COLUMN IF NOT EXISTS server_started timestamptz;
  ALTER TABLE "postbox".lease ADD COLUMN IF NOT EXISTS server_started timestamptz,
    ADD COLUMN IF NOT EXISTS window_epoch bigint, ADD COLUMN IF NOT EXISTS window_until timestamptz;
END $body$;

-- Relays queue behind a waiting ALTER TABLE, so each try waits only briefly. postbox repair calls the function again.
DO $body$ BEGIN
  FOR attempt IN 1..3 LOOP
    BEGIN
      PERFORM "postbox".add_takeover_columns();
      RETURN;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
      PERFORM pg_sleep(1);
    END;
  END LOOP;
  PERFORM "postbox".add_takeover_columns();
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('outbox', 5, 'f0d8e9648b6b60ee', 4);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 6) THEN
IF ARRAY[
  'column lease.destinations'
] <@ ARRAY(
SELECT 'column ' || c.relname || '.' || a.attname
FROM pg_class c
JOIN pg_attribute a ON a.attrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND c.relkind IN ('r', 'p') AND a.attnum > 0
UNION ALL
SELECT 'key ' || c.relname || '.PRIMARY'
FROM pg_class c
JOIN pg_index i ON i.indrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND i.indisunique AND i.indpred IS NULL) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 4
-- Lets the relays of a stream compare their destinations. Relays that do not know this column leave it alone.

-- Relays queue behind a waiting ALTER TABLE, so each try waits only briefly for the lock.
DO $body$
DECLARE
  usual_timeout text := current_setting('lock_timeout');
BEGIN
  PERFORM set_config('lock_timeout', '1500ms', true);

  FOR attempt IN 1..4 LOOP
    BEGIN
      LOCK TABLE "postbox".lease;
      EXIT;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
      IF attempt = 4 THEN
        RAISE;
      END IF;
      PERFORM pg_sleep(1);
    END;
  END LOOP;

  PERFORM set_config('lock_timeout', usual_timeout, true);
END $body$;

ALTER TABLE "postbox".lease ADD COLUMN IF NOT EXISTS destinations text;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('outbox', 6, 'c1b19bb4ca3291af', 4);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 7) THEN
IF ARRAY[
  'routine commit_order/0', 'routine commit_order_is_late/0', 'routine commit_order_mismatches/0',
  'routine set_commit_order/0'
] <@ ARRAY(
SELECT 'routine ' || p.proname || '/' || (
  SELECT count(*)
  FROM unnest(p.proargtypes::oid[]) parameter
  JOIN pg_type t ON t.oid = parameter
  WHERE t.typnamespace = p.pronamespace)
FROM pg_proc p
WHERE p.pronamespace = '"postbox"'::regnamespace) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 4
-- checksum: e846242e6b3c16c9
-- Adds the setting commit_order, and leaves it off. It locks no table.

-- The stored setting, which set_commit_order() rewrites.
CREATE FUNCTION "postbox".commit_order()
RETURNS boolean
LANGUAGE sql STABLE PARALLEL SAFE
RETURN false;

-- Whether writes have moved to another partition since this transaction began to write to `bin`. See bin().
CREATE FUNCTION "postbox".commit_order_is_late(bin integer)
RETURNS boolean
LANGUAGE sql VOLATILE
RETURN "postbox".bin() <> bin
  OR date_part('epoch', now())::bigint / (("postbox".retention_seconds() + 3) / 4)
    <> date_part('epoch', clock_timestamp())::bigint / (("postbox".retention_seconds() + 3) / 4);

-- The partitions whose trigger disagrees with the setting. Only the current generation needs one.
CREATE FUNCTION "postbox".commit_order_mismatches()
RETURNS SETOF integer
LANGUAGE plpgsql STABLE
AS $body$
DECLARE
  first_bin integer := "postbox".bin() / 6 * 6;
BEGIN
  RETURN QUERY
  SELECT bin
  FROM generate_series(first_bin, first_bin + 5) bin
  LEFT JOIN pg_catalog.pg_trigger t
    ON t.tgrelid = to_regclass($name$"postbox".outbox_$name$ || bin) AND t.tgname = 'commit_order'
  WHERE "postbox".commit_order() <> coalesce(t.tgenabled IN ('O', 'A'), false)
  ORDER BY bin;
END $body$;

-- Stores the setting, and creates or drops the triggers. Returns false, and locks no table, if nothing changes.
-- New writers queue behind a waiting lock, so it waits just long enough to make autovacuum give way.
CREATE FUNCTION "postbox".set_commit_order(enabled boolean)
RETURNS boolean
LANGUAGE plpgsql STRICT
SET lock_timeout = '1500ms'
AS $body$
DECLARE
  schema_name CONSTANT text := $name$"postbox"$name$;
  outbox_owner regrole := (
    SELECT relowner
    FROM pg_catalog.pg_class
    WHERE oid = $name$"postbox".outbox$name$::regclass);

  has_changed boolean := "postbox".commit_order() <> enabled;
  bin         integer;
  routine     text;
BEGIN
  IF has_changed THEN
    EXECUTE format('CREATE OR REPLACE FUNCTION %s.commit_order() RETURNS boolean LANGUAGE sql STABLE PARALLEL SAFE
      RETURN %s', schema_name, enabled::text);
  END IF;

  FOR bin IN SELECT "postbox".commit_order_mismatches() LOOP
    has_changed := true;
    routine := format('%s.commit_order_%s()', schema_name, bin);

    IF to_regprocedure(routine) IS NOT NULL THEN
      EXECUTE format('DROP FUNCTION %s CASCADE', routine);
    END IF;
    CONTINUE WHEN NOT enabled;

    -- A session plans each statement once, perhaps while the partition is empty. The settings keep it on the indexes.
    EXECUTE format('CREATE FUNCTION %s RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
      SET search_path = pg_catalog, pg_temp
      SET plan_cache_mode = force_generic_plan
      SET enable_seqscan = off
      SET enable_sort = off
      SET jit = off
      AS %L', routine, "postbox".commit_order_source(bin));
    EXECUTE format('ALTER FUNCTION %s OWNER TO %s', routine, outbox_owner);

    EXECUTE format('CREATE CONSTRAINT TRIGGER commit_order AFTER INSERT ON %s.outbox_%s
      DEFERRABLE INITIALLY DEFERRED
      FOR EACH ROW
      EXECUTE FUNCTION %s', schema_name, bin, routine);
  END LOOP;

  RETURN has_changed;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('outbox', 7, 'e846242e6b3c16c9', 4);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 8) THEN
IF ARRAY[
  'routine require_valid/1', 'routine guard_update/0'
] <@ ARRAY(
SELECT 'routine ' || p.proname || '/' || (
  SELECT count(*)
  FROM unnest(p.proargtypes::oid[]) parameter
  JOIN pg_type t ON t.oid = parameter
  WHERE t.typnamespace = p.pronamespace)
FROM pg_proc p
WHERE p.pronamespace = '"postbox"'::regnamespace) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 4
-- checksum: 8af38f139b72b46f
-- Replaces the outbox's four check constraints and its trigger `wake` with checks in the trigger `guard`, which makes an
-- INSERT cheaper. Lets a commit succeed if a trigger's ASSERT fails while commit order renumbers its events.
-- It reads and rewrites no row. It also describes the tables.

-- A comment may have to wait for a vacuum, so these come before the locks that others wait for.
COMMENT ON TABLE "postbox".outbox IS
  'postbox: events that applications have published. The relay removes them after the retention period.';
COMMENT ON TABLE "postbox".cursor IS
  'postbox: how far each stream has delivered the outbox.';
COMMENT ON TABLE "postbox".held IS
  'postbox: the state of failed, waiting and delayed events.';
COMMENT ON TABLE "postbox".lease IS
  'postbox: which relay serves each shard of a stream.';
COMMENT ON TABLE "postbox".relay IS
  'postbox: the relays that are running.';
COMMENT ON TABLE "postbox".act IS
  'postbox: the log of operations on the outbox, such as retries and discards.';
COMMENT ON TABLE "postbox".sequence IS
  'postbox: the last aggregate_seq of each aggregate. Its rows must stay.';

CREATE FUNCTION "postbox".require_valid(event "postbox".outbox, schema_name text, partition text)
RETURNS void
LANGUAGE plpgsql
AS $body$
DECLARE
  violated text := CASE
    -- An event's age cannot be computed from infinity.
    WHEN NOT isfinite(event.created_at) THEN 'outbox_created_at_finite'
    WHEN jsonb_typeof(event.headers) <> 'object' THEN 'outbox_headers_object'
    WHEN '' IN (event.aggregate_type, event.event_type, event.destination) THEN 'outbox_names_not_empty'
    WHEN event.payload IS NOT NULL AND event.payload_binary IS NOT NULL THEN 'outbox_one_payload'
  END;
BEGIN
  IF violated IS NOT NULL THEN
    RAISE check_violation USING
      MESSAGE = format('new row for relation "%s" violates check constraint "%s"', partition, violated),
      HINT = 'The aggregate type, the event type and the destination must not be empty, headers must be a JSON object, '
        'created_at must be finite, and only one of payload and payload_binary may be set.',
      CONSTRAINT = violated, SCHEMA = schema_name, TABLE = partition;
  END IF;
END $body$;

CREATE FUNCTION "postbox".guard_update()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
BEGIN
  PERFORM "postbox".require_valid(NEW, TG_TABLE_SCHEMA, TG_TABLE_NAME);
  RETURN NULL;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".install_guard()
RETURNS void
LANGUAGE plpgsql
SET lock_timeout = '1500ms'
AS $body$
BEGIN
  EXECUTE format('CREATE OR REPLACE TRIGGER guard AFTER INSERT ON %1$s.outbox FOR EACH ROW
    EXECUTE FUNCTION %1$s.guard(%2$s)',
    $name$"postbox"$name$, "postbox".bin() / 6 * 6);
END $body$;

-- guard() runs as its owner, who must be able to call the new function even if another role migrates.
DO $body$
DECLARE
  guard_owner regrole := (
    SELECT proowner
    FROM pg_catalog.pg_proc
    WHERE oid = to_regprocedure($name$"postbox".guard()$name$));
BEGIN
  IF guard_owner IS NOT NULL THEN
    EXECUTE format('ALTER FUNCTION %s.require_valid OWNER TO %s', $name$"postbox"$name$, guard_owner);
    EXECUTE format('ALTER FUNCTION %s.guard_update OWNER TO %s', $name$"postbox"$name$, guard_owner);
  END IF;
END $body$;

-- Writers queue behind a waiting lock, so each try waits just long enough to make autovacuum give way.
DO $body$
DECLARE
  usual_timeout text := current_setting('lock_timeout');
BEGIN
  PERFORM set_config('lock_timeout', '1500ms', true);

  FOR attempt IN 1..4 LOOP
    BEGIN
      LOCK TABLE "postbox".outbox;
      EXIT;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
      IF attempt = 4 THEN
        RAISE;
      END IF;
      PERFORM pg_sleep(1);
    END;
  END LOOP;

  PERFORM set_config('lock_timeout', usual_timeout, true);
END $body$;

CREATE TRIGGER guard_update AFTER UPDATE ON "postbox".outbox
FOR EACH ROW
EXECUTE FUNCTION "postbox".guard_update();

DROP TRIGGER IF EXISTS wake ON "postbox".outbox;

ALTER TABLE "postbox".outbox
  DROP CONSTRAINT IF EXISTS outbox_names_not_empty,
  DROP CONSTRAINT IF EXISTS outbox_one_payload,
  DROP CONSTRAINT IF EXISTS outbox_headers_object,
  DROP CONSTRAINT IF EXISTS outbox_created_at_finite;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('outbox', 8, '8af38f139b72b46f', 4);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 9) THEN
IF ARRAY[
  'routine commit_order_refuse/0'
] <@ ARRAY(
SELECT 'routine ' || p.proname || '/' || (
  SELECT count(*)
  FROM unnest(p.proargtypes::oid[]) parameter
  JOIN pg_type t ON t.oid = parameter
  WHERE t.typnamespace = p.pronamespace)
FROM pg_proc p
WHERE p.pronamespace = '"postbox"'::regnamespace) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 4
-- checksum: e576e77faab3397d
-- Writers no longer wait for each other's commits in order to notify the relay. A commit fails if its events cannot get
-- their place in commit order. It locks no table.

-- Fails the commit of events that need new ids and cannot get them, because they would be sent out of order.
CREATE FUNCTION "postbox".commit_order_refuse(code text, reason text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  RAISE EXCEPTION 'postbox cannot put the events of this transaction into commit order: %', reason
    USING ERRCODE = code,
      HINT = 'Allow an UPDATE of outbox.id, and repeat the transaction. If every writer locks its aggregate before it '
        'publishes, you can set commit_order = false instead. See "Upgrading from 0.6.0" in the changelog.';
END $body$;

CREATE OR REPLACE FUNCTION "postbox".commit_order_source(bin integer)
RETURNS text
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN replace(replace($body$
DECLARE
  -- Reading this many events of other transactions costs about as much as renumbering a few.
  others_max CONSTANT integer := 1000;

  last_id bigint := coalesce(pg_sequence_last_value($name$$schema.outbox_id_seq$name$), 0);
  is_late boolean := $schema.commit_order_is_late($bin);

  may_be_overtaken boolean;
BEGIN
  IF last_id < NEW.id OR last_id = NEW.id AND NOT is_late THEN
    RETURN NULL;
  END IF;

  -- At a higher level, an overtaken UPDATE fails by itself, and reading could cause a serialization failure.
  may_be_overtaken := current_setting('transaction_isolation') LIKE 'read %';

  -- The usual case: a single event, followed by a few of other aggregates.
  IF may_be_overtaken AND NOT is_late AND last_id - NEW.id <= others_max THEN
    PERFORM
    FROM $schema.outbox_$bin o
    WHERE o.id > NEW.id AND (o.txid = NEW.txid OR o.aggregate_id = NEW.aggregate_id)
    ORDER BY o.id
    LIMIT 1;

    IF NOT FOUND THEN
      RETURN NULL;
    END IF;
  END IF;

  DECLARE
    -- The first call checks all of the transaction's events, and stores here how far it got.
    progress   CONSTANT text := 'postbox.ordered_' || TG_RELID;
    checked_to bigint := coalesce(nullif(current_setting(progress, true), '')::bigint, 0);

    own_rows      tid[];
    own_row       tid;
    first_id      bigint;
    needs_new_ids boolean;
  BEGIN
    IF NEW.id <= checked_to THEN
      RETURN NULL;
    END IF;

    IF may_be_overtaken THEN
      SELECT array_agg(own.ctid ORDER BY own.id), min(own.id)
      INTO own_rows, first_id
      FROM (
        SELECT o.ctid, o.id
        FROM $schema.outbox_$bin o
        WHERE (o.txid, o.id) > (pg_current_xact_id(), checked_to) AND o.txid <= pg_current_xact_id()
        ORDER BY o.txid, o.id
      ) own;

      needs_new_ids := is_late OR last_id - first_id + 1 - cardinality(own_rows) > others_max;
      IF NOT needs_new_ids THEN
        PERFORM
        FROM (
          SELECT o.id, o.aggregate_type, o.aggregate_id, o.txid = NEW.txid AS is_own
          FROM $schema.outbox_$bin o
          WHERE o.id >= first_id AND o.id <= last_id
          ORDER BY o.id
        ) e
        GROUP BY e.aggregate_type, e.aggregate_id
        HAVING min(e.id) FILTER (WHERE e.is_own) < max(e.id) FILTER (WHERE NOT e.is_own);

        needs_new_ids := FOUND;
      END IF;
    END IF;

    IF needs_new_ids OR is_late THEN
      BEGIN
        -- One UPDATE of all rows would not allocate their ids in order.
        FOREACH own_row IN ARRAY coalesce(own_rows, '{}') LOOP
          UPDATE $schema.outbox o
          SET id = DEFAULT
          WHERE o.bin = $bin AND o.ctid = own_row
          RETURNING o.id INTO STRICT last_id;
        END LOOP;

        -- Transactions in the newer partition do not see these events. Skipping ids makes them renumber anyway.
        -- The partition may also have changed during the loop.
        IF $schema.commit_order_is_late($bin) THEN
          PERFORM nextval($name$$schema.outbox_id_seq$name$)
          FROM generate_series(0, others_max);
        END IF;
      EXCEPTION WHEN OTHERS OR assert_failure THEN
        PERFORM $schema.commit_order_refuse(SQLSTATE, SQLERRM);
      END;
    END IF;

    PERFORM set_config(progress, last_id::text, true);
    RETURN NULL;
  END;
END
$body$, '$bin', bin::text), '$schema', $name$"postbox"$name$);

-- The triggers run as the outbox's owner, who must be able to call the new function even if another role migrates.
DO $body$
DECLARE
  outbox_owner regrole := (
    SELECT relowner
    FROM pg_catalog.pg_class
    WHERE oid = $name$"postbox".outbox$name$::regclass);
BEGIN
  EXECUTE format('ALTER FUNCTION %s.commit_order_refuse OWNER TO %s', $name$"postbox"$name$, outbox_owner);
END $body$;

-- Each partition's function keeps its owner and its trigger.
DO $body$
DECLARE
  first_bin integer := "postbox".bin() / 6 * 6;
  routine   regprocedure;
BEGIN
  FOR bin IN first_bin..first_bin + 5 LOOP
    routine := to_regprocedure(format('%s.commit_order_%s()', $name$"postbox"$name$, bin));
    CONTINUE WHEN routine IS NULL;

    EXECUTE format('CREATE OR REPLACE FUNCTION %s RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
      SET search_path = pg_catalog, pg_temp
      SET plan_cache_mode = force_generic_plan
      SET enable_seqscan = off
      SET enable_sort = off
      SET jit = off
      AS %L', routine, "postbox".commit_order_source(bin));
  END LOOP;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('outbox', 9, 'e576e77faab3397d', 4);
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'outbox' AND version = 10) THEN
IF ARRAY[
  'column lease.retention_error', 'column schedule.name', 'key schedule.PRIMARY',
  'column schedule.cron', 'column schedule.zone', 'column schedule.event_type',
  'column schedule.payload', 'column schedule.since', 'column schedule.next_at',
  'column schedule.error'
] <@ ARRAY(
SELECT 'column ' || c.relname || '.' || a.attname
FROM pg_class c
JOIN pg_attribute a ON a.attrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND c.relkind IN ('r', 'p') AND a.attnum > 0
UNION ALL
SELECT 'key ' || c.relname || '.PRIMARY'
FROM pg_class c
JOIN pg_index i ON i.indrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND i.indisunique AND i.indpred IS NULL) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 9
-- A handler that `postbox consumers rebuild` runs again stores no event, and draws no sequence number.

-- Whether this transaction repeats a handler for `postbox consumers rebuild`. The queue sets that for the transaction.
CREATE FUNCTION "postbox".is_repeat()
RETURNS boolean
LANGUAGE sql STABLE PARALLEL SAFE
AS $body$
  SELECT (pg_catalog.current_setting('postbox.is_repeat', true) = 'on') IS TRUE
$body$;

-- Every writer needs this, even where default privileges withhold EXECUTE.
GRANT EXECUTE ON FUNCTION "postbox".is_repeat() TO PUBLIC;

CREATE OR REPLACE FUNCTION "postbox".next_seq(aggregate_type text, aggregate_id text)
RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  seq bigint;
BEGIN
  -- publish() stores nothing in this transaction, so a drawn number would leave a gap.
  IF "postbox".is_repeat() THEN
    RETURN 1 + coalesce((
      SELECT greatest(s.drawn, s.published)
      FROM "postbox".sequence s
      WHERE s.aggregate_type = next_seq.aggregate_type AND s.aggregate_id = next_seq.aggregate_id), 0);
  END IF;

  IF octet_length(aggregate_type || aggregate_id) > 2600 THEN
    PERFORM "postbox".check_sequence_key(aggregate_type, aggregate_id);
  END IF;

  INSERT INTO "postbox".sequence AS s (aggregate_type, aggregate_id, drawn)
  VALUES (aggregate_type, aggregate_id, 1)
  ON CONFLICT ON CONSTRAINT sequence_pkey DO UPDATE
  SET drawn = greatest(s.drawn, s.published) + 1
  RETURNING drawn INTO seq;

  RETURN seq;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".publish(
  aggregate_type text,
  aggregate_id   text,
  event_type     text,
  payload        json        DEFAULT NULL,
  payload_binary bytea       DEFAULT NULL,
  headers        jsonb       DEFAULT '{}',
  event_id       uuid        DEFAULT NULL,
  aggregate_seq  bigint      DEFAULT NULL,
  schema_version integer     DEFAULT 1,
  content_type   text        DEFAULT NULL,
  destination    text        DEFAULT NULL,
  available_at   timestamptz DEFAULT NULL,
  ordered        boolean     DEFAULT false
)
RETURNS uuid
LANGUAGE plpgsql
AS $body$
DECLARE
  size integer := coalesce(octet_length(payload::text), octet_length(payload_binary), 0);
BEGIN
  IF coalesce(aggregate_type, '') = '' OR aggregate_id IS NULL OR coalesce(event_type, '') = '' OR destination = '' THEN
    RAISE EXCEPTION 'an event needs an aggregate type, an aggregate id and an event type; a destination is given or left out, not empty'
      USING ERRCODE = 'PB004';
  ELSIF payload IS NOT NULL AND payload_binary IS NOT NULL THEN
    RAISE EXCEPTION 'an event has one payload: give payload or payload_binary, not both'
      USING ERRCODE = 'PB002';
  ELSIF size > "postbox".payload_max() THEN
    RAISE EXCEPTION 'the payload has % bytes, at most % are taken', size, "postbox".payload_max()
      USING ERRCODE = 'PB001',
      HINT = 'Keep large content elsewhere and publish a reference to it, or replace the function payload_max() if your broker takes more.';
  ELSIF NOT "postbox".headers_valid(coalesce(headers, '{}')) OR content_type ~ '[[:cntrl:]]' THEN
    RAISE EXCEPTION 'headers must be a JSON object of strings, names of ASCII letters, digits and -_. and the like, values without line breaks; so must the content type'
      USING ERRCODE = 'PB003',
      HINT = 'Postbox itself writes event_id, event_type, aggregate_type, content_type, schema_version, aggregate_seq, tombstone, replay and ce_*, with dashes too: choose other names.';
  END IF;

  -- A rebuild repeats only its handlers' own writes.
  IF "postbox".is_repeat() THEN
    RETURN coalesce(event_id, "postbox".uuid7());
  END IF;

  -- The lock must be held before the INSERT allocates an id. Its first key is "post" in ASCII, which separates it from
  -- the application's own advisory locks.
  IF ordered THEN
    PERFORM pg_advisory_xact_lock(1886352244, hashtext(aggregate_type || '/' || aggregate_id));
  END IF;

  IF aggregate_seq IS NOT NULL THEN
    PERFORM "postbox".use_seq(aggregate_type, aggregate_id, aggregate_seq);
  END IF;

  event_id := coalesce(event_id, "postbox".uuid7());

  INSERT INTO "postbox".outbox (
    event_id, aggregate_type, aggregate_id, aggregate_seq, event_type,
    schema_version, payload, payload_binary,
    content_type,
    headers, destination, available_at)
  VALUES (
    event_id, aggregate_type, aggregate_id, aggregate_seq, event_type,
    coalesce(schema_version, 1), payload, payload_binary,
    coalesce(content_type,
      CASE WHEN payload_binary IS NULL THEN 'application/json' ELSE 'application/octet-stream' END),
    coalesce(headers, '{}'), destination, available_at);

  RETURN event_id;
END $body$;

CREATE OR REPLACE FUNCTION "postbox".guard()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  at_ms      bigint := date_part('epoch', clock_timestamp()) * 1000;
  -- The view pg_sequences uses this function too. A SELECT from the sequence would cost twice as much.
  skip_until bigint := pg_sequence_last_value($name$"postbox".wake$name$::regclass);
  ignored    text;
BEGIN
  IF NEW.txid <> pg_current_xact_id() OR NEW.bin < TG_ARGV[0]::integer OR NEW.id < 1
    OR NOT isfinite(NEW.created_at)
    OR jsonb_typeof(NEW.headers) <> 'object'
    OR NEW.aggregate_type = '' OR NEW.event_type = '' OR NEW.destination = ''
    OR NEW.payload IS NOT NULL AND NEW.payload_binary IS NOT NULL
  THEN
    PERFORM "postbox".require_valid(NEW, TG_TABLE_SCHEMA, TG_TABLE_NAME);

    -- postbox itself puts archived events (txid 0) and held events into the partition outbox_kept (bin -1).
    IF NEW.bin = -1 AND (NEW.txid = '0' OR EXISTS (
      SELECT
      FROM "postbox".held
      WHERE stream = ANY (ARRAY(SELECT stream FROM "postbox".lease)) AND id = NEW.id))
    THEN
      RETURN NULL;
    END IF;

    RAISE check_violation USING
      MESSAGE = format('an outbox row with txid %s, id %s and bin %s would never be published',
        NEW.txid, NEW.id, NEW.bin),
      HINT = 'Leave the columns txid, id and bin out of the INSERT. If their defaults were changed, run postbox repair. '
        'Restore a data-only dump with --disable-triggers, then run postbox rebase.';
  END IF;

  -- As in publish(), for a plain INSERT.
  IF "postbox".is_repeat() THEN
    DELETE FROM "postbox".outbox o
    WHERE o.id = NEW.id AND o.bin = NEW.bin;
    RETURN NULL;
  END IF;

  IF at_ms < skip_until THEN
    RETURN NULL;
  END IF;

  -- A notification is only a hint, so it is omitted wherever it could fail the writer's transaction:
  --   - NOTIFY rules out PREPARE TRANSACTION. A server that allows prepared transactions therefore notifies only with
  --     `postbox.wake = on`, which you can set with ALTER ROLE or ALTER DATABASE.
  --   - A full notification queue fails the commit, so notifications stop when the queue is half full.
  IF coalesce(
      nullif(current_setting('postbox.wake', true), '') = 'on',
      current_setting('max_prepared_transactions') = '0')
    AND pg_notification_queue_usage() < 0.5
  THEN
    -- Transactions that notify commit one at a time, which is slow with a distant standby. So a writer skips while another
    -- has yet to commit its notification. With a lock for each second, a long transaction silences only those that began with it.
    IF has_function_privilege('pg_try_advisory_xact_lock(bigint)'::regprocedure, 'EXECUTE') THEN
      IF NOT pg_try_advisory_xact_lock(hashtextextended(TG_TABLE_SCHEMA, date_part('epoch', now())::bigint)) THEN
        RETURN NULL;
      END IF;
    END IF;

    -- A lone event lets the next writer notify too, so the relay need not look again. After two events within 20 ms, all
    -- writers skip for 20 ms. An assignment costs less than PERFORM.
    ignored := setval($name$"postbox".wake$name$, CASE WHEN at_ms < skip_until + 20 THEN at_ms + 20 ELSE at_ms - 1 END)::text
      || pg_notify(TG_TABLE_SCHEMA, '')::text;
  END IF;

  RETURN NULL;
END $body$;

-- Before version 8, the trigger had a condition or did not exist. This locks the outbox only then.
DO $body$
BEGIN
  PERFORM "postbox".install_guard()
  WHERE NOT EXISTS (
    SELECT
    FROM pg_catalog.pg_trigger t
    WHERE t.tgrelid = $name$"postbox".outbox$name$::regclass AND t.tgname = 'guard' AND t.tgqual IS NULL);
END $body$;

DROP FUNCTION IF EXISTS "postbox".wake() CASCADE;

-- These overloads are unchanged. They must follow the functions that they call.
CREATE OR REPLACE FUNCTION "postbox".publish(
  aggregate_type "postbox".outbox_text, aggregate_id anycompatible, event_type text, payload json DEFAULT NULL,
  payload_binary bytea DEFAULT NULL, headers jsonb DEFAULT '{}', event_id uuid DEFAULT NULL, aggregate_seq bigint DEFAULT NULL,
  schema_version integer DEFAULT 1, content_type text DEFAULT NULL, destination text DEFAULT NULL,
  available_at timestamptz DEFAULT NULL, ordered boolean DEFAULT false
) RETURNS uuid LANGUAGE sql AS $body$
  SELECT "postbox".publish(aggregate_type::text, aggregate_id::text, event_type, payload, payload_binary, headers,
    event_id, aggregate_seq, schema_version, content_type, destination, available_at, ordered)
$body$;

CREATE OR REPLACE FUNCTION "postbox".publish(
  aggregate_type "postbox".outbox_text, aggregate_id anycompatible, event_type "postbox".outbox_text, payload jsonb,
  payload_binary bytea DEFAULT NULL, headers jsonb DEFAULT '{}', event_id uuid DEFAULT NULL, aggregate_seq bigint DEFAULT NULL,
  schema_version integer DEFAULT 1, content_type text DEFAULT NULL, destination text DEFAULT NULL,
  available_at timestamptz DEFAULT NULL, ordered boolean DEFAULT false
) RETURNS uuid LANGUAGE sql AS $body$
  SELECT "postbox".publish(aggregate_type::text, aggregate_id::text, event_type::text, payload::json, payload_binary, headers,
    event_id, aggregate_seq, schema_version, content_type, destination, available_at, ordered)
$body$;

CREATE OR REPLACE FUNCTION "postbox".next_seq(aggregate_type "postbox".outbox_text, aggregate_id anycompatible) RETURNS bigint
LANGUAGE sql AS $body$
  SELECT "postbox".next_seq(aggregate_type::text, aggregate_id::text)
$body$;

-- The events that have failed, wait, or are delayed or discarded. The comment on the table `held` explains the states.
CREATE VIEW "postbox".held_event AS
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
FROM "postbox".held
WHERE state <> 'done';

-- A role that may read the table may also read its view.
DO $body$
DECLARE
  reader text;
BEGIN
  FOR reader IN
    SELECT DISTINCT a.grantee::regrole::text
    FROM pg_class c, aclexplode(c.relacl) a
    WHERE c.oid = $name$"postbox".held$name$::regclass AND a.privilege_type = 'SELECT' AND a.grantee <> 0
  LOOP
    EXECUTE format('GRANT SELECT ON %s TO %s', $name$"postbox".held_event$name$, reader);
  END LOOP;
END $body$;

-- A retention error gets a column of its own. Relays queue behind a waiting ALTER TABLE, so each try waits only briefly for
-- the locks. Writers need neither lock.
DO $body$
DECLARE
  usual_timeout text := current_setting('lock_timeout');
BEGIN
  PERFORM set_config('lock_timeout', '1500ms', true);

  FOR attempt IN 1..4 LOOP
    BEGIN
      -- The view comes first, as in a query of it. This statement only locks it. LOCK TABLE would lock the outbox too.
      ALTER VIEW "postbox".lag RESET (security_barrier);
      LOCK TABLE "postbox".lease;
      EXIT;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
      IF attempt = 4 THEN
        RAISE;
      END IF;
      PERFORM pg_sleep(1);
    END;
  END LOOP;

  PERFORM set_config('lock_timeout', usual_timeout, true);
END $body$;

ALTER TABLE "postbox".lease ADD COLUMN IF NOT EXISTS retention_error text;

CREATE OR REPLACE VIEW "postbox".lag AS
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
      FROM "postbox".outbox o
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
FROM "postbox".lease l

-- c: the shard's position.
LEFT JOIN LATERAL (
  SELECT *
  FROM "postbox".cursor c
  WHERE c.stream = l.stream AND c.shard = l.shard
  ORDER BY c.seq DESC
  LIMIT 1
) c ON true

-- p: the events after that position. Without a cursor, the snapshot is one in which nothing is visible.
CROSS JOIN LATERAL "postbox".pending(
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
    FROM "postbox".held
  ) h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'waiting', 'dead')
) h

-- t: events that wait for their time. There may be a million, so this query needs only the index held_due.
CROSS JOIN LATERAL (
  SELECT
    count(*) FILTER (WHERE state = 'delayed') AS delayed,
    count(*) FILTER (WHERE state = 'replay') AS replay,
    clock_timestamp() - min(due_at) FILTER (WHERE state = 'delayed' AND due_at < clock_timestamp()) AS oldest_due
  FROM "postbox".held h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'delayed', 'replay')
) t

-- b: the checkpoint that passed the oldest retained event. A writer can set created_at, so that column is not used.
LEFT JOIN LATERAL (
  SELECT p.at
  FROM (
    SELECT CASE WHEN bin < 6 * c.generation THEN '0'::xid8 ELSE txid END AS txid
    FROM "postbox".outbox
    WHERE bin >= 0
    ORDER BY id
    LIMIT 1
  ) o
  CROSS JOIN LATERAL (
    SELECT at
    FROM "postbox".cursor p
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
  FROM "postbox".held h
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

-- Schedules. When one is due, the relay publishes its event and advances `next_at`, in one transaction. Only the relay reads
-- cron expressions, so it also computes the first due time.
CREATE TABLE "postbox".schedule (
  name       text COLLATE "C" PRIMARY KEY,
  cron       text        NOT NULL,
  zone       text        NOT NULL,
  event_type text        NOT NULL,
  payload    json        NOT NULL,
  since      timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when it got its `cron` and its `zone`
  next_at    timestamptz,                                     -- null until a relay has computed it
  error      text                                             -- why the relay cannot compute it
);

CREATE INDEX schedule_next ON "postbox".schedule (next_at);

-- Adds a schedule, or replaces the one with this name. A time that is already due still gets its event.
CREATE FUNCTION "postbox".store_schedule(name text, cron text, event_type text, payload json DEFAULT '{}', zone text DEFAULT 'UTC')
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  IF (name ~ '^[-A-Za-z0-9_.:]{1,200}$') IS NOT TRUE THEN
    RAISE EXCEPTION 'the name of a schedule must have 1 to 200 letters, digits or the characters - _ . :'
      USING ERRCODE = 'PB012';
  ELSIF (cron ~ '^ *(@(hourly|daily|weekly|monthly|yearly)|[^ ]+( +[^ ]+){4}) *$' AND length(cron) <= 1000) IS NOT TRUE THEN
    RAISE EXCEPTION 'a cron expression has five fields, as in "0 3 * * *": minute, hour, day, month and weekday'
      USING ERRCODE = 'PB012';
  -- Each line has the values of one field. Without this check, a typo would replace a schedule that works.
  ELSIF cron !~ concat(
      '(?i)^ *([-*,]|(/[0-9]+|[0-5]?[0-9])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|[01]?[0-9]|2[0-3])(?![0-9]))+',
      ' +([-*,?LW]|(/[0-9]+|0?[1-9]|[12][0-9]|3[01])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|0?[1-9]|1[0-2])(?![0-9])|jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)+',
      ' +([-*,?L#+]|(/[0-9]+|0?[0-7])(?![0-9])|mon|tue|wed|thu|fri|sat|sun)+ *$|^ *@[a-z]+ *$') THEN
    RAISE EXCEPTION
      'the cron expression has a wrong field: the minute is 0-59, the hour 0-23, the day 1-31, the month 1-12, the weekday 0-7'
      USING ERRCODE = 'PB012';
  ELSIF (length(event_type) BETWEEN 1 AND 1000 AND length(zone) BETWEEN 1 AND 100 AND payload IS NOT NULL) IS NOT TRUE THEN
    RAISE EXCEPTION 'a schedule needs an event type, a JSON payload and a time zone'
      USING ERRCODE = 'PB012';
  ELSIF octet_length(payload::text) > "postbox".payload_max() THEN
    RAISE EXCEPTION 'the payload has % bytes, at most % are taken', octet_length(payload::text), "postbox".payload_max()
      USING ERRCODE = 'PB001';
  END IF;

  -- This fails for an unknown zone.
  PERFORM now() AT TIME ZONE zone;

  -- Every replica may store the same schedule at its start, and none of them must wait for another.
  PERFORM FROM "postbox".schedule s
  WHERE (s.name, s.cron, s.zone, s.event_type, s.payload::text) = (name, cron, zone, event_type, payload::text);
  IF FOUND THEN
    RETURN;
  END IF;

  INSERT INTO "postbox".schedule AS s (name, cron, zone, event_type, payload)
  VALUES (name, cron, zone, event_type, payload)
  ON CONFLICT ON CONSTRAINT schedule_pkey DO UPDATE
  SET event_type = excluded.event_type, payload = excluded.payload;

  UPDATE "postbox".schedule s
  SET cron = cron, zone = zone, since = clock_timestamp(), error = NULL,
    next_at = CASE WHEN s.next_at <= clock_timestamp() THEN s.next_at END
  WHERE s.name = name AND (s.cron, s.zone) <> (cron, zone);
END $body$;

-- Does nothing if there is no such schedule.
CREATE FUNCTION "postbox".remove_schedule(name text)
RETURNS void
LANGUAGE sql
AS $body$
  DELETE FROM "postbox".schedule s
  WHERE s.name = $1
$body$;

COMMENT ON TABLE "postbox".schedule IS
  'postbox: the schedules, whose events the relay publishes when they are due.';

-- Whoever may publish may store schedules, except the roles of an HTTP API. A relay, which writes the cursor, may publish
-- their events.
DO $body$
DECLARE
  outbox  regclass := pg_typeof(NULL::"postbox".outbox)::text;
  cursors regclass := pg_typeof(NULL::"postbox".cursor)::text;
  home    text := (SELECT c.relnamespace::regnamespace::text FROM pg_catalog.pg_class c WHERE c.oid = outbox);
  granted record;
BEGIN
  FOR granted IN
    SELECT DISTINCT own.relation, a.grantee::regrole AS role
    FROM (
      SELECT c.oid, coalesce(c.relacl, acldefault('r', c.relowner))
      FROM pg_catalog.pg_class c
      WHERE c.oid IN (outbox, cursors)
      UNION ALL
      SELECT t.attrelid, t.attacl
      FROM pg_catalog.pg_attribute t
      WHERE t.attrelid = outbox AND t.attname = 'event_type') own (relation, acl)
    CROSS JOIN aclexplode(own.acl) a
    WHERE a.privilege_type = 'INSERT' AND a.grantee <> 0
      AND a.grantee::regrole::text NOT IN ('anon', 'anonymous', 'authenticated', 'web_anon')
  LOOP
    IF granted.relation = outbox THEN
      EXECUTE format('GRANT SELECT, INSERT, UPDATE, DELETE ON %1$s.schedule TO %2$s;
        GRANT EXECUTE ON FUNCTION %1$s.store_schedule, %1$s.remove_schedule TO %2$s', home, granted.role);
    ELSIF NOT has_table_privilege(granted.role, outbox, 'INSERT') THEN
      EXECUTE format('GRANT SELECT, UPDATE (next_at, error) ON %1$s.schedule TO %2$s;
        GRANT INSERT (event_id, aggregate_type, aggregate_id, event_type, payload, headers) ON %1$s.outbox TO %2$s',
        home, granted.role);
    END IF;
  END LOOP;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('outbox', 10, '63f28d3fa2058233', 9);
END IF;
END $postbox$;
-- On hosts such as Supabase, default privileges grant each new object to the roles of an HTTP API. This block revokes them on
-- postbox's objects. It does nothing on a server without such a role.
DO $postbox$
DECLARE
  home    oid := '"postbox"'::regnamespace;
  api     oid[] := ARRAY(SELECT oid FROM pg_roles WHERE rolname IN ('anon', 'anonymous', 'authenticated', 'web_anon'));
  own     oid[];
  users   oid[];
  granted record;
BEGIN
  IF cardinality(api) = 0 THEN
    RETURN;
  END IF;

  -- The API roles are also members of PUBLIC, whose id is 0.
  IF EXISTS (SELECT FROM unnest(api) role WHERE has_schema_privilege(role, home, 'USAGE')) THEN
    api := api || 0::oid;
  END IF;

  own := ARRAY(
    WITH named AS (
      SELECT oid
      FROM pg_class
      WHERE relnamespace = '"postbox"'::regnamespace AND relname IN (
        'migration', 'outbox', 'outbox_0', 'outbox_1', 'outbox_2',
        'outbox_3', 'outbox_4', 'outbox_5', 'outbox_kept', 'cursor',
        'lease', 'relay', 'act', 'held', 'sequence',
        'wake', 'lag', 'held_event', 'schedule')
    )
    SELECT oid
    FROM pg_class
    WHERE relnamespace = '"postbox"'::regnamespace
      AND relkind IN ('r', 'p', 'v', 'S')
      AND oid IN (
        SELECT oid FROM named
        UNION ALL
        SELECT inhrelid FROM pg_inherits JOIN named ON named.oid = inhparent
        UNION ALL
        SELECT objid
        FROM pg_depend
        JOIN named ON named.oid = refobjid
        WHERE classid = 'pg_class'::regclass AND refclassid = classid AND deptype = 'i'));

  -- A role that lacks one of its default privileges has got the others on purpose, and keeps them.
  FOR granted IN
    SELECT c.oid::regclass AS relation, CASE role WHEN 0 THEN 'PUBLIC' ELSE role::regrole::text END AS role,
      (SELECT string_agg(format('%s (%I)', a.privilege_type, attname), ', ')
       FROM pg_attribute, aclexplode(attacl) a
       WHERE attrelid = c.oid AND NOT attisdropped AND a.grantee = role) AS on_columns
    FROM pg_class c, unnest(api) role
    WHERE c.oid = ANY (own)
      AND c.relowner <> role
      AND pg_has_role(c.relowner, 'USAGE')
      AND EXISTS (
        SELECT
        FROM pg_default_acl d, aclexplode(d.defaclacl) a
        WHERE d.defaclnamespace IN (0, home)
          AND d.defaclobjtype::text = CASE c.relkind WHEN 'S' THEN 'S' ELSE 'r' END
          AND a.grantee = role
        GROUP BY d.oid
        HAVING array_agg(a.privilege_type) <@ ARRAY(SELECT privilege_type FROM aclexplode(c.relacl) WHERE grantee = role))
  LOOP
    EXECUTE format('REVOKE ALL ON %s FROM %s CASCADE', granted.relation, granted.role);

    -- That has also revoked the grants on columns, which are never a default.
    IF granted.on_columns IS NOT NULL THEN
      EXECUTE format('GRANT %s ON %s TO %s', granted.on_columns, granted.relation, granted.role);
    END IF;
  END LOOP;

  users := ARRAY(
    SELECT a.grantee FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = ANY (own)
    UNION
    SELECT a.grantee FROM pg_attribute, aclexplode(attacl) a WHERE attrelid = ANY (own));

  -- These functions write with their owner's privileges. Only the roles that may use a table keep them.
  FOR granted IN
    SELECT p.oid::regprocedure AS routine, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
    FROM unnest(ARRAY['"postbox".next_seq(text, text)', '"postbox".use_seq(text, text, bigint)']::text[]) signature
    JOIN pg_proc p ON p.oid = to_regprocedure(signature)
    CROSS JOIN aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a
    WHERE a.grantee = ANY (api)
      AND a.grantee <> ALL (users || p.proowner)
      AND pg_has_role(p.proowner, 'USAGE')
  LOOP
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE', granted.routine, granted.role);

    IF granted.role = 'PUBLIC' AND cardinality(users) > 0 THEN
      EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', granted.routine, array_to_string(users::regrole[], ', '));
    END IF;
  END LOOP;
END $postbox$;
SET LOCAL standard_conforming_strings = on;
SET LOCAL client_min_messages = warning;
SET LOCAL lock_timeout = '10s';
DO $postbox$ BEGIN
PERFORM pg_advisory_xact_lock(1885498729, hashtext('postbox'));
IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'postbox') THEN
  CREATE SCHEMA "postbox";
END IF;
IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'postbox' AND tablename = 'migration') THEN
  CREATE TABLE "postbox".migration (part text, version integer, checksum text NOT NULL,
    applied_at timestamptz NOT NULL DEFAULT now(), applied_by text NOT NULL DEFAULT current_user, PRIMARY KEY (part, version));
END IF;
END $postbox$;
DO $postbox$ DECLARE
was_on boolean := "postbox".commit_order();
is_on boolean := was_on OR obj_description('"postbox".commit_order()'::regprocedure, 'pg_proc') IS NULL;
replication text := (
  SELECT format('publication "%s"', pubname)
  FROM pg_publication p
  JOIN pg_publication_tables t USING (pubname)
  WHERE p.pubupdate AND t.schemaname = 'postbox' AND t.tablename ~ '^outbox(_[0-9]+)?$'
  UNION
  SELECT format('slot "%s"', slot_name)
  FROM pg_replication_slots
  WHERE plugin = 'decoderbufs' AND database = current_database()
  ORDER BY 1
  LIMIT 1);
user_trigger text := (
  SELECT t.tgname
  FROM pg_trigger t
  JOIN pg_class c ON c.oid = t.tgrelid
  JOIN pg_namespace n ON n.oid = c.relnamespace
  WHERE n.nspname = 'postbox' AND c.relname ~ '^outbox(_[0-9]+)?$'
    AND t.tgtype & 16 <> 0 AND t.tgenabled IN ('O', 'A') AND NOT t.tgisinternal AND t.tgname <> 'guard_update'
  ORDER BY 1
  LIMIT 1);
BEGIN
IF is_on AND NOT was_on AND replication IS NOT NULL THEN
  RAISE EXCEPTION 'commit order changes some ids of the outbox, and % would replicate that', replication
    USING HINT = 'Set commit_order under [source], and run or print `postbox setup` again. Set it to false for Debezium, which would send those events twice, and to true for a replica. See "Upgrading from 0.6.0" in the changelog.';
END IF;
IF is_on AND NOT was_on AND user_trigger IS NOT NULL THEN
  RAISE EXCEPTION 'commit order changes some ids of the outbox, and that would run your trigger "%"', user_trigger
    USING HINT = 'Set commit_order under [source], and run or print `postbox setup` again. Set it to true if the trigger allows an UPDATE of id and needs no search_path, and to false otherwise. See "Upgrading from 0.6.0" in the changelog.';
END IF;
PERFORM "postbox".set_commit_order(is_on);
END $postbox$;
DO $postbox$ BEGIN -- restores the settings for the rest of the transaction
PERFORM set_config(name, saved, true) FROM unnest('{lock_timeout,client_min_messages,standard_conforming_strings}'::text[]) name,
  current_setting('postbox.saved_' || name, true) saved WHERE saved <> '';
END $postbox$;
