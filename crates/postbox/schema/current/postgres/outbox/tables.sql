-- The outbox on PostgreSQL 14 and later: an append-only log of events.
--
-- Writers insert rows, and nobody updates them after their commit. A relay reads the rows that became visible between
-- two snapshots, and records its position in the tables of progress.sql. Retention truncates whole partitions, which
-- are called bins.
--
-- Nothing depends on search_path: each function body either names the schema or is parsed when it is created.

-- The minimum time for which a published event is kept. `postbox migrate` rewrites this function and bin() from the
-- setting source.retention. A relay that is configured with a longer retention keeps events for that longer time.
CREATE FUNCTION {schema}.retention_seconds()
RETURNS bigint
LANGUAGE sql STABLE PARALLEL SAFE
RETURN 604800;

-- The partition for a new event: generation * 6 + period % 6.
--
-- A period is a quarter of the retention. Of the six partitions, four are retained, one is being written, and one is
-- being emptied. Any change of the period is safe, even during writes, because the transaction ids in a partition
-- decide whether it may be truncated.
--
-- The generation starts at 0. Transaction ids are comparable only within one cluster, so `postbox rebase` starts a new
-- generation, with its own partitions, after the database has moved to another cluster.
--
-- Both numbers are literals, because each function call would add a tenth to the planning time of an INSERT.
CREATE FUNCTION {schema}.bin()
RETURNS smallint
LANGUAGE sql STABLE PARALLEL SAFE
RETURN (0 * 6 + date_part('epoch', now())::bigint / 151200 % 6)::smallint;

-- An aggregate's hash bucket, from 0 to 255. A shard serves the aggregates with slot % shards = shard.
-- Readers compute it, because a generated column would be a third of the cost of an INSERT (14 of 42 microseconds).
CREATE FUNCTION {schema}.slot(aggregate_type text, aggregate_id text)
RETURNS integer
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN (hashtextextended(aggregate_type || '/' || aggregate_id, 0) & 255)::integer;

-- A version 7 UUID (RFC 9562). It overwrites the first 48 bits of a random UUID with the Unix time in milliseconds,
-- and sets two bits to turn version 4 into version 7.
CREATE FUNCTION {schema}.uuid7()
RETURNS uuid
LANGUAGE sql VOLATILE PARALLEL SAFE
RETURN encode(
  set_bit(
    set_bit(
      overlay(
        uuid_send(gen_random_uuid())
        PLACING substring(int8send((date_part('epoch', clock_timestamp()) * 1000)::bigint) FROM 3)
        FROM 1 FOR 6),
      52, 1),
    53, 1),
  'hex')::uuid;

-- One row per event. PostgreSQL evaluates a new row's columns in order, so the order of the first three matters.
-- The trigger `guard` checks each row.
CREATE TABLE {schema}.outbox (
  -- The writer's top-level transaction, even inside a savepoint. It must be assigned before the id is allocated.
  txid           xid8        NOT NULL DEFAULT pg_current_xact_id(),
  -- The aggregate's version, if it has one. A call of next_seq() must wait for its lock before the id is allocated.
  aggregate_seq  bigint,
  -- An aggregate's events are sent in id order. With a larger cache, ids would not follow the order of row locks.
  id             bigint      GENERATED ALWAYS AS IDENTITY (CACHE 1),

  event_id       uuid        NOT NULL DEFAULT {schema}.uuid7(),   -- the writer may supply it; a relay never does
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  event_type     text        NOT NULL,
  schema_version integer     NOT NULL DEFAULT 1,

  -- An event has at most one payload. An event without one is a tombstone.
  payload        json,                                            -- validated, but unlike jsonb kept byte for byte
  payload_binary bytea,                                           -- Avro, Protobuf or any other format
  content_type   text        NOT NULL DEFAULT 'application/json',
  headers        jsonb       NOT NULL DEFAULT '{}',               -- such as correlation_id, traceparent or tenant_id

  destination    text,                                            -- overrides a route, unless the route maps it
  available_at   timestamptz,                                     -- the earliest time of delivery
  created_at     timestamptz NOT NULL DEFAULT now(),
  bin            smallint    NOT NULL DEFAULT {schema}.bin(),

  -- Paging and replays read by id, and some logical replication publications need a key.
  PRIMARY KEY (id, bin)
) PARTITION BY LIST (bin);

-- Relays read in UTF-8, and one value that cannot be converted would fail its whole page of events. Some encodings
-- allow such values, for example byte 0x81 in WIN1252. There, this constraint rejects the write with SQLSTATE 22P05.
-- A UTF8 database needs no check, and relays read a SQL_ASCII database as bytes.
DO $body$
BEGIN
  IF current_setting('server_encoding') NOT IN ('UTF8', 'SQL_ASCII') THEN
    EXECUTE format('ALTER TABLE %s ADD CONSTRAINT outbox_is_utf8 CHECK (octet_length(convert_to(
      concat(aggregate_type, aggregate_id, event_type, content_type, destination, headers, payload), ''UTF8'')) > 0)',
      $name${schema}.outbox$name$);
  END IF;
END $body$;

-- The partitions of generation 0.
CREATE TABLE {schema}.outbox_0 PARTITION OF {schema}.outbox FOR VALUES IN (0);
CREATE TABLE {schema}.outbox_1 PARTITION OF {schema}.outbox FOR VALUES IN (1);
CREATE TABLE {schema}.outbox_2 PARTITION OF {schema}.outbox FOR VALUES IN (2);
CREATE TABLE {schema}.outbox_3 PARTITION OF {schema}.outbox FOR VALUES IN (3);
CREATE TABLE {schema}.outbox_4 PARTITION OF {schema}.outbox FOR VALUES IN (4);
CREATE TABLE {schema}.outbox_5 PARTITION OF {schema}.outbox FOR VALUES IN (5);

-- Receives the events that are still held when their partition is truncated, such as dead events and those that wait
-- behind them. Every stream has passed these events, so no cursor reads here. Rows of `held` find them by id.
CREATE TABLE {schema}.outbox_kept PARTITION OF {schema}.outbox FOR VALUES IN (-1);

-- Relays find new events by their transaction.
CREATE INDEX outbox_poll ON {schema}.outbox (txid, id);

-- For trace(): was this event published, and when?
CREATE INDEX outbox_event_id ON {schema}.outbox (event_id);

-- For listing events by time.
CREATE INDEX outbox_created_at ON {schema}.outbox USING brin (created_at);
