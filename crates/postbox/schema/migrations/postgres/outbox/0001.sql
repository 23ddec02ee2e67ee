-- checksum: 76a7cb6e21155e77
-- The outbox as an insert-only log on PostgreSQL 14 and later. Writers insert rows and nobody ever updates one; relays
-- read what became visible between two snapshots, and record how far they got in `cursor`.
-- {schema} stands for the quoted name of the schema. Nothing here rests on search_path: bodies are parsed when they are
-- created, or name the schema. Nothing is ever dropped.

-- ---------------------------------------------------------------------------------------------------------------------
-- Defaults of the outbox
-- ---------------------------------------------------------------------------------------------------------------------

-- For how long a published event stays at least, in seconds. `postbox migrate` replaces this function and bin() with what
-- the key source.retention says; a relay whose key says more keeps events that long.
CREATE FUNCTION {schema}.retention_seconds() RETURNS bigint LANGUAGE sql STABLE PARALLEL SAFE
RETURN 604800;

-- Which of the six bins a new event goes to: generation * 6 + period % 6. A period is a quarter of the retention: four
-- are kept, one is written, one is emptied. No event is lost when its length changes, whatever the new one and whoever
-- writes meanwhile: whether a bin may go is told by the transaction ids in it. It stands here as a number, since each
-- function called would add a tenth to the planning of an INSERT. The generation is that of the cluster: 0 in the
-- first.
CREATE FUNCTION {schema}.bin() RETURNS smallint LANGUAGE sql STABLE PARALLEL SAFE
RETURN (0 * 6 + date_part('epoch', now())::bigint / 151200 % 6)::smallint;

-- The slot of a key, 0 to 255: a shard has the keys with slot % shards = shard. Asked when events are read: as a generated
-- column it would be a third of what an INSERT costs (14 of 42 us).
CREATE FUNCTION {schema}.slot(aggregate_type text, aggregate_id text) RETURNS integer LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN (hashtextextended(aggregate_type || '/' || aggregate_id, 0) & 255)::integer;

-- A UUID of version 7 (RFC 9562): 48 bits of milliseconds, the rest random.
CREATE FUNCTION {schema}.uuid7() RETURNS uuid LANGUAGE sql VOLATILE PARALLEL SAFE
RETURN encode(set_bit(set_bit(overlay(
  uuid_send(gen_random_uuid()) PLACING substring(int8send((date_part('epoch', clock_timestamp()) * 1000)::bigint) FROM 3) FROM 1 FOR 6
), 52, 1), 53, 1), 'hex')::uuid;

-- The greatest payload that publish() takes, in bytes. Sinks take 1,000,000 unless they are told to take more, envelope and
-- headers included: 16 KiB are left for these. It is no constraint of the table, since it is the broker's limit, not the log's, and changes
-- with it: by replacing this function, without a lock.
CREATE FUNCTION {schema}.payload_max() RETURNS integer LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN 1000000 - 16384;

-- ---------------------------------------------------------------------------------------------------------------------
-- The log
-- ---------------------------------------------------------------------------------------------------------------------

