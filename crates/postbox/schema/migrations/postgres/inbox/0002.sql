-- compatible-from: 1
-- checksum: 0588030e2de8e0b6
-- Lets consumers use event ids that are not UUIDs, and aggregate ids of any type. Reports an aggregate id that is too long
-- for the table `inbox_position` as PB008.

-- A UUID, in any notation that PostgreSQL reads, stays as it is. Any other id becomes the version 8 UUID made of the first
-- 16 bytes of the SHA-256 of its UTF-8 text. Inboxes store the result, so this rule must never change.
CREATE FUNCTION {schema}.to_event_id(id anycompatible) RETURNS uuid LANGUAGE plpgsql STABLE PARALLEL SAFE AS $body$
DECLARE
  id_text text COLLATE "C" := id::text;
  hash    bytea;
BEGIN
  IF coalesce(id_text, '') = '' THEN             -- every later event without an id would count as a duplicate
    RAISE EXCEPTION 'the event id is empty or NULL' USING ERRCODE = 'PB005', HINT = 'Pass the id that the producer gave the event.';
  ELSIF id_text ~ '^(([0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}|[{]([0-9a-fA-F]{4}-?){7}[0-9a-fA-F]{4}[}])$' THEN
    RETURN id_text::uuid;
  END IF;
  hash := substring(sha256(convert_to(id_text, 'UTF8')) FOR 16);
  RETURN encode(set_byte(set_byte(hash, 6, get_byte(hash, 6) & 15 | 128), 8, get_byte(hash, 8) & 63 | 128), 'hex')::uuid;
END $body$;

-- This cannot be an overload of accept(). PostgreSQL would then infer text instead of uuid for the parameter in
-- accept('billing', $1), and drivers that bind a UUID object to it would fail.
CREATE FUNCTION {schema}.accept_any(consumer text, event_id anycompatible) RETURNS boolean LANGUAGE sql AS $body$
  SELECT {schema}.accept(consumer, {schema}.to_event_id(event_id))
$body$;

-- Ranks overloads. Where several overloads fit a call, PostgreSQL prefers a text parameter to a domain over text. Every
-- call that fits a version 1 function therefore still reaches that function.
CREATE DOMAIN {schema}.inbox_text AS text;

-- An index entry holds 2,704 bytes, so a key of 2,600 bytes always fits. A longer key fits if PostgreSQL can compress it,
-- which only an attempt shows. The attempt costs a subtransaction, so callers make it only for longer keys.
CREATE FUNCTION {schema}.check_position_key(consumer text, aggregate_type text, aggregate_id text) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  INSERT INTO {schema}.inbox_position (consumer, aggregate_type, aggregate_id, seq) VALUES (consumer, aggregate_type, aggregate_id, 0)
  ON CONFLICT DO NOTHING;
  RAISE EXCEPTION 'roll back the attempt';
EXCEPTION
  WHEN raise_exception THEN
    RETURN;
  WHEN program_limit_exceeded THEN
    RAISE EXCEPTION 'the consumer name, aggregate type and aggregate id have % bytes together, over the limit of 2600',
      octet_length(consumer || aggregate_type || aggregate_id)
      USING ERRCODE = 'PB008', HINT = 'Use a shorter aggregate id, such as a hash of this one.';
END $body$;
-- Existing roles call it through the next two functions, also where default privileges withhold EXECUTE. It runs with the
-- caller's privileges and changes nothing.
GRANT EXECUTE ON FUNCTION {schema}.check_position_key(text, text, text) TO PUBLIC;

CREATE OR REPLACE FUNCTION {schema}.accept_newer(consumer text, aggregate_type text, aggregate_id text, seq bigint) RETURNS boolean
LANGUAGE plpgsql AS $body$
BEGIN
  IF octet_length(consumer || aggregate_type || aggregate_id) > 2600 THEN
    PERFORM {schema}.check_position_key(consumer, aggregate_type, aggregate_id);
  END IF;
  INSERT INTO {schema}.inbox_position AS p (consumer, aggregate_type, aggregate_id, seq) VALUES (consumer, aggregate_type, aggregate_id, seq)
  ON CONFLICT ON CONSTRAINT inbox_position_pkey DO UPDATE SET seq = excluded.seq, event_id = NULL, changed_at = now() WHERE p.seq < excluded.seq;
  RETURN FOUND;
END $body$;

CREATE FUNCTION {schema}.accept_newer(consumer {schema}.inbox_text, aggregate_type text, aggregate_id anycompatible, seq bigint)
RETURNS boolean LANGUAGE sql AS $body$
  SELECT {schema}.accept_newer(consumer::text, aggregate_type, aggregate_id::text, seq)
$body$;
