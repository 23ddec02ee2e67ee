-- A consumer's lists of types and topics: what its declarations add up to, and how an operator replaces the result.

-- Whether a declaration asks for all types. A configuration without a list does, unless a worker or SQL has one. Relays and
-- commands read the answer from here too.
CREATE FUNCTION {schema}.queue_wants_all(consumer text, counts_replaced boolean)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
BEGIN
  RETURN (
    SELECT bool_or(list = 'null')
      OR bool_or(list IS NULL AND d.kind IN ('file', 'option'))
        AND NOT bool_or(list IS NOT NULL AND d.kind IN ('worker', 'sql'))
    FROM {schema}.queue_declaration d, jsonb_extract_path(d.options::jsonb, 'event_types') list
    WHERE d.consumer = consumer AND (counts_replaced OR d.replaced_us IS NULL)
  ) IS TRUE;
END $body$;

-- Whoever may read the declarations needs this, even where default privileges withhold EXECUTE.
GRANT EXECUTE ON FUNCTION {schema}.queue_wants_all(text, boolean) TO PUBLIC;

-- Whether a consumer must never ignore this type. An empty list stands for all types, whose events wait for a handler
-- instead of failing. An event without a type is wanted, because the receiver may have looked in the wrong field.
CREATE FUNCTION {schema}.queue_wants(consumer text, event_type text)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
BEGIN
  RETURN EXISTS (
    SELECT
    FROM {schema}.queue_consumer c
    WHERE c.consumer = consumer AND (
      event_type = ''
      OR (nullif(c.event_types, '[]')::jsonb @> to_jsonb(event_type)) IS NOT FALSE
      OR {schema}.queue_wants_all(consumer, true)));
END $body$;

-- The types that a worker gets, as a JSON array, or null for all that are queued. `worker` is null for take().
--
-- A worker that has declared its types gets those. Any other may rely on a file or on SQL to choose its events. So it
-- gets neither a type that those have stopped listing, nor one that is only queued for a declaring worker's next start.
CREATE FUNCTION {schema}.queue_types_of(consumer text, worker uuid)
RETURNS jsonb
LANGUAGE plpgsql STABLE
AS $body$
#variable_conflict use_variable
DECLARE
  own           jsonb;
  has_more      boolean;                         -- the queue can have types that the present lists lack
  is_configured boolean;                         -- a file or SQL has a list
BEGIN
  SELECT d.options::jsonb -> 'event_types' INTO own
  FROM {schema}.queue_declaration d
  WHERE d.consumer = consumer AND d.declarer = worker;

  IF own IS NOT NULL THEN
    RETURN nullif(own, 'null');
  END IF;

  SELECT bool_or(d.kind = 'worker' OR d.replaced_us IS NOT NULL),
    bool_or(d.kind <> 'worker' AND d.options::jsonb -> 'event_types' IS NOT NULL)
  INTO has_more, is_configured
  FROM {schema}.queue_declaration d
  WHERE d.consumer = consumer;

  IF has_more IS NOT TRUE OR worker IS NOT NULL AND NOT is_configured OR {schema}.queue_wants_all(consumer, false) THEN
    RETURN NULL;
  END IF;

  RETURN (
    SELECT jsonb_agg(DISTINCT name)
    FROM {schema}.queue_declaration d, jsonb_array_elements(nullif(d.options::jsonb -> 'event_types', 'null')) name
    WHERE d.consumer = consumer AND (d.kind = 'worker' OR d.replaced_us IS NULL));
END $body$;

-- Replaces a consumer's types, its topics or both, whoever has declared them. `options` is a JSON object with
-- `event_types` and `topics`, as in declare_consumer(). A process that starts later adds its own again.
CREATE FUNCTION {schema}.set_consumer(consumer text, options text)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  given     jsonb := {schema}.queue_parse_options(options);
  types     jsonb := given -> 'event_types';
  missing   jsonb := given;                      -- what the existing declarations cannot express
  list      record;
  is_enough boolean;
  discarded bigint := 0;
  now_us    bigint := extract(epoch FROM clock_timestamp()) * 1000000;
