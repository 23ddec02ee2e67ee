-- What a worker should say in its log. dispatch_leases() adds these warnings to its reply every few seconds.

-- Makes a name one word of a shell command, and replaces its control characters.
CREATE FUNCTION {schema}.queue_quote(name text)
RETURNS text
LANGUAGE sql IMMUTABLE
AS $body$
  SELECT CASE
    WHEN $1 ~ '^[A-Za-z0-9._:/-]+$' THEN $1
    ELSE '''' || replace(regexp_replace($1, '[[:cntrl:]]', ' ', 'g'), '''', '''"''"''') || ''''
  END
$body$;

-- The warnings for a worker that has a heartbeat. `subject` tells apart those with the same code. Counts end at 1,000.
CREATE FUNCTION {schema}.queue_warnings(consumer text, worker uuid)
RETURNS TABLE (code text, subject text, text text)
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  name      text := {schema}.queue_quote(consumer);
  types     jsonb := {schema}.queue_types_of(consumer, worker);
  wanted    jsonb;
  late      text[];
  unhandled record;
  events    bigint;
BEGIN
  FOR code, subject, text IN SELECT * FROM {schema}.queue_mistakes(consumer, worker) LOOP
    RETURN NEXT;

    IF code = 'copy' THEN
      RETURN;
    END IF;
  END LOOP;

  PERFORM
  FROM {schema}.queue_counter c
  JOIN {schema}.queue_worker w ON w.consumer = consumer AND w.id = worker
  WHERE c.consumer = consumer AND c.late_at >= w.started_at;

  IF FOUND THEN
    code := 'late';
    subject := '';
    text := format(
      'consumer %1$s has late events, whose aggregates moved on while they had no handler; they are dead, and block '
        || 'nothing; hint: `postbox events list --consumer %1$s --state dead` shows them',
      name);
    RETURN NEXT;
  END IF;

  RETURN QUERY
  SELECT 'paused', '', format(
    'a handler has paused consumer %1$s until %2$s: %3$s; hint: to go on earlier, run `postbox resume %1$s`',
    name,
    to_char(c.handler_paused_until AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"'),
    regexp_replace(c.handler_pause_reason, '[[:cntrl:]]', ' ', 'g'))
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer AND c.handler_paused_until > now();

  FOR subject IN SELECT DISTINCT f.worker FROM {schema}.queue_frozen(consumer, '15 s') f LOOP
    code := 'frozen';
    text := format(
      'worker %s of consumer %s is silent, and this login cannot end its transactions, so their events wait; hint: stop '
        || 'that worker, or end its sessions in the database',
      {schema}.queue_quote(subject), name);
    RETURN NEXT;
  END LOOP;

  FOR unhandled IN
    SELECT r.event_type, r.schema_version
    FROM {schema}.queue_resting(consumer) r
    JOIN {schema}.queue_worker w ON w.consumer = consumer AND w.id = worker
    WHERE w.refused @> to_jsonb(r.schema_version || ' ' || r.event_type)
    LIMIT 100
  LOOP
    code := 'version';
    subject := unhandled.schema_version || ' ' || unhandled.event_type;
    text := format(
      'no running worker of consumer %s has a handler for version %s of the type %s, so those events wait; hint: start a '
        || 'worker that has the handler',
      name, unhandled.schema_version, {schema}.queue_quote(unhandled.event_type));
    RETURN NEXT;
  END LOOP;

  late := ARRAY(
    SELECT {schema}.queue_returning(consumer, types, w.started_at)
    FROM {schema}.queue_worker w
    WHERE w.consumer = consumer AND w.id = worker);

  FOR unhandled IN
    SELECT u.event_type, u.aside_at, {schema}.queue_quote(u.event_type) AS quoted
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = consumer AND (u.aside_at IS NOT NULL OR NOT u.is_reported)
      AND u.event_type <> ALL (late)
      AND {schema}.queue_wants(consumer, u.event_type)
      -- A worker that is just starting with the handler has not taken the events back yet.
      AND NOT EXISTS (
        SELECT
        FROM {schema}.queue_declaration d
        LEFT JOIN {schema}.queue_worker w ON w.consumer = consumer AND w.id = d.declarer
        WHERE d.consumer = consumer AND d.kind = 'worker'
          AND d.options::jsonb -> 'event_types' @> to_jsonb(u.event_type)
          AND (w.seen_at > now() - interval '15 s' OR d.live_until_us > extract(epoch FROM clock_timestamp()) * 1000000))
    ORDER BY u.event_type
    LIMIT 100
  LOOP
    -- With `=` instead of BETWEEN, the planner would drop the ORDER BY that selects the index.
    PERFORM
    FROM {schema}.queue e
    WHERE e.consumer = consumer AND e.state = 'aside' AND e.event_type BETWEEN unhandled.event_type AND unhandled.event_type
    ORDER BY e.event_type
    LIMIT 1000;
    GET DIAGNOSTICS events = ROW_COUNT;

    subject := unhandled.event_type;
    IF unhandled.aside_at IS NULL THEN
      code := 'unhandled';
      text := format(
        'no running worker of consumer %s has a handler for the type %s, so its events wait, and step aside after five '
          || 'minutes; hint: start a worker that has the handler',
        name, unhandled.quoted);
    ELSE
      CONTINUE WHEN events = 0;

      code := 'aside';
      text := format(
        'no running worker of consumer %1$s has a handler for the type %2$s, so its events have stepped aside (at least '
          || '%3$s); hint: they return when a worker with the handler starts; if the handler is gone for good, run '
          || '`postbox consumers remove %1$s --type %2$s`',
        name, unhandled.quoted, events);
    END IF;
    RETURN NEXT;
  END LOOP;

  -- A rename marks the events that it has moved as ignored by the old name.
  SELECT coalesce(types, c.event_types::jsonb) INTO wanted
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer AND c.renamed_to IS NULL;

  -- By default, the outbox keeps an event for seven days.
  FOR subject IN SELECT jsonb_array_elements_text(wanted) LOOP
    PERFORM
    FROM {schema}.queue_ignored i
    WHERE i.consumer = consumer
      AND (i.event_type, i.ignored_at) > (subject, now() - interval '7 days')
      AND i.event_type <= subject
    ORDER BY i.event_type, i.ignored_at
    LIMIT 1000;
    GET DIAGNOSTICS events = ROW_COUNT;
    CONTINUE WHEN events = 0;

    code := 'ignored';
    text := format(
      'consumer %1$s has ignored events of the type %2$s before that type was declared (at least %3$s); hint: to deliver '
        || 'them, run `postbox consumers backfill %1$s --ignored`; if another service has published them, see `postbox check`',
      name, {schema}.queue_quote(subject), events);
    RETURN NEXT;
  END LOOP;
END $body$;
