-- What operators use to inspect, retry and discard queued events. `postbox events` calls the procedures.

-- The queue as operators see it. `state` is pending, waiting, retry, dead, early, discarded or applied. An applied
-- event appears only until its lease is closed.
CREATE VIEW {schema}.queue_event AS
SELECT e.consumer, e.lane, e.id,
  e.event_id, e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
  e.content_type, e.headers, e.payload, e.topic,
  e.received_at, e.attempts, e.retry_at, e.error,
  s.ended_at AS applied_at,
  CASE
    WHEN e.state IN ('dead', 'skipped') THEN 'dead'
    WHEN e.state = 'early' THEN 'early'
    WHEN e.state = 'discarded' THEN 'discarded'
    WHEN e.state = 'reread' THEN 'pending'
    WHEN s.id IS NOT NULL THEN 'applied'
    WHEN e.retry_at IS NOT NULL THEN 'retry'
    WHEN l.due_at > utc_timestamp(6) THEN 'waiting'
    ELSE 'pending'
  END COLLATE utf8mb4_bin AS state
FROM {schema}.queue e
LEFT JOIN {schema}.queue_lane l ON l.consumer = e.consumer AND l.lane = e.lane
LEFT JOIN {schema}.queue_lease s ON s.id = l.lease AND s.state = 'done' AND e.id BETWEEN l.head AND l.last;

DELIMITER ;;

-- Retries or discards one event, as `verb` says, and selects the number of events that changed. It needs a
-- transaction at READ COMMITTED.
CREATE PROCEDURE {schema}.queue_resolve(name varbinary(255), this binary(16), event bigint, verb varbinary(7))
MODIFIES SQL DATA
BEGIN
  DECLARE event_state varbinary(9);
  DECLARE seq bigint;
  DECLARE raw, in_lane, leased boolean DEFAULT FALSE;
  DECLARE changed int DEFAULT 1;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  -- Take the consumer's lock. The value is not used.
  SELECT r.last_id INTO seq
  FROM {schema}.queue_receiver r
  WHERE r.consumer = name
  FOR UPDATE;

  SELECT l.lease IS NOT NULL INTO leased
  FROM {schema}.queue_lane l
  WHERE l.consumer = name AND l.lane = this;

  SELECT e.state, e.is_raw, e.aggregate_seq, e.state IN ('new', 'suspect', 'dead') INTO event_state, raw, seq, in_lane
  FROM {schema}.queue e
  WHERE e.consumer = name AND e.lane = this AND e.id = event;

  IF event_state IS NULL OR in_lane AND leased THEN
    -- The event is gone, or a handler may be applying it.
    SET changed = 0;

  ELSEIF verb = 'discard' THEN
    UPDATE {schema}.queue
    SET state = 'discarded'
    WHERE consumer = name AND lane = this AND id = event;

  ELSEIF in_lane OR raw THEN
    -- An event in its lane keeps its position. An undecodable message goes back to the receiver.
    UPDATE {schema}.queue
    SET state = IF(is_raw, 'reread', 'suspect'), reason = NULL, attempts = 0, retry_at = NULL
    WHERE consumer = name AND lane = this AND id = event;

  ELSEIF event_state = 'early' THEN
    -- The missing sequence numbers before the event are given up.
    CALL {schema}.queue_promote(name, this, seq, changed);

  ELSE
    -- The lane may have moved past a skipped or discarded event, so the event goes to its end.
    UPDATE {schema}.queue
    SET reason = NULL
    WHERE consumer = name AND lane = this AND id = event;

    CALL {schema}.queue_append(name, this, event, 'suspect');
  END IF;

  IF in_lane AND NOT leased THEN
    CALL {schema}.queue_advance(name, this);
  END IF;

  SELECT changed;
END;;

-- Does what queue_resolve() does for the retry of an early event, in linear time.
CREATE PROCEDURE {schema}.queue_retry_early(name varbinary(255), this binary(16), event bigint)
MODIFIES SQL DATA
BEGIN
  DECLARE through bigint;
  DECLARE room, changed int DEFAULT 0;

  CALL {schema}.queue_lock(name);

  SELECT max(e.aggregate_seq) INTO through
  FROM {schema}.queue e FORCE INDEX (PRIMARY)
  WHERE e.consumer = name AND e.lane = this AND e.id = event AND e.state = 'early';

  WHILE through IS NOT NULL AND room = 0 DO
    SET room = 2000;
    CALL {schema}.queue_promote_some(name, this, through, room, changed);
  END WHILE;

  SELECT changed;
END;;

DELIMITER ;