BEGIN
  IF given = '{}' OR given - 'event_types' - 'topics' <> '{}' OR 'null' IN (types, given -> 'topics') THEN
    RAISE EXCEPTION 'the options must have a list in event_types or topics, and no other key'
      USING ERRCODE = 'PB012', HINT = 'declare_consumer() sets the policy, and can ask for all types or topics.';
  END IF;

  PERFORM
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer AND c.renamed_to IS NULL
  FOR UPDATE;

  IF NOT FOUND THEN
    RAISE EXCEPTION 'there is no consumer %', quote_nullable(left(consumer, 200))
      USING ERRCODE = 'PB011', HINT = 'In a migration that also runs on new databases, call declare_consumer() first.';
  END IF;

  FOR list IN SELECT * FROM jsonb_each(given) LOOP
    UPDATE {schema}.queue_declaration d
    SET options = jsonb_set(d.options::jsonb, ARRAY[list.key], (
      SELECT coalesce(jsonb_agg(name), '[]')
      FROM jsonb_array_elements(list.value) name
      WHERE d.options::jsonb -> list.key = 'null' OR d.options::jsonb -> list.key @> name))
    WHERE d.consumer = consumer AND (d.options::jsonb -> list.key IS NOT NULL OR d.replaced_us IS NOT NULL);

    -- A declaration in SQL outlasts every later file, so none is added if the others already give this list.
    SELECT jsonb_agg(name) @> list.value
      AND (bool_or(d.kind IN ('worker', 'sql') AND name IS NOT NULL)
        OR NOT bool_or(d.kind IN ('file', 'option') AND d.options::jsonb -> list.key IS NULL))
    INTO is_enough
    FROM {schema}.queue_declaration d
    LEFT JOIN jsonb_array_elements(d.options::jsonb -> list.key) name ON true
    WHERE d.consumer = consumer AND (list.key = 'event_types' OR d.replaced_us IS NULL);

    missing := CASE WHEN is_enough THEN missing - list.key ELSE missing END;
  END LOOP;

  -- The routes of an earlier file would still bring events under these topics.
  UPDATE {schema}.queue_declaration d
  SET options = d.options::jsonb - 'routes'
  WHERE d.consumer = consumer AND given -> 'topics' IS NOT NULL AND d.replaced_us IS NOT NULL AND EXISTS (
    SELECT
    FROM {schema}.queue_declaration other
    WHERE other.consumer = consumer AND other.kind = 'file' AND other.replaced_us IS NULL);

  INSERT INTO {schema}.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
  SELECT consumer, gen_random_uuid(), 'sql', missing, now_us, now_us, now_us
  WHERE missing <> '{}';

  UPDATE {schema}.queue_consumer c
  SET revision = c.revision + 1, event_types = coalesce(types::text, c.event_types)
  WHERE c.consumer = consumer;

  IF types IS NOT NULL THEN
    -- Workers wait for this lock until the caller commits, so it is taken only if necessary.
    PERFORM {schema}.queue_lock_counter(consumer)
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND NOT types @> to_jsonb(u.event_type);

    -- The kept events of new types stay.
    UPDATE {schema}.queue e
    SET state = 'discarded', reason = 'type_removed', error = 'its type was removed from the consumer', discarded_by = NULL
    WHERE e.consumer = consumer AND e.state = 'aside' AND e.reason = 'no_handler' AND NOT types @> to_jsonb(e.event_type);
    GET DIAGNOSTICS discarded = ROW_COUNT;

    DELETE FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND NOT types @> to_jsonb(u.event_type) AND u.inherit_through IS NULL AND NOT EXISTS (
      SELECT
      FROM {schema}.queue e
      WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type = u.event_type);
  END IF;

  INSERT INTO {schema}.queue_operation (verb, consumer, selection, events, who)
  VALUES ('set', consumer, given, discarded, current_user);
END $body$;