CREATE TABLE {schema}.outbox (
  -- The writer's top-level transaction, also under SAVEPOINT. It stands before id, so that it is known before the id is drawn.
  txid           xid8        NOT NULL DEFAULT pg_current_xact_id(),
  aggregate_seq  bigint,                                          -- the aggregate's version, where the service has one; before id, so that next_seq() waits first
  -- CACHE 1: with more, the order of ids is not the order of row locks, and order within a key rests on that.
  id             bigint      GENERATED ALWAYS AS IDENTITY (CACHE 1),
  event_id       uuid        NOT NULL DEFAULT {schema}.uuid7(),   -- made by the domain, or here; never by a relay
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
  bin            smallint    NOT NULL DEFAULT {schema}.bin(),
  PRIMARY KEY (id, bin),        -- pages and replays read by id; some publications want a key
  CONSTRAINT outbox_names_not_empty CHECK (aggregate_type <> '' AND event_type <> '' AND destination <> ''),
  CONSTRAINT outbox_one_payload     CHECK (payload IS NULL OR payload_binary IS NULL),
  CONSTRAINT outbox_headers_object  CHECK (jsonb_typeof(headers) = 'object'),
  CONSTRAINT outbox_created_at_finite CHECK (isfinite(created_at))            -- 'infinity' cannot be reckoned with
) PARTITION BY LIST (bin);
CREATE TABLE {schema}.outbox_0 PARTITION OF {schema}.outbox FOR VALUES IN (0);
CREATE TABLE {schema}.outbox_1 PARTITION OF {schema}.outbox FOR VALUES IN (1);
CREATE TABLE {schema}.outbox_2 PARTITION OF {schema}.outbox FOR VALUES IN (2);
CREATE TABLE {schema}.outbox_3 PARTITION OF {schema}.outbox FOR VALUES IN (3);
CREATE TABLE {schema}.outbox_4 PARTITION OF {schema}.outbox FOR VALUES IN (4);
CREATE TABLE {schema}.outbox_5 PARTITION OF {schema}.outbox FOR VALUES IN (5);
-- What is still held when its bin is emptied: dead events, and those behind them. All streams have passed it, so no cursor
-- reads here; held rows find their events by id.
CREATE TABLE {schema}.outbox_kept PARTITION OF {schema}.outbox FOR VALUES IN (-1);
-- Relays read in UTF-8, and one text that cannot be told in it would fail the whole page that it is in. Other encodings
-- can hold such (byte 0x81 of WIN1252), so there a write that brings one is refused with SQLSTATE 22P05. In UTF8 nothing
-- is to be asked, and from SQL_ASCII relays read bytes.
DO $body$ BEGIN
  IF current_setting('server_encoding') NOT IN ('UTF8', 'SQL_ASCII') THEN
    EXECUTE format('ALTER TABLE %s ADD CONSTRAINT outbox_is_utf8 CHECK (octet_length(convert_to(
      concat(aggregate_type, aggregate_id, event_type, content_type, destination, headers, payload), ''UTF8'')) > 0)', $name${schema}.outbox$name$);
  END IF;
END $body$;
CREATE INDEX outbox_poll       ON {schema}.outbox (txid, id);
CREATE INDEX outbox_event_id   ON {schema}.outbox (event_id);                 -- "was event X published, and when?"
CREATE INDEX outbox_created_at ON {schema}.outbox USING brin (created_at);    -- lists by time

-- ---------------------------------------------------------------------------------------------------------------------
-- Progress
-- ---------------------------------------------------------------------------------------------------------------------

