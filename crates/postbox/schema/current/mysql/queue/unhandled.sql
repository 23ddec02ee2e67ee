-- Events for which a worker has no handler. Each procedure that writes needs the consumer's lock.
--
-- An event of a type that the consumer does not list is ignored, unless that type is new; see new_types.sql. Any other is
-- never deleted. It waits in its lane, and uses no attempt; see resting.sql. Once its type has had no handler for five minutes,
-- it steps aside, so that the lane goes on. It returns to its place in the lane when a worker has a handler. If a newer event of
-- the lane has been applied meanwhile, it is late, and returns as a dead event that blocks nothing.

DELIMITER ;;

-- Records that an event has found no handler, and says whether it must step aside.
CREATE PROCEDURE {schema}.queue_note_unhandled(
  who             varbinary(255),
  type            varbinary(1020),
  this            binary(16),
  event           bigint,
  reported        boolean,
  may_wait        boolean,
  OUT steps_aside boolean
)
MODIFIES SQL DATA
BEGIN
  DECLARE began, last_aside datetime(6);

  -- The time counts only while the event that started it has no handler.
  SELECT max(u.since), max(u.aside_at) INTO began, last_aside
  FROM {schema}.queue_unhandled u
  STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = u.consumer AND e.lane = u.lane AND e.id = u.id
  WHERE u.consumer = who AND u.event_type = type
    AND (e.state = 'aside' OR e.state = 'suspect' AND e.last_outcome = 'unhandled');

  -- A worker that has started since the last event stepped aside must get its turn first; see queue_returning().
  SELECT (NOT may_wait OR began <= utc_timestamp(6) - INTERVAL 5 MINUTE) IS TRUE AND count(*) = 0 INTO steps_aside
  FROM {schema}.queue_worker w
  WHERE w.consumer = who
    AND w.started_at > last_aside
    AND w.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND
    AND (w.event_types IS NULL OR json_contains(w.event_types, json_quote(CONVERT(type USING utf8mb4))));

  IF began IS NULL THEN
    INSERT INTO {schema}.queue_unhandled (consumer, event_type, since, lane, id, is_reported)
    VALUES (who, type, utc_timestamp(6), this, event, reported)
    ON DUPLICATE KEY UPDATE since = utc_timestamp(6), lane = this, id = event, is_reported = reported;
  END IF;

  IF steps_aside THEN
    UPDATE {schema}.queue_unhandled
    SET aside_at = utc_timestamp(6), is_reported = reported
    WHERE consumer = who AND event_type = type;
  END IF;
END;;

-- Takes the time in which no worker ran out of the five minutes. An event's retry_at says when a worker last met it.
CREATE PROCEDURE {schema}.queue_skip_downtime(who varbinary(255))
MODIFIES SQL DATA
UPDATE {schema}.queue_unhandled u
STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = u.consumer AND e.lane = u.lane AND e.id = u.id
SET u.since = utc_timestamp(6) - INTERVAL greatest(timestampdiff(SECOND, u.since, e.retry_at), 0) SECOND
WHERE u.consumer = who AND u.aside_at IS NULL AND e.retry_at IS NOT NULL;;

