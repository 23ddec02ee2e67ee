-- Adding events to their lanes.

-- Makes each lane begin no later than its element of `heads`. It creates a missing lane, and locks an existing one, which keeps
-- queue_advance() from removing it before the new events commit. The lanes must be distinct and sorted. Unless the caller has
-- locked them all, it must have locked the receiver's row.
CREATE FUNCTION {schema}.queue_open_lanes(consumer text, lanes uuid[], heads bigint[])
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  lowered integer[];
  this    integer;
BEGIN
  -- A lane's newest version usually has the highest head.
  WITH locked AS MATERIALIZED (
    SELECT n, (
      SELECT l.head
      FROM {schema}.queue_lane l
      WHERE l.consumer = consumer AND l.lane = lanes[n]
      ORDER BY l.head DESC
      LIMIT 1
      FOR UPDATE) AS head
    FROM generate_series(1, cardinality(lanes)) n),
  added AS (
    INSERT INTO {schema}.queue_lane (consumer, lane, head)
    SELECT consumer, lanes[k.n], heads[k.n]
    FROM locked k
    WHERE k.head IS NULL)
  SELECT array_agg(k.n) INTO lowered
  FROM locked k
  WHERE heads[k.n] < k.head;

  FOREACH this IN ARRAY coalesce(lowered, '{}') LOOP
    UPDATE {schema}.queue_lane l
    SET head = heads[this],
      state = CASE WHEN l.due_at IS NULL THEN 'leased' ELSE 'scheduled' END,
      due_at = CASE WHEN l.due_at IS NOT NULL THEN now() END,
      missing_type = NULL,
      missing_version = NULL
    WHERE l.consumer = consumer AND l.lane = lanes[this];
  END LOOP;
END $body$;

-- Forgets that these events were ignored, and returns those that were.
CREATE FUNCTION {schema}.queue_reconsider(consumer text, event_ids uuid[])
RETURNS uuid[]
LANGUAGE sql
SET enable_seqscan = off
SET enable_sort = off
SET jit = off
AS $body$
  -- With `=` instead of BETWEEN, the planner would drop the ORDER BY that selects the primary key.
  WITH gone AS (
    DELETE FROM {schema}.queue_ignored g
    WHERE g.ctid = ANY (ARRAY(
      SELECT known.ctid
      FROM unnest($2) m (event_id)
      CROSS JOIN LATERAL (
        SELECT i.ctid
        FROM {schema}.queue_ignored i
        WHERE i.consumer = $1 AND i.event_id BETWEEN m.event_id AND m.event_id
        ORDER BY i.event_id
        LIMIT 1) known))
    RETURNING g.event_id)
  SELECT array_agg(event_id)
  FROM gone
$body$;

-- Adds the events that the inbox does not know, in array order, and returns their number. A receiver calls this in a
-- transaction of its own. Returns NULL if `term` is set and another receiver has taken over, after a rename, or if the
-- consumer no longer has the `revision` by which the caller has chosen its events.
--
-- The arrays have one element per event. The ids must be distinct, and `messages` also counts the repeats that the
-- caller has removed. Besides the states of `queue`, an event can have one of these:
--
--   raw      an undecodable message, which is stored as `skipped`
--   ignored  an event that is only recorded
--
-- A backfill sets `postbox.past_ids` for its transaction, to an array with a reserved id for each event. A rebuild also
-- marks in `repeats` the events that are stored although the inbox knows them. `published_us` is in microseconds since 1970.
CREATE FUNCTION {schema}.queue_store(
  consumer        text,
  term            text,
  messages        integer,
  event_ids       uuid[],
  lanes           uuid[],
  states          text[],
  errors          text[],
  topics          text[],
  event_types     text[],
  aggregate_types text[],
  aggregate_ids   text[],
  aggregate_seqs  bigint[],
  schema_versions integer[],
  content_types   text[],
  headers         json[],
  payloads        bytea[],
  digests         bigint[],
  published_us    bigint[]  DEFAULT NULL,
  repeats         boolean[] DEFAULT NULL,
  revision        bigint    DEFAULT NULL,
  reasons         text[]    DEFAULT NULL
)
RETURNS integer
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  total           integer := cardinality(event_ids);
  receiver        tid;
  last_id         bigint;
  own             record;
  aggregate_lanes uuid[];                        -- null unless each event gets a lane of its own
  fresh           uuid[];
  is_duplicate    boolean[];                     -- for each event; null if all are fresh
  this            uuid;
  late            integer;
  past_ids        bigint[] := nullif(current_setting('postbox.past_ids', true), '');
