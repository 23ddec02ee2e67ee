-- Writing an event. publish() is an INSERT into the outbox that validates the event first. Its SQLSTATEs are:
--
--   PB001  the payload is larger than payload_max()
--   PB002  both payload and payload_binary are set
--   PB003  a header is invalid or reserved, or the content type is invalid
--   PB004  the aggregate type, aggregate id or event type is missing, or the destination is empty
--   PB008  the aggregate type and id of a numbered event are too long
--   23505  aggregate_seq does not exceed the aggregate's earlier numbers, as when two writers chose the same one

-- The largest payload that publish() accepts, in bytes. By default, a sink accepts messages of 1,000,000 bytes, of
-- which 16 KiB are reserved for the envelope and the headers.
--
-- The limit is the broker's, so it is not a table constraint. Replace this function to change it, which locks no table.
CREATE FUNCTION {schema}.payload_max()
RETURNS integer
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN 1000000 - 16384;

-- True for a JSON object in which:
--   - each name is an HTTP token, which is a valid header name for every sink,
--   - no name is one that the relay writes itself, and
--   - no value contains a line break.
-- A value need not be a string. The relay sends its JSON text, and omits a null.
--
-- As a table constraint, this check would add 10 to 20 microseconds to an INSERT that takes 30. If a plain INSERT
-- writes an invalid header, the relay makes the event dead and records the reason.
CREATE FUNCTION {schema}.headers_valid(headers jsonb)
RETURNS boolean
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN CASE
  WHEN headers = '{}' THEN true
  WHEN jsonb_typeof(headers) <> 'object' THEN false
  ELSE NOT jsonb_path_exists(headers, '$.keyvalue() ? (!(@.key like_regex "^[-!#$%&''*+.^_`|~0-9A-Za-z]+$")
    || @.key like_regex "^(event[-_]id|event[-_]type|aggregate[-_]type|content[-_]type|schema[-_]version|aggregate[-_]seq|replay|tombstone|ce[-_](specversion|id|source|type|subject|time|datacontenttype|schemaversion|sequence|replay))$" flag "i"
    || @.value like_regex "[\r\n]")')
END;

-- Whether this transaction repeats a handler for `postbox consumers rebuild`. The queue sets that for the transaction.
CREATE FUNCTION {schema}.is_repeat()
RETURNS boolean
LANGUAGE sql STABLE PARALLEL SAFE
AS $body$
  SELECT (pg_catalog.current_setting('postbox.is_repeat', true) = 'on') IS TRUE
$body$;

-- Every writer needs this, even where default privileges withhold EXECUTE.
GRANT EXECUTE ON FUNCTION {schema}.is_repeat() TO PUBLIC;

-- Writes an event in the caller's transaction, and returns its event id. With `ordered`, the writers of one aggregate
-- take turns until they commit.
CREATE FUNCTION {schema}.publish(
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
  ELSIF size > {schema}.payload_max() THEN
    RAISE EXCEPTION 'the payload has % bytes, at most % are taken', size, {schema}.payload_max()
      USING ERRCODE = 'PB001',
      HINT = 'Keep large content elsewhere and publish a reference to it, or replace the function payload_max() if your broker takes more.';
  ELSIF NOT {schema}.headers_valid(coalesce(headers, '{}')) OR content_type ~ '[[:cntrl:]]' THEN
    RAISE EXCEPTION 'headers must be a JSON object of strings, names of ASCII letters, digits and -_. and the like, values without line breaks; so must the content type'
      USING ERRCODE = 'PB003',
      HINT = 'Postbox itself writes event_id, event_type, aggregate_type, content_type, schema_version, aggregate_seq, tombstone, replay and ce_*, with dashes too: choose other names.';
  END IF;

  -- A rebuild repeats only its handlers' own writes.
  IF {schema}.is_repeat() THEN
    RETURN coalesce(event_id, {schema}.uuid7());
  END IF;

  -- The lock must be held before the INSERT allocates an id. Its first key is "post" in ASCII, which separates it from
  -- the application's own advisory locks.
  IF ordered THEN
    PERFORM pg_advisory_xact_lock(1886352244, hashtext(aggregate_type || '/' || aggregate_id));
  END IF;

  IF aggregate_seq IS NOT NULL THEN
    PERFORM {schema}.use_seq(aggregate_type, aggregate_id, aggregate_seq);
  END IF;

  event_id := coalesce(event_id, {schema}.uuid7());

  INSERT INTO {schema}.outbox (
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

-- Takes an aggregate id of any type. The domain outbox_text, in sequence.sql, ranks the overloads.
CREATE FUNCTION {schema}.publish(
  aggregate_type {schema}.outbox_text,
  aggregate_id   anycompatible,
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
LANGUAGE sql
AS $body$
  SELECT {schema}.publish(
    aggregate_type::text, aggregate_id::text, event_type, payload, payload_binary, headers,
    event_id, aggregate_seq, schema_version, content_type, destination, available_at, ordered)
$body$;

-- Takes an aggregate id of any type, and a jsonb payload.
CREATE FUNCTION {schema}.publish(
  aggregate_type {schema}.outbox_text,
  aggregate_id   anycompatible,
  event_type     {schema}.outbox_text,
  payload        jsonb,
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
LANGUAGE sql
AS $body$
  SELECT {schema}.publish(
    aggregate_type::text, aggregate_id::text, event_type::text, payload::json, payload_binary, headers,
    event_id, aggregate_seq, schema_version, content_type, destination, available_at, ordered)
$body$;