-- Inserted only: it tells where each stream's shard stands (its newest row) and what was passed when (all rows).
CREATE TABLE {schema}.cursor (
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
CREATE INDEX cursor_newest ON {schema}.cursor (stream, shard, seq);
CREATE INDEX cursor_passed ON {schema}.cursor (stream, shard, xid);           -- trace(): the first row that passed a txid

-- Who owns a stream's shard. Few rows, updated each second or so: small pages, vacuumed at once.
CREATE TABLE {schema}.lease (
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
CREATE TABLE {schema}.relay (
  stream text        NOT NULL,
  owner  text        NOT NULL,  -- as in lease
  until  timestamptz NOT NULL,  -- it lives until then, if nothing else is said
  PRIMARY KEY (stream, owner)
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 500);

-- What operators did with events (`postbox events`), who and why: a row for each piece of a command, done in one transaction.
CREATE TABLE {schema}.act (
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
CREATE TABLE {schema}.held (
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
CREATE INDEX held_due ON {schema}.held (stream, shard, due_at, id) INCLUDE (state) WHERE state IN ('retry', 'delayed', 'replay');
CREATE INDEX held_key ON {schema}.held (stream, shard, key, id) INCLUDE (state, replay) WHERE state IN ('retry', 'waiting', 'dead');
CREATE INDEX held_dead ON {schema}.held (stream) WHERE state = 'dead';          -- asked four times a second where a stream halts

-- ---------------------------------------------------------------------------------------------------------------------
-- Waking
-- ---------------------------------------------------------------------------------------------------------------------

-- The wake lease: epoch milliseconds before which nobody needs to notify. Logged: an unlogged one can be unreadable on a standby
-- that was promoted, and then every INSERT would fail.
CREATE SEQUENCE {schema}.wake;

-- Who truncates the outbox gives up what is in it. With RESTART IDENTITY its numbers begin anew: neither the cursor nor a held row may
-- take the next events for those. Retention truncates single bins, for which this does not run.
CREATE FUNCTION {schema}.forget() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
  drawn bigint := (SELECT CASE WHEN is_called THEN last_value ELSE last_value - 1 END FROM {schema}.outbox_id_seq);
BEGIN
  IF TG_RELID <> $name${schema}.outbox$name$::regclass THEN
    RETURN NULL;                 -- somebody has a table of his own call it
  END IF;
  UPDATE {schema}.lease SET epoch = epoch + 1, owner = NULL, until = NULL;   -- what a relay has read by now it writes no more
  DELETE FROM {schema}.held;
  UPDATE {schema}.cursor SET id_floor = least(id_floor, drawn), max_id = least(max_id, drawn) WHERE greatest(id_floor, max_id) > drawn;
  RETURN NULL;
END $body$;
CREATE TRIGGER forget AFTER TRUNCATE ON {schema}.outbox FOR EACH STATEMENT EXECUTE FUNCTION {schema}.forget();

-- ---------------------------------------------------------------------------------------------------------------------
-- Writing: the same as an INSERT, with typed errors. SQLSTATEs:
--   PB001 the payload is larger than payload_max()         PB003 a header has a bad or reserved name or a bad value; or the
--                                                                content type is bad
--   PB002 both payload and payload_binary are given        PB004 a name is missing: aggregate type, aggregate id, event type
--   23505 the aggregate_seq is not above all that the aggregate has had: two writers took the same
-- ---------------------------------------------------------------------------------------------------------------------

-- The numbers of each aggregate's events. Its row is locked until the transaction ends, so writers of one aggregate take turns, and
-- its events go out in the order of their numbers.
CREATE TABLE {schema}.sequence (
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
CREATE FUNCTION {schema}.pending(since pg_snapshot, until pg_snapshot, last_id bigint, generation integer, shard integer, shards integer,
  OUT events bigint, OUT all_seen boolean, OUT oldest timestamptz)
LANGUAGE sql STABLE SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan
BEGIN ATOMIC
  WITH young AS (
    SELECT o.created_at, o.available_at FROM {schema}.outbox o
    WHERE o.txid >= pg_snapshot_xmax(coalesce(until, since)) AND o.bin >= 6 * generation
      AND {schema}.slot(o.aggregate_type, o.aggregate_id) % shards = shard
    ORDER BY o.txid, o.id LIMIT 10000 / shards + 1
  ), late AS (
    SELECT r.* FROM pg_snapshot_xip(coalesce(until, since)) x CROSS JOIN LATERAL (
      SELECT o.created_at, o.available_at FROM {schema}.outbox o
      WHERE o.txid >= x AND o.txid <= x AND o.bin >= 6 * generation
        AND {schema}.slot(o.aggregate_type, o.aggregate_id) % shards = shard ORDER BY o.txid, o.id LIMIT 10000 / shards + 1) r
    LIMIT 10000 / shards + 1
  ), page AS (
    SELECT o.* FROM {schema}.outbox o WHERE until IS NOT NULL AND o.id > last_id AND o.bin >= 6 * generation ORDER BY o.id LIMIT 10001
  ), pending AS (
    SELECT * FROM young UNION ALL SELECT * FROM late UNION ALL
    SELECT created_at, available_at FROM page
    WHERE NOT pg_visible_in_snapshot(txid, since) AND pg_visible_in_snapshot(txid, until)
      AND {schema}.slot(aggregate_type, aggregate_id) % shards = shard
  )
  SELECT count(*), greatest((SELECT count(*) FROM young), (SELECT count(*) FROM late)) <= 10000 / shards AND (SELECT count(*) FROM page) <= 10000,
    min(greatest(created_at, available_at)) FROM pending;
END;

-- One row per stream and shard.
CREATE VIEW {schema}.lag AS
SELECT l.stream, l.shard,
  CASE WHEN l.until > clock_timestamp() THEN l.owner END AS owner,
  greatest(a.oldest_pending, h.oldest_held) AS oldest_unpublished,              -- the dead have their own
  CASE WHEN p.all_seen THEN p.events ELSE greatest(p.events, (
    SELECT (o.id - CASE WHEN c.until IS NULL THEN coalesce(c.max_id, 0) ELSE c.last_id END) / l.shards FROM {schema}.outbox o ORDER BY o.id DESC LIMIT 1)) END AS pending,
  NOT p.all_seen AS pending_is_estimate,
  h.retry, h.waiting, t.delayed, h.dead, t.replay, h.oldest_held, h.oldest_dead,
  clock_timestamp() - c.at AS last_settled,
  clock_timestamp() - b.at AS oldest_bin,       -- since the oldest event that retention has left was passed
  coalesce(l.error, e.error) AS last_error,     -- of the stream as a whole, or of the event that failed last
  a.oldest_pending                              -- without what failed and what waits behind it
FROM {schema}.lease l
LEFT JOIN LATERAL (SELECT * FROM {schema}.cursor c WHERE c.stream = l.stream AND c.shard = l.shard ORDER BY c.seq DESC LIMIT 1) c ON true
CROSS JOIN LATERAL {schema}.pending(coalesce(c.since, '1:1:'), c.until, coalesce(c.last_id, 0), coalesce(c.generation, 0), l.shard, l.shards) p
CROSS JOIN LATERAL (
  SELECT count(*) FILTER (WHERE state = 'retry') AS retry, count(*) FILTER (WHERE state = 'waiting') AS waiting,
    count(*) FILTER (WHERE state = 'dead') AS dead,
    clock_timestamp() - min(since) FILTER (WHERE state IN ('retry', 'waiting')) AS oldest_held,
    clock_timestamp() - min(since) FILTER (WHERE state = 'dead') AS oldest_dead
  FROM (SELECT *, CASE WHEN replay = 0 THEN event_created_at ELSE held_at END AS since FROM {schema}.held) h
  WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'waiting', 'dead')) h
CROSS JOIN LATERAL (                                                             -- a million may wait for their time: the index alone tells
  SELECT count(*) FILTER (WHERE state = 'delayed') AS delayed, count(*) FILTER (WHERE state = 'replay') AS replay,
    clock_timestamp() - min(due_at) FILTER (WHERE state = 'delayed' AND due_at < clock_timestamp()) AS oldest_due
  FROM {schema}.held h WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'delayed', 'replay')) t
LEFT JOIN LATERAL (                                                              -- not by created_at, which is the writer's own
  SELECT p.at FROM (SELECT CASE WHEN bin < 6 * c.generation THEN '0'::xid8 ELSE txid END AS txid FROM {schema}.outbox WHERE bin >= 0 ORDER BY id LIMIT 1) o
  CROSS JOIN LATERAL (SELECT at FROM {schema}.cursor p WHERE p.stream = l.stream AND p.shard = l.shard AND p.generation = c.generation
    AND p.xid > o.txid AND pg_visible_in_snapshot(o.txid, p.since) ORDER BY p.xid LIMIT 1) p) b ON true
LEFT JOIN LATERAL (SELECT error FROM {schema}.held h WHERE h.stream = l.stream AND h.shard = l.shard AND h.state IN ('retry', 'waiting', 'dead')
  AND error IS NOT NULL ORDER BY changed_at DESC LIMIT 1) e ON true
CROSS JOIN LATERAL (SELECT greatest(CASE WHEN p.oldest IS NOT NULL THEN greatest(clock_timestamp() - least(p.oldest, clock_timestamp()), interval '0') END,
  t.oldest_due) AS oldest_pending) a;

-- What became of an event: one row per stream and one for each time that an operator had it sent once more, one without a
-- stream while no relay has ever run, none when the log does not have it. It was passed by the first cursor row that sees its
-- transaction, or that had paged beyond its id; of what is kept for the streams that hold it, only these tell. By sent_at it had been handed to the sink; at published_at its publication
-- was recorded.
CREATE FUNCTION {schema}.trace(event_id uuid) RETURNS TABLE (stream text, shard smallint, state text,
  written_at timestamptz, sent_at timestamptz, published_at timestamptz, relay text, attempts integer, error text, operator text)
LANGUAGE sql STABLE
BEGIN ATOMIC
  SELECT l.stream, l.shard,
    CASE WHEN h.state = 'done' THEN 'published' WHEN h.state IS NOT NULL THEN h.state
      WHEN c.epoch < 0 THEN 'skipped' WHEN c.at IS NOT NULL THEN 'published'
      WHEN (SELECT b.epoch < 0 AND b.generation > o.bin / 6 FROM {schema}.cursor b     -- it began after a rebase
        WHERE b.stream = l.stream AND b.shard = 0 ORDER BY b.seq LIMIT 1) THEN 'skipped' ELSE 'pending' END,
    o.created_at,
    CASE WHEN h.state IS NULL THEN c.sent_at ELSE h.sent_at END,
    CASE WHEN h.state = 'done' THEN h.changed_at WHEN h.state IS NULL AND c.epoch >= 0 THEN c.at END,
    CASE WHEN h.state IS NULL THEN c.relay ELSE h.relay END,
    CASE WHEN h.state = 'done' THEN h.attempts + 1 WHEN h.state IS NOT NULL THEN h.attempts WHEN c.epoch >= 0 THEN 1 ELSE 0 END,
    CASE WHEN h.state <> 'done' THEN h.error END,
    a.verb || ' by ' || a.who || coalesce(': ' || a.why, '')          -- the last thing that was done with it by hand
  FROM {schema}.outbox o
  LEFT JOIN {schema}.lease l ON {schema}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard
  LEFT JOIN LATERAL (SELECT 0::bigint AS replay UNION SELECT r.replay FROM {schema}.held r WHERE r.stream = l.stream AND r.id = o.id AND r.replay > 0) again ON true
  LEFT JOIN {schema}.held h ON h.stream = l.stream AND h.id = o.id AND h.replay = again.replay
  LEFT JOIN {schema}.act a ON a.id = h.act
  LEFT JOIN LATERAL (
    SELECT p.* FROM unnest(l.former || l.shards) n CROSS JOIN LATERAL (
      SELECT c.at, c.sent_at, c.relay, c.epoch FROM {schema}.cursor c
      WHERE c.stream = l.stream AND c.shard = {schema}.slot(o.aggregate_type, o.aggregate_id) % n AND c.shards = n
        AND c.generation = o.bin / 6 AND c.xid > o.txid AND o.bin >= 0
        AND (pg_visible_in_snapshot(o.txid, c.since) OR pg_visible_in_snapshot(o.txid, c.until) AND o.id <= c.last_id)
      ORDER BY c.xid LIMIT 1) p
    ORDER BY p.at LIMIT 1) c ON true
  WHERE o.event_id = trace.event_id AND (o.bin >= 0 OR h.state IS NOT NULL)
  ORDER BY o.id, l.stream, again.replay;
END;
