-- A consumer can have several programs, with handlers for different types. A worker leaves the lanes that begin with another
-- program's event as they are. Its heartbeat remembers how far it has read, or each call would read all of those lanes again.

DELIMITER ;;

-- Stores in `skips_until` the time before which each due lane is left for another worker. It needs the consumer's lock.
--
-- A lane changes under that lock, and is due from the time of that change, so the remembered lanes stay as they were. The search
-- starts over when the workers or their types change, and after a pause, which gives its leases their old times back. It also
-- starts over each minute, in case the clock has been set back.
CREATE PROCEDURE {schema}.queue_skip_others(who varbinary(255), caller binary(16))
MODIFIES SQL DATA
BEGIN
  DECLARE horizon datetime(6) DEFAULT utc_timestamp(6);
  DECLARE reached, first_due datetime(6);
  DECLARE old_key, new_key bigint;
  DECLARE types, refusals, type longtext CHARACTER SET utf8mb4;
  DECLARE others longtext CHARACTER SET utf8mb4 DEFAULT '[]';  -- the versions that are left for other workers
  DECLARE version int;
  DECLARE is_passed, gets_type, has_handler, has_taker boolean;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET first_due = NULL, is_passed = FALSE;

  -- The key is null in the usual case, in which all workers have the same handlers.
  SELECT IF(c.event_types IS NULL, NULL, w.event_types), w.refused, w.skips_until, w.skips_key, (
    SELECT sum(crc32(concat_ws(' ',
      to_seconds(horizon) DIV 60, c.revision, c.handler_paused_until, c.handler_paused_until > utc_timestamp(6),
      hex(o.id), o.event_types, o.refused)))
    FROM {schema}.queue_worker o
    WHERE o.consumer = who AND o.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND AND w.revision = c.revision
      AND NOT (CAST(o.event_types AS BINARY) <=> w.event_types AND CAST(o.refused AS BINARY) <=> w.refused))
  INTO types, refusals, reached, old_key, new_key
  FROM {schema}.queue_worker w
  JOIN {schema}.queue_consumer c ON c.consumer = w.consumer
  WHERE w.consumer = who AND w.id = caller;

  SET reached = IF(old_key = new_key, reached, '1000-01-01');

  search: WHILE new_key IS NOT NULL DO
    SELECT l.due_at, e.event_type, e.schema_version,
      e.state IN ('new', 'suspect') AND (
        length(e.event_type) > 0 AND NOT json_contains(types, json_quote(e.event_type))
        OR json_contains(refusals, json_quote(concat(e.schema_version, ' ', e.event_type))))
    INTO first_due, type, version, is_passed
    FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
    LEFT JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
    WHERE l.consumer = who AND l.due_at BETWEEN reached AND horizon
      AND json_contains(others, json_quote(concat(e.schema_version, ' ', e.event_type))) IS NOT TRUE
    ORDER BY l.due_at
    LIMIT 1;

    SET reached = coalesce(first_due, horizon);
    IF is_passed IS NOT TRUE THEN
      LEAVE search;
    END IF;

    CALL {schema}.queue_find_takers(who, type, version, gets_type, has_handler, has_taker);
    IF NOT has_taker THEN
      LEAVE search;
    END IF;

    SET others = json_array_append(others, '$', concat(version, ' ', type));
  END WHILE;

  IF coalesce(old_key, new_key) IS NOT NULL THEN
    UPDATE {schema}.queue_worker
    SET skips_until = reached, skips_key = new_key
    WHERE consumer = who AND id = caller;
  END IF;
END;;

DELIMITER ;
