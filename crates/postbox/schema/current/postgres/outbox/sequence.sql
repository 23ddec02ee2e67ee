-- Sequence numbers within an aggregate (aggregate_seq), by which consumers detect missing and reordered events.

-- One row per aggregate that numbers its events. A writer locks the row until its transaction ends. The writers of one
-- aggregate therefore take turns, and its events are sent in the order of their numbers.
CREATE TABLE {schema}.sequence (
  aggregate_type text   NOT NULL,
  aggregate_id   text   NOT NULL,
  drawn          bigint NOT NULL DEFAULT 0,      -- the last number that next_seq() returned
  published      bigint NOT NULL DEFAULT 0,      -- the last number that publish() wrote with an event
  PRIMARY KEY (aggregate_type, aggregate_id)
) WITH (fillfactor = 70);

-- Raises PB008 if the key is too long for the index of `sequence`.
--
-- An index entry holds 2,704 bytes, so a key of 2,600 bytes always fits. A longer key fits if PostgreSQL can compress
-- it, which only an attempt shows. The attempt costs a subtransaction, so callers make it only for longer keys.
CREATE FUNCTION {schema}.check_sequence_key(aggregate_type text, aggregate_id text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  INSERT INTO {schema}.sequence (aggregate_type, aggregate_id)
  VALUES (aggregate_type, aggregate_id)
  ON CONFLICT DO NOTHING;

  RAISE EXCEPTION 'roll back the attempt';
EXCEPTION
  WHEN raise_exception THEN
    RETURN;
  WHEN program_limit_exceeded THEN
    RAISE EXCEPTION 'the aggregate type and id have % bytes together, over the limit of 2600',
      octet_length(aggregate_type || aggregate_id)
      USING ERRCODE = 'PB008', HINT = 'Use a shorter aggregate id, such as a hash of this one.';
END $body$;

-- Returns the aggregate's next number, starting at 1. A rollback frees the number again, so there are no gaps as long
-- as the caller publishes each number. A service that increments a version in its own row, in the same transaction,
-- publishes that version instead.
CREATE FUNCTION {schema}.next_seq(aggregate_type text, aggregate_id text)
RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
DECLARE
  seq bigint;
BEGIN
  -- publish() stores nothing in this transaction, so a drawn number would leave a gap.
  IF {schema}.is_repeat() THEN
    RETURN 1 + coalesce((
      SELECT greatest(s.drawn, s.published)
      FROM {schema}.sequence s
      WHERE s.aggregate_type = next_seq.aggregate_type AND s.aggregate_id = next_seq.aggregate_id), 0);
  END IF;

  IF octet_length(aggregate_type || aggregate_id) > 2600 THEN
    PERFORM {schema}.check_sequence_key(aggregate_type, aggregate_id);
  END IF;

  INSERT INTO {schema}.sequence AS s (aggregate_type, aggregate_id, drawn)
  VALUES (aggregate_type, aggregate_id, 1)
  ON CONFLICT ON CONSTRAINT sequence_pkey DO UPDATE
  SET drawn = greatest(s.drawn, s.published) + 1
  RETURNING drawn INTO seq;

  RETURN seq;
END $body$;

-- Ranks the overloads of next_seq() and publish(). Where several overloads fit a call, PostgreSQL prefers a text
-- parameter to a domain over text, so the overload with the fewest parameters of this type wins. Every call that fits
-- the main function therefore reaches it, and a payload without a type stays json, which is stored byte for byte.
CREATE DOMAIN {schema}.outbox_text AS text;

-- Takes an aggregate id of any type.
CREATE FUNCTION {schema}.next_seq(aggregate_type {schema}.outbox_text, aggregate_id anycompatible)
RETURNS bigint
LANGUAGE sql
AS $body$
  SELECT {schema}.next_seq(aggregate_type::text, aggregate_id::text)
$body$;

-- Records an event's number, which must exceed all earlier numbers of its aggregate. publish() calls this for each
-- numbered event. A plain INSERT is not checked, because a trigger would slow down every event. There, the relay
-- reports repeated numbers.
CREATE FUNCTION {schema}.use_seq(aggregate_type text, aggregate_id text, aggregate_seq bigint)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
BEGIN
  IF octet_length(aggregate_type || aggregate_id) > 2600 THEN
    PERFORM {schema}.check_sequence_key(aggregate_type, aggregate_id);
  END IF;

  INSERT INTO {schema}.sequence AS s (aggregate_type, aggregate_id, published)
  VALUES (aggregate_type, aggregate_id, aggregate_seq)
  ON CONFLICT ON CONSTRAINT sequence_pkey DO UPDATE
  SET published = excluded.published
  WHERE s.published < excluded.published;

  IF NOT FOUND THEN
    RAISE unique_violation USING
      MESSAGE = format('%s/%s has had an event with aggregate_seq %s or a greater one',
        aggregate_type, aggregate_id, aggregate_seq),
      HINT = 'Another writer committed first. Retry the transaction, and take the number from next_seq() or from the version of your own row, never from max() + 1.';
  END IF;
END $body$;