BEGIN
  -- The commit must be durable, because the broker forgets these messages after it.
  IF current_setting('synchronous_commit') = 'off' THEN
    PERFORM set_config('synchronous_commit', 'on', true);
  END IF;

  SELECT r.ctid, r.last_id INTO receiver, last_id
  FROM {schema}.queue_receiver r
  WHERE r.consumer = consumer AND (term IS NULL OR r.term = term)
  FOR UPDATE;
  IF NOT FOUND THEN
    RETURN NULL;
  END IF;

  -- A command may have changed the consumer while this call waited for the lock.
  SELECT c.renamed_to, c.revision, c.is_ordered INTO own
  FROM {schema}.queue_consumer c
  WHERE c.consumer = consumer;

  IF own.renamed_to IS NOT NULL OR own.revision <> revision THEN
    RETURN NULL;
  ELSIF NOT own.is_ordered AND 'early' <> ALL (states) THEN
    aggregate_lanes := lanes;
    lanes := event_ids;
  END IF;

  fresh := {schema}.queue_accept(consumer, event_ids, digests);

  -- An event that was ignored is no duplicate if the consumer wants its type now.
  IF cardinality(fresh) < total THEN
    fresh := fresh || {schema}.queue_reconsider(consumer, ARRAY(
      SELECT m.event_id
      FROM unnest(event_ids, states, event_types) m (event_id, state, event_type)
      JOIN {schema}.queue_consumer c ON c.consumer = consumer
      WHERE m.state NOT IN ('ignored', 'aside') AND (
        c.event_types IS NULL
        OR c.event_types::jsonb @> to_jsonb(m.event_type)
        OR (SELECT {schema}.queue_wants_all(consumer, true)))
      EXCEPT
      SELECT unnest(fresh)));

    -- Another rebuild may have queued a repeat meanwhile. The ORDER BY selects the index.
    IF true = ANY (repeats) THEN
      fresh := fresh || ARRAY(
        SELECT m.event_id
        FROM unnest(event_ids, repeats) m (event_id, is_repeat)
        WHERE m.is_repeat AND (
          SELECT e.event_id
          FROM {schema}.queue e
          WHERE e.consumer = consumer AND e.last_outcome = 'past' AND e.event_id BETWEEN m.event_id AND m.event_id
          ORDER BY e.event_id
          LIMIT 1) IS NULL
        EXCEPT
        SELECT unnest(fresh));
    END IF;

    is_duplicate := ARRAY(
      SELECT event_ids[n] NOT IN (SELECT unnest(fresh))
      FROM generate_series(1, total) n);

    -- A stream may send a batch again to a consumer that has meanwhile inherited a part of it.
    FOR late IN
      SELECT m.n
      FROM (
        SELECT n, max(n) FILTER (WHERE is_duplicate[n] AND states[n] = 'new') OVER (PARTITION BY lanes[n]) AS received
        FROM generate_series(1, total) n
        WHERE term IS NULL AND past_ids IS NULL) m
      WHERE m.n < m.received AND NOT is_duplicate[m.n] AND states[m.n] = 'new'
        AND {schema}.queue_wants(consumer, event_types[m.n])
    LOOP
      states[late] := 'skipped';
      errors[late] := 'the event is late, because the consumer had already received a newer one of its aggregate; hint: retry '
        || 'it if the handler accepts that order, and discard it otherwise';
    END LOOP;
  END IF;

  -- The relay's heartbeats and unwanted dead letters are ignored whatever the consumer's types are.
  IF 'ignored' = ANY (states) THEN
    INSERT INTO {schema}.queue_ignored (consumer, event_id, event_type)
    SELECT consumer, event_ids[n], left(event_types[n], 255)
    FROM generate_series(1, total) n
    WHERE states[n] = 'ignored'
      AND is_duplicate[n] IS NOT TRUE
      AND event_types[n] <> 'postbox.heartbeat'
      AND strpos(headers[n]::text, '"dead-attempts":') = 0
    ON CONFLICT DO NOTHING;
  END IF;

  -- Subscripts cost less than an unnest() for each array. They take constant time only in a generic plan.
  WITH stored AS (
    INSERT INTO {schema}.queue AS e (
      consumer, id, event_id, lane, state, is_raw,
      error, topic, event_type, aggregate_type, aggregate_id, aggregate_seq,
      schema_version, content_type, headers, payload, digest, last_outcome,
      published_at, is_backfill, is_repeat, aggregate_lane, reason)
    SELECT
      consumer, coalesce(past_ids[n], last_id + n), event_ids[n], lanes[n],
      replace(states[n], 'raw', 'skipped'), states[n] = 'raw',
      errors[n], topics[n], event_types[n], aggregate_types[n], aggregate_ids[n], aggregate_seqs[n],
      schema_versions[n], content_types[n], headers[n], payloads[n], digests[n],
      CASE WHEN past_ids IS NOT NULL THEN 'past' END,
      timestamptz 'epoch' + published_us[n] * interval '1 us', past_ids IS NOT NULL, repeats[n] IS TRUE,
      nullif(aggregate_lanes[n], event_ids[n]), reasons[n]
    FROM generate_series(1, total) n
    WHERE states[n] <> 'ignored' AND is_duplicate[n] IS NOT TRUE
    RETURNING e.lane, e.id, e.state)
  -- The lanes are locked last, because workers skip or wait for them until the commit. New ids lower no head, so this is all
  -- that queue_open_lanes() would do. A call would add a fifth to the cost of a lone event.
  INSERT INTO {schema}.queue_lane (consumer, lane, head)
  SELECT consumer, first.lane, first.id
  FROM (
    SELECT s.lane, min(s.id) AS id
    FROM stored s
    WHERE s.state IN ('new', 'dead') AND past_ids IS NULL
    GROUP BY s.lane
    ORDER BY s.lane
    OFFSET 0) first
  WHERE (
    SELECT l.head
    FROM {schema}.queue_lane l
    WHERE l.consumer = consumer AND l.lane = first.lane
    ORDER BY l.head DESC
    LIMIT 1
    FOR UPDATE) IS NULL;

  IF past_ids IS NOT NULL THEN
    PERFORM {schema}.queue_open_lanes(consumer, array_agg(first.lane), array_agg(first.id))
    FROM (
      SELECT lanes[n] AS lane, min(past_ids[n]) AS id
      FROM generate_series(1, total) n
      WHERE states[n] IN ('new', 'dead') AND is_duplicate[n] IS NOT TRUE
      GROUP BY 1
      ORDER BY 1) first;
  END IF;

  last_id := last_id + total;

  -- An early event enters its lane at once if no lower number is missing.
  IF 'early' = ANY (states) THEN
    FOR this IN
      SELECT DISTINCT m.lane
      FROM unnest(lanes, states) m (lane, state)
      WHERE m.state = 'early'
      ORDER BY 1
    LOOP
      last_id := last_id + {schema}.queue_promote(consumer, this, 0, last_id);
    END LOOP;
  END IF;

  IF 'aside' = ANY (states) THEN
    PERFORM {schema}.queue_note_kept(consumer, ARRAY(
      SELECT event_types[n]
      FROM generate_series(1, total) n
      WHERE states[n] = 'aside'));
  END IF;

  UPDATE {schema}.queue_receiver r
  SET last_id = last_id,
    received = r.received + cardinality(fresh),
    duplicates = r.duplicates + messages - cardinality(fresh)
  WHERE r.ctid = receiver;

  PERFORM pg_notify('postbox_queue', consumer)
  WHERE cardinality(fresh) > 0;

  RETURN cardinality(fresh);
