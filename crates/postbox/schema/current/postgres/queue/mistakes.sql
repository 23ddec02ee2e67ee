-- The warnings about an application's first mistakes: a copy, no relay, another sink, no commit order, and a consumer that
-- may have a new name.

-- Whether events wait for a relay that does not run, and whether the outbox lacks commit order. Both are null without
-- an outbox. It runs as its owner, who may read the relays' tables.
CREATE FUNCTION {schema}.queue_outbox_faults(OUT lacks_relay boolean, OUT lacks_commit_order boolean)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET jit = off
AS $body$
DECLARE
  passed_id bigint;
BEGIN
  IF to_regclass($name${schema}.lease$name$) IS NULL THEN
    RETURN;
  END IF;

  -- The result is null if no relay has ever run.
  SELECT NOT bool_or(l.owner IS NOT NULL AND l.until > now()) INTO lacks_relay
  FROM {schema}.lease l
  WHERE l.stream = 'main';

  -- A relay with tenants holds no lease while an outbox is idle, so this counts only if an event has been waiting.
  IF lacks_relay THEN
    SELECT c.max_id INTO passed_id
    FROM {schema}.cursor c
    WHERE c.stream = 'main' AND c.shard = 0
    ORDER BY c.seq DESC
    LIMIT 1;

    lacks_relay := (
      SELECT o.created_at < now() - interval '4 s'
      FROM {schema}.outbox o
      WHERE o.id > coalesce(passed_id, 0)
      ORDER BY o.id
      LIMIT 1) IS TRUE;
  END IF;

  lacks_relay := coalesce(lacks_relay, true);

  -- The function has a comment if a configuration has turned the setting off, which is no mistake.
  lacks_commit_order := NOT {schema}.commit_order()
    AND obj_description(to_regprocedure($name${schema}.commit_order()$name$), 'pg_proc') IS NULL;
EXCEPTION
  -- An older outbox does not have the setting.
  WHEN undefined_function THEN
    lacks_commit_order := true;
  -- Tables that the owner may not read, or that lack these columns, belong to somebody else.
  WHEN insufficient_privilege OR undefined_table OR undefined_column THEN
    RETURN;
END $body$;

-- Every worker needs this, even where default privileges withhold EXECUTE.
GRANT EXECUTE ON FUNCTION {schema}.queue_outbox_faults() TO PUBLIC;

-- The rows that queue_warnings() adds for these mistakes. Without a `worker`, it does not wait for a deploy to settle.
CREATE FUNCTION {schema}.queue_mistakes(consumer text, worker uuid)
RETURNS TABLE (code text, subject text, text text)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  name   text := {schema}.queue_quote(consumer);
  own    record;
  outbox record;
  kept   jsonb;
BEGIN
  IF {schema}.queue_is_copy() THEN
    code := 'copy';
    subject := '';
    text := format(
      'consumer %s gets no events, because this database was restored or copied; hint: `postbox check` says how to go on',
      name);
    RETURN NEXT;
    RETURN;
  END IF;

  SELECT w.started_at, c.is_subscribed, c.renamed_to, c.may_replace, c.event_types::jsonb AS types INTO own
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = worker
  WHERE c.consumer = consumer;

  -- The relay and the other workers of a deploy start at about the same time as this worker.
  IF own.started_at > now() - interval '4 s' THEN
    RETURN;
  END IF;

  IF own.renamed_to = consumer THEN
    code := 'moved';
    subject := '';
    text := format(
      'consumer %s was moved to another database, so this worker gets no events; hint: run the worker on that database', name);
    RETURN NEXT;
    RETURN;
  ELSIF own.renamed_to IS NOT NULL THEN
    code := 'old_name';
    subject := own.renamed_to;
    text := format(
      'consumer %1$s was renamed to %2$s, so this worker gets no events; hint: deploy the new name, or after a rollback run '
        || '`postbox consumers rename %2$s %1$s`',
      name, {schema}.queue_quote(own.renamed_to));
    RETURN NEXT;
    RETURN;
  END IF;

  IF own.may_replace IS NOT NULL THEN
    code := 'waits';

    -- In a split, the command must name all consumers that wait.
    SELECT string_agg({schema}.queue_quote(c.consumer), ' ' ORDER BY c.consumer) INTO subject
    FROM {schema}.queue_consumer c
    WHERE c.may_replace = own.may_replace AND (c.is_subscribed IS NOT FALSE OR c.consumer = consumer);

    SELECT nullif(d.options::jsonb -> 'event_types', 'null') INTO kept
    FROM {schema}.queue_declaration d
    WHERE d.consumer = own.may_replace AND d.kind <> 'sql' AND d.options::jsonb -> 'event_types' IS NOT NULL
    ORDER BY d.declared_us DESC
    LIMIT 1;

    -- The old name stays if its latest release has given a type to this consumer, and has kept another.
    IF NOT own.types @> kept AND EXISTS (
      SELECT
      FROM jsonb_array_elements_text(own.types) moved
      WHERE NOT kept @> to_jsonb(moved) AND {schema}.queue_wants(own.may_replace, moved)
    ) THEN
      subject := {schema}.queue_quote(own.may_replace) || ' ' || subject;
    END IF;

    subject := {schema}.queue_quote(own.may_replace) || ' ' || subject;
    text := format(
      'consumer %1$s is new and waits, because it shares an event type with %2$s; hint: if it has taken over handlers of '
        || '%2$s, run `postbox consumers rename %3$s`, whose new names must be all that have handlers of %2$s now; if it is '
        || 'another consumer, run `postbox consumers add %1$s`; a migration answers the same in every new database with '
        || '`SELECT %4$s.declare_consumer(%5$L)`',
      name, {schema}.queue_quote(own.may_replace), subject, $name${schema}$name$, consumer);
    RETURN NEXT;
  END IF;

  -- A configuration file names the source of a consumer that has not subscribed.
  IF own.is_subscribed IS NOT TRUE THEN
    RETURN;
  END IF;

  subject := '';

  IF ({schema}.queue_inspect_stream(NULL)).has_other_sink AND NOT EXISTS (
    SELECT
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer AND d.kind = 'file'
  ) THEN
    code := 'other_sink';
    text := format(
      'consumer %1$s gets no events, because stream main delivers only to another sink; hint: set sink = "queue" under '
        || '[stream.main] and move the other sink to a second stream, and the relay also delivers the events that %1$s has '
        || 'missed; or add a table [receive.%1$s] that reads the broker',
      name);
    RETURN NEXT;
    RETURN;
  END IF;

  SELECT * INTO outbox
  FROM {schema}.queue_outbox_faults();

  -- A relay or a receiver that has this consumer in its configuration renews a declaration.
  IF outbox.lacks_relay IS NOT FALSE AND NOT EXISTS (
    SELECT
    FROM {schema}.queue_declaration d
    WHERE d.consumer = consumer
      AND d.kind IN ('file', 'option')
      AND d.live_until_us > extract(epoch FROM now()) * 1000000
  ) THEN
    code := 'no_relay';
    text := format(
      'no relay runs, so consumer %s gets no new events; hint: start this program with `postbox run -- COMMAND`, or run '
        || '`postbox relay` beside it',
      name);
    RETURN NEXT;
  END IF;

  IF outbox.lacks_commit_order THEN
    code := 'commit_order';
    text := format(
      'commit order is off, so consumer %s may get an aggregate''s events in the wrong order if a transaction publishes '
        || 'before it updates its row; hint: run `postbox setup`',
      name);
    RETURN NEXT;
  END IF;
END $body$;