-- Ignores or keeps the first event of a lane, or lets it wait or step aside. `report` is the error of a worker that got the
-- event, and null if the caller does not take its version. If the event is left for another worker instead, this adds its
-- version to the JSON array `others`.
CREATE PROCEDURE {schema}.queue_pass_over(
  who          varbinary(255),
  this         binary(16),
  event        bigint,
  report       mediumtext CHARACTER SET utf8mb4,
  INOUT others longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
passing: BEGIN
  DECLARE type longtext CHARACTER SET utf8mb4;
  DECLARE event_uuid binary(16);
  DECLARE version int;
  DECLARE gets_type, has_handler, has_taker boolean;
  DECLARE is_wanted, is_kept, may_wait, steps_aside, rests boolean DEFAULT FALSE;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SELECT e.event_id, e.event_type, e.schema_version,
    coalesce(c.event_types, '[]') = '[]' OR json_contains(c.event_types, json_quote(e.event_type))
  INTO event_uuid, type, version, may_wait
  FROM {schema}.queue e FORCE INDEX (PRIMARY)
  JOIN {schema}.queue_consumer c ON c.consumer = e.consumer
  WHERE e.consumer = who AND e.lane = this AND e.id = event;

  CALL {schema}.queue_find_takers(who, type, version, gets_type, has_handler, has_taker);

  IF has_taker AND report IS NULL THEN
    SET others = json_merge_preserve(others, json_quote(concat(version, ' ', type)));
    LEAVE passing;
  END IF;

  CALL {schema}.queue_wants(who, type, is_wanted);

  IF NOT is_wanted THEN
    CALL {schema}.queue_is_new_type(type, is_kept);
  END IF;

  IF is_kept THEN
    UPDATE {schema}.queue
    SET state = 'aside', reason = 'new_type', retry_at = NULL, last_outcome = NULL,
      error = 'its type is new, so it is kept for a handler'
    WHERE consumer = who AND lane = this AND id = event;

    INSERT INTO {schema}.queue_unhandled (consumer, event_type, since, aside_at)
    VALUES (who, type, utc_timestamp(6), utc_timestamp(6))
    ON DUPLICATE KEY UPDATE aside_at = coalesce(aside_at, utc_timestamp(6));

    CALL {schema}.queue_advance(who, this);
    LEAVE passing;
  END IF;

  IF NOT is_wanted THEN
    REPLACE INTO {schema}.queue_ignored (consumer, event_id, event_type, ignored_at)
    VALUES (who, event_uuid, left(type, 255), utc_timestamp(6));

    DELETE FROM {schema}.queue
    WHERE consumer = who AND lane = this AND id = event;

    CALL {schema}.queue_advance(who, this);
    CALL {schema}.queue_count(who, 0, 1);
    LEAVE passing;
  END IF;

  -- A file's first list must not hold up the consumer for each other type that the earlier file let in.
  IF NOT may_wait THEN
    CALL {schema}.queue_wants_all(who, FALSE, may_wait);
  END IF;

  -- If a worker has declared the type, only the event's version lacks a handler, and the event keeps waiting.
  IF NOT has_handler AND char_length(type) BETWEEN 1 AND 255 THEN
    CALL {schema}.queue_note_unhandled(who, type, this, event, report IS NOT NULL OR gets_type, may_wait, steps_aside);
  END IF;

  -- Without a time that never comes, the commands of release 0.7.0 would take an event that is aside for a failed one.
  UPDATE {schema}.queue
  SET state = IF(steps_aside, 'aside', 'suspect'),
    reason = IF(steps_aside, 'no_handler', NULL),
    retry_at = IF(steps_aside, '9999-06-01', utc_timestamp(6)),
    last_outcome = 'unhandled',
    error = CASE
      WHEN steps_aside THEN 'the event has stepped aside, and returns when a worker has a handler for its type'
      WHEN report IS NOT NULL THEN report
      WHEN has_handler THEN concat('no running worker has a handler for version ', version, ' of this type')
      ELSE 'no running worker has a handler for this type'
    END
  WHERE consumer = who AND lane = this AND id = event;

  IF steps_aside THEN
    CALL {schema}.queue_advance(who, this);
    LEAVE passing;
  END IF;

  CALL {schema}.queue_may_rest(who, type, version, this, rests);

  UPDATE {schema}.queue_lane
  SET head = event,
    state = IF(rests, 'resting', 'scheduled'),
    due_at = IF(rests, TIMESTAMP '9999-12-31 00:00:00', utc_timestamp(6) + INTERVAL 5 SECOND),
    missing_type = IF(rests, type, NULL),
    missing_version = IF(rests, version, NULL)
  WHERE consumer = who AND lane = this;
END;;

-- The unhandled types that a worker with these `types` takes back, as a JSON array. Nothing says which handlers a worker
-- has that declares none, so each start of such a worker tries the events again.
CREATE PROCEDURE {schema}.queue_returning(
  who      varbinary(255),
  types    longtext CHARACTER SET utf8mb4,
  started  datetime(6),
  OUT late longtext CHARACTER SET utf8mb4
)
READS SQL DATA
BEGIN
  DECLARE type text CHARACTER SET utf8mb4;
  DECLARE is_wanted boolean;
  DECLARE unhandled CURSOR FOR
    SELECT u.event_type
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = who AND (NOT u.is_reported OR u.aside_at < started);
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SET late = '[]';

  OPEN unhandled;
  LOOP
    FETCH unhandled INTO type;

    IF types IS NULL THEN
      CALL {schema}.queue_wants(who, type, is_wanted);
    ELSE
      SET is_wanted = json_contains(types, json_quote(type));
    END IF;

    IF is_wanted THEN
      SET late = json_merge_preserve(late, json_quote(type));
    END IF;
  END LOOP;
END;;

-- Marks the events that are outside a lane, and older than the event `applied`. The search ends at the newest one that
-- has the mark, because all before that one have it too.
CREATE PROCEDURE {schema}.queue_mark_overtaken(who varbinary(255), this binary(16), applied bigint)
MODIFIES SQL DATA
BEGIN
  DECLARE marked bigint;
  DECLARE has_inherited boolean;

  -- The lane's events that the consumer has yet to inherit are overtaken too.
  CALL {schema}.queue_inherit_lane(who, this, applied, has_inherited);

  SET marked = (
    SELECT e.id
    FROM {schema}.queue e FORCE INDEX (PRIMARY)
    WHERE e.consumer = who AND e.lane = this AND e.id < applied AND e.state = 'aside' AND e.last_outcome = 'overtaken'
      AND NOT has_inherited
    ORDER BY e.id DESC
    LIMIT 1
  );

  UPDATE {schema}.queue e FORCE INDEX (PRIMARY)
  SET e.last_outcome = 'overtaken'
  WHERE e.consumer = who AND e.lane = this AND e.id > coalesce(marked, 0) AND e.id < applied AND e.state = 'aside';
END;;

-- Puts a lane's events of these types back into it, or makes them dead if they are late. They keep their ids, and so
-- their places. The lane must not be leased.
CREATE PROCEDURE {schema}.queue_return_lane(who varbinary(255), this binary(16), late longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE first_id bigint;
  DECLARE has_late boolean;

  SELECT min(IF(e.last_outcome <=> 'overtaken', NULL, e.id)), max(e.last_outcome <=> 'overtaken') INTO first_id, has_late
  FROM {schema}.queue e FORCE INDEX (queue_state)
  WHERE e.consumer = who AND e.state = 'aside' AND e.lane = this AND json_contains(late, json_quote(e.event_type));

  IF has_late IS NOT NULL THEN
    UPDATE {schema}.queue e FORCE INDEX (queue_state)
    SET e.state = IF(e.last_outcome <=> 'overtaken', 'skipped', 'suspect'),
      e.reason = NULL,
      e.retry_at = NULL,
      e.error = IF(e.last_outcome <=> 'overtaken', concat(
        'the event is late, because its aggregate moved on while it had no handler; hint: retry it if ',
        'the handler accepts that order, and discard it otherwise'
      ), NULL),
      e.last_outcome = nullif(e.last_outcome, 'unhandled')
    WHERE e.consumer = who AND e.state = 'aside' AND e.lane = this AND json_contains(late, json_quote(e.event_type));
  END IF;

  IF first_id IS NOT NULL THEN
    -- MySQL assigns from left to right, so `head` must come last.
    INSERT INTO {schema}.queue_lane (consumer, lane, head, due_at)
    VALUES (who, this, first_id, utc_timestamp(6))
    ON DUPLICATE KEY UPDATE
      state = IF(first_id < head, 'scheduled', state),
      due_at = IF(first_id < head, utc_timestamp(6), due_at),
      missing_type = IF(first_id < head, NULL, missing_type),
      missing_version = IF(first_id < head, NULL, missing_version),
      head = least(head, first_id);
  END IF;

  IF has_late THEN
    INSERT INTO {schema}.queue_counter (consumer, late_at)
    VALUES (who, utc_timestamp(6))
    ON DUPLICATE KEY UPDATE late_at = utc_timestamp(6);
  END IF;
END;;

-- Ends the wait of the events of these types, and returns those of up to `max` lanes for each type. Until all have
-- returned, the caller must also call queue_return_lane() for each lane that it leases.
CREATE PROCEDURE {schema}.queue_return(who varbinary(255), late longtext CHARACTER SET utf8mb4, max int)
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE start, this varbinary(16);
  DECLARE has_aside, is_leased boolean;
  DECLARE place, visited int DEFAULT 0;
  DECLARE moment datetime(6) DEFAULT utc_timestamp(6);
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  IF late <> '[]' THEN
    UPDATE {schema}.queue_lane l FORCE INDEX (queue_lane_due)
    STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
    SET l.due_at = moment
    WHERE l.consumer = who AND l.due_at BETWEEN moment AND moment + INTERVAL 6 SECOND
      AND e.last_outcome = 'unhandled'
      AND json_contains(late, json_quote(e.event_type));
  END IF;

  WHILE place < json_length(late) DO
    SET type = json_unquote(json_extract(late, concat('$[', place, ']'))),
      place = place + 1,
      visited = 0;

    SELECT u.return_from, u.aside_at IS NOT NULL INTO start, has_aside
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = who AND u.event_type = type;

    SET this = coalesce(start, '');

    lanes: WHILE has_aside AND visited < max DO
      SELECT e.lane, l.lease IS NOT NULL INTO this, is_leased
      FROM {schema}.queue e FORCE INDEX (queue_state)
      LEFT JOIN {schema}.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = e.consumer AND l.lane = e.lane
      WHERE e.consumer = who AND e.state = 'aside' AND e.lane > this AND CAST(e.event_type AS binary) = type
      ORDER BY e.lane
      LIMIT 1;

      IF this IS NULL THEN
        LEAVE lanes;
      ELSEIF NOT is_leased THEN
        CALL {schema}.queue_return_lane(who, this, late);
      END IF;

      SET visited = visited + 1;
    END WHILE;

    -- After the last lane, another round looks for those that were leased.
    IF visited = 0 AND start IS NULL THEN
      DELETE FROM {schema}.queue_unhandled
      WHERE consumer = who AND event_type = type;
    ELSE
      UPDATE {schema}.queue_unhandled
      SET since = moment, return_from = this
      WHERE consumer = who AND event_type = type;
    END IF;
  END WHILE;
END;;

-- Lists the types of the events that have stepped aside again, after a rename or after their rows were deleted.
CREATE PROCEDURE {schema}.queue_find_aside(who varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE listed int;

  -- No index has the types, so the search runs only if none is listed.
  SELECT count(u.aside_at) INTO listed
  FROM {schema}.queue_unhandled u
  WHERE u.consumer = who;

  IF listed = 0 THEN
    REPLACE INTO {schema}.queue_unhandled (consumer, event_type, since, aside_at)
    SELECT DISTINCT who, CAST(left(e.event_type, 255) AS binary), utc_timestamp(6), utc_timestamp(6)
    FROM {schema}.queue e FORCE INDEX (queue_state)
    WHERE e.consumer = who AND e.state = 'aside';
  END IF;
END;;

DELIMITER ;