END $body$;

-- Moves an event from outside its lane to the lane's end. The caller has locked the receiver's row.
CREATE FUNCTION {schema}.queue_append(consumer text, lane uuid, id bigint)
RETURNS void
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  new_id bigint;
BEGIN
  UPDATE {schema}.queue_receiver r
  SET last_id = r.last_id + 1
  WHERE r.consumer = consumer
  RETURNING r.last_id INTO STRICT new_id;

  UPDATE {schema}.queue e
  SET id = new_id, state = 'suspect', reason = NULL, attempts = 0, retry_at = NULL
  WHERE e.consumer = consumer AND e.lane = lane AND e.id = id;

  PERFORM {schema}.queue_open_lanes(consumer, ARRAY[lane], ARRAY[new_id]);
END $body$;

-- Moves a lane's early events into it, for as long as their numbers are consecutive, and returns how many it moved.
-- It skips any gaps up to the number `through`. The caller has locked the receiver's row, and reserves the ids after
-- `last_id`.
CREATE FUNCTION {schema}.queue_promote(consumer text, lane uuid, through bigint, last_id bigint)
RETURNS integer
LANGUAGE plpgsql
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  -- The last number that has entered the lane.
  seq   bigint := coalesce((
    SELECT p.seq
    FROM {schema}.queue_position p
    WHERE p.consumer = consumer AND p.lane = lane), 0);
  moved integer := 0;
  early record;
BEGIN
  FOR early IN
    SELECT e.id, e.aggregate_seq
    FROM {schema}.queue e
    WHERE e.consumer = consumer AND e.lane = lane AND e.state = 'early'
    ORDER BY e.aggregate_seq, e.id
  LOOP
    EXIT WHEN early.aggregate_seq > through AND early.aggregate_seq - 1 > seq;

    IF early.aggregate_seq <= seq THEN
      UPDATE {schema}.queue e
      SET state = 'skipped', error = 'the aggregate has already passed this aggregate_seq'
      WHERE e.consumer = consumer AND e.lane = lane AND e.id = early.id;
      CONTINUE;
    END IF;

    seq := early.aggregate_seq;
    moved := moved + 1;

    -- An event that arrived with an error becomes dead when its turn comes.
    UPDATE {schema}.queue e
    SET id = last_id + moved,
      state = CASE
        WHEN e.error IS NULL THEN 'new'
        WHEN (
          SELECT c.dead_blocks
          FROM {schema}.queue_consumer c
          WHERE c.consumer = consumer
        ) THEN 'dead'
        ELSE 'skipped'
      END
    WHERE e.consumer = consumer AND e.lane = lane AND e.id = early.id;
  END LOOP;

  IF moved > 0 THEN
    INSERT INTO {schema}.queue_position (consumer, lane, seq)
    VALUES (consumer, lane, seq)
    ON CONFLICT ON CONSTRAINT queue_position_pkey DO UPDATE
    SET seq = excluded.seq;

    PERFORM {schema}.queue_open_lanes(consumer, ARRAY[lane], ARRAY[last_id + 1]);
  END IF;

  RETURN moved;
END $body$;
