-- compatible-from: 1
-- checksum: b5e7b489cc01f19a
-- Lets publish() and next_seq() take an aggregate id of any type, and publish() a jsonb payload. Reports an aggregate id
-- that is too long for the table `sequence` as PB008. Accepts header values that are not strings.

-- Ranks overloads. Where several overloads fit a call, PostgreSQL prefers a text parameter to a domain over text, so the
-- overload with the fewest parameters of this type wins. Every call that fits a version 1 function therefore still
-- reaches that function, and a payload without a type stays json, which is stored byte for byte.
CREATE DOMAIN {schema}.outbox_text AS text;

-- An index entry holds 2,704 bytes, so a key of 2,600 bytes always fits. A longer key fits if PostgreSQL can compress it,
-- which only an attempt shows. The attempt costs a subtransaction, so callers make it only for longer keys.
CREATE FUNCTION {schema}.check_sequence_key(aggregate_type text, aggregate_id text) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  INSERT INTO {schema}.sequence (aggregate_type, aggregate_id) VALUES (aggregate_type, aggregate_id) ON CONFLICT DO NOTHING;
  RAISE EXCEPTION 'roll back the attempt';
EXCEPTION
  WHEN raise_exception THEN
    RETURN;
  WHEN program_limit_exceeded THEN
    RAISE EXCEPTION 'the aggregate type and id have % bytes together, over the limit of 2600', octet_length(aggregate_type || aggregate_id)
      USING ERRCODE = 'PB008', HINT = 'Use a shorter aggregate id, such as a hash of this one.';
END $body$;

CREATE OR REPLACE FUNCTION {schema}.use_seq(aggregate_type text, aggregate_id text, aggregate_seq bigint) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
  IF octet_length(aggregate_type || aggregate_id) > 2600 THEN
    PERFORM {schema}.check_sequence_key(aggregate_type, aggregate_id);
  END IF;
  INSERT INTO {schema}.sequence AS s (aggregate_type, aggregate_id, published) VALUES (aggregate_type, aggregate_id, aggregate_seq)
  ON CONFLICT ON CONSTRAINT sequence_pkey DO UPDATE SET published = excluded.published WHERE s.published < excluded.published;
  IF NOT FOUND THEN
    RAISE unique_violation USING MESSAGE = format('%s/%s has had an event with aggregate_seq %s or a greater one', aggregate_type, aggregate_id, aggregate_seq),
      HINT = 'Another writer committed first. Retry the transaction, and take the number from next_seq() or from the version of your own row, never from max() + 1.';
  END IF;
END $body$;

-- As in version 1, but a value need not be a string. The relay sends its JSON text, and omits a null.
CREATE OR REPLACE FUNCTION {schema}.headers_valid(headers jsonb) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN CASE
  WHEN headers = '{}' THEN true
  WHEN jsonb_typeof(headers) <> 'object' THEN false
  ELSE NOT jsonb_path_exists(headers, '$.keyvalue() ? (!(@.key like_regex "^[-!#$%&''*+.^_`|~0-9A-Za-z]+$")
    || @.key like_regex "^(event[-_]id|event[-_]type|aggregate[-_]type|content[-_]type|schema[-_]version|aggregate[-_]seq|replay|tombstone|ce[-_](specversion|id|source|type|subject|time|datacontenttype|schemaversion|sequence|replay))$" flag "i"
    || @.value like_regex "[\r\n]")') END;
