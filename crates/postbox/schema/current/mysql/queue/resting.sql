-- Lanes whose first event no running worker can handle. Such a lane rests, and costs nothing until that has changed.
--
-- A worker declares its types, but the versions that it lacks show only when it refuses an event. A version is written as
-- `VERSION TYPE`. One step through the index of due lanes finds each version that a resting lane
-- misses, and each heartbeat checks whether its lanes may still rest.

DELIMITER ;;

-- Remembers that a worker has no handler for the only event of its lease, so that it gets no more events of that version.
CREATE PROCEDURE {schema}.queue_note_refusal(lease_id binary(16))
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(255);
  DECLARE taker binary(16);
  DECLARE version text CHARACTER SET utf8mb4;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  CALL {schema}.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    -- For a consumer of all types, the refusal is an ordinary failure.
    SELECT s.consumer, s.worker, json_quote(concat(e.schema_version, ' ', e.event_type)) INTO who, taker, version
    FROM {schema}.queue_lease s
    STRAIGHT_JOIN {schema}.queue_consumer c ON c.consumer = s.consumer AND c.event_types IS NOT NULL
    STRAIGHT_JOIN {schema}.queue_lane l FORCE INDEX (queue_lane_lease) ON l.lease = s.id
    STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
    WHERE s.id = lease_id AND s.events = 1 AND char_length(e.event_type) BETWEEN 1 AND 255;

    IF who IS NOT NULL THEN
      CALL {schema}.queue_lock(who);

      UPDATE {schema}.queue_worker
      SET refused = json_merge_preserve(coalesce(refused, '[]'), version)
      WHERE consumer = who AND id = taker
        AND NOT json_contains(coalesce(refused, '[]'), version)
        AND json_length(coalesce(refused, '[]')) < 1000;
    END IF;

    COMMIT;
  END;
END;;

-- What the running workers can do with the events of this version.
CREATE PROCEDURE {schema}.queue_find_takers(
  who             varbinary(255),
  type            longtext CHARACTER SET utf8mb4,
  version         int,
  OUT gets_type   boolean,  -- one of them gets the type
  OUT has_handler boolean,  -- it has also declared the type
  OUT has_taker   boolean   -- one gets the type, and has not refused the version
)
READS SQL DATA
SELECT count(*) > 0,
  max(json_contains_path(d.options, 'one', '$.event_types')) IS TRUE,
  max(w.refused IS NULL OR NOT json_contains(w.refused, json_quote(concat(version, ' ', type)))) IS TRUE
INTO gets_type, has_handler, has_taker
FROM {schema}.queue_worker w
LEFT JOIN {schema}.queue_declaration d ON d.consumer = w.consumer AND d.declarer = w.id
WHERE w.consumer = who
  AND w.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND
  AND (w.event_types IS NULL OR json_contains(w.event_types, json_quote(type)));;

-- Whether another look at the events of this version would change nothing. If their whole type lacks a handler, the event
-- that counts the five minutes does not rest, and the others rest for as long as that one waits. `this` is the lane in question.
CREATE PROCEDURE {schema}.queue_may_rest(
  who       varbinary(255),
  type      longtext CHARACTER SET utf8mb4,
  version   int,
  this      binary(16),
  OUT rests boolean
)
READS SQL DATA
BEGIN
  DECLARE gets_type, has_handler, has_taker, is_wanted boolean;
  DECLARE exact varbinary(1020) DEFAULT left(type, 255);

  CALL {schema}.queue_find_takers(who, type, version, gets_type, has_handler, has_taker);
  CALL {schema}.queue_wants(who, type, is_wanted);

  SELECT (is_wanted AND NOT has_taker AND (has_handler OR count(*) > 0)) IS TRUE INTO rests
  FROM {schema}.queue_unhandled u
  STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = u.consumer AND e.lane = u.lane AND e.id = u.id
  WHERE u.consumer = who AND u.event_type = exact AND u.lane <> this AND u.since > utc_timestamp(6) - INTERVAL 5 MINUTE
    AND e.state = 'suspect' AND e.last_outcome = 'unhandled';
END;;

-- Moves `type` and `version` on to the next version whose lanes rest, and gives one of those lanes. Begin with null. `type` is
-- null after the last.
CREATE PROCEDURE {schema}.queue_next_resting(
  who           varbinary(255),
  INOUT type    longtext CHARACTER SET utf8mb4,
  INOUT version int,
  OUT this      binary(16)
)
READS SQL DATA
BEGIN
  DECLARE last_type varbinary(1020) DEFAULT coalesce(type, '');
  DECLARE last_version int DEFAULT coalesce(version, 0);
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET type = NULL;

  SELECT l.missing_type, l.missing_version, l.lane INTO type, version, this
  FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
  WHERE l.consumer = who AND l.due_at = TIMESTAMP '9999-12-31 00:00:00'
    AND (l.missing_type > last_type OR l.missing_type = last_type AND l.missing_version > last_version)
  ORDER BY l.missing_type, l.missing_version
  LIMIT 1;
END;;

-- Makes up to 1,000 lanes due for each version that must no longer rest. It needs the consumer's lock.
CREATE PROCEDURE {schema}.queue_wake(who varbinary(255))
MODIFIES SQL DATA
waking: BEGIN
  DECLARE exact varbinary(1020);
  DECLARE this binary(16);
  DECLARE type longtext CHARACTER SET utf8mb4;
  DECLARE version int;
  DECLARE rests boolean;

  LOOP
    CALL {schema}.queue_next_resting(who, type, version, this);

    IF type IS NULL THEN
      LEAVE waking;
    END IF;

    CALL {schema}.queue_may_rest(who, type, version, this, rests);

    IF NOT rests THEN
      SET exact = type;

      UPDATE {schema}.queue_lane FORCE INDEX (queue_lane_due)
      SET state = 'scheduled', due_at = utc_timestamp(6), missing_type = NULL, missing_version = NULL
      WHERE consumer = who AND due_at = TIMESTAMP '9999-12-31 00:00:00' AND missing_type = exact AND missing_version = version
      ORDER BY lane
      LIMIT 1000;
    END IF;
  END LOOP;
END;;

DELIMITER ;
