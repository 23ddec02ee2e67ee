-- The state of streams that read the WAL. Their leases, checkpoints and held events are in table_source.sql.
-- Every table has a primary key, because a publication may cover all tables.

-- One row per stream.
--
-- `timeline` has the server's timeline, then the id of the transaction that last changed the row, then the stream's
-- checkpoint, separated by spaces. If that id is not the row's `xmin`, logical replication has brought the checkpoint from
-- another server.
CREATE TABLE {schema}.wal_slot (
  stream        text    PRIMARY KEY,
  slot          text    NOT NULL UNIQUE,
  publication   text    NOT NULL,
  is_own        boolean NOT NULL,               -- postbox created the slot, and drops it with the stream
  existing      text,                           -- during slot creation: the SQL condition for rows to send first
  problem       text,                           -- why the stream has stopped, although its slot is intact
  cluster       text    NOT NULL DEFAULT '',    -- the server's system identifier
  timeline      text    NOT NULL DEFAULT '',
  membership    text    NOT NULL DEFAULT '',    -- the object ids that put the table into the publication
  mapped_fields text    NOT NULL DEFAULT '',    -- the event fields that had a column when the lease was last acquired
  waiting       bigint  NOT NULL DEFAULT 0,     -- events that the relay has received and not recorded for a while
  waiting_since bigint                          -- the commit time of the oldest, in microseconds since 1970 (UTC)
);

-- Full copies of the events that the slot has passed without their being published: held events, and the spool.
CREATE TABLE {schema}.wal_event (
  row_key        text        PRIMARY KEY,
  stream         text        NOT NULL,
  number         bigint      NOT NULL,          -- counts the stream's events in commit order; 0 for a replay
  spool_bytes    integer,                       -- the event's size, as long as it is in the spool
  event_id       uuid        NOT NULL,
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  aggregate_seq  bigint,
  event_type     text        NOT NULL,
  schema_version integer     NOT NULL,
  payload        bytea,                         -- with a problem: the original row or message, as JSON
  content_type   text        NOT NULL,
  headers        text        NOT NULL,
  destination    text,
  verbatim       bytea,                         -- the key, partition and headers of a record in Debezium's format
  problem        text,                          -- why the row could not be turned into an event
  created_at     timestamptz NOT NULL,
  available_at   timestamptz,
  published_at   timestamptz
);

CREATE INDEX wal_event_pending ON {schema}.wal_event (stream, number) INCLUDE (spool_bytes)
WHERE published_at IS NULL;

CREATE INDEX wal_event_published ON {schema}.wal_event (published_at)
WHERE published_at IS NOT NULL;
