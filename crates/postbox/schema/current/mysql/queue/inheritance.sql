-- A new subscriber inherits the earlier events of the types that were new at its first declaration; see new_types.sql.
--
-- Those events stay in queue_future until a worker wants their type. They are then copied in pages, and become kept events
-- that return as in unhandled.sql. Each keeps its id, which is below all of the consumer's own. So that none can be overtaken
-- unnoticed, queue_mark_overtaken() also copies those of a lane that moves on.
--
-- Each procedure that writes needs the consumer's lock.

DELIMITER ;;

-- Lists the types that a consumer can inherit. Sequence order cannot begin in the middle of an aggregate, and inherits none.
CREATE PROCEDURE {schema}.queue_begin_inheritance(who varbinary(255))
MODIFIES SQL DATA
beginning: BEGIN
  DECLARE own_ids_from bigint DEFAULT 100000000000;
  DECLARE own_order longtext CHARACTER SET utf8mb4;
  DECLARE declared_at datetime(6);
  DECLARE newest bigint;

  CALL {schema}.queue_latest_option(who, '$.relay.order', own_order);

  SELECT max((SELECT max(f.id) FROM {schema}.queue_future f)) INTO newest
  FROM {schema}.queue_consumer c
  WHERE c.consumer = who AND c.is_subscribed;

  IF newest IS NULL OR own_order <=> '"sequence"' THEN
    LEAVE beginning;
  END IF;

  -- Release 0.7.0 has numbered a consumer's events from 1.
  UPDATE {schema}.queue_receiver
  SET last_id = last_id + own_ids_from
  WHERE consumer = who AND last_id < own_ids_from;

  IF row_count() > 0 THEN
    UPDATE {schema}.queue
    SET id = id + own_ids_from
    WHERE consumer = who;

    UPDATE {schema}.queue_lane
    SET head = head + own_ids_from
    WHERE consumer = who;
  END IF;

  SELECT coalesce(TIMESTAMP '1970-01-01 00:00:00' + INTERVAL min(d.first_us) MICROSECOND, utc_timestamp(6)) INTO declared_at
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who;

  INSERT INTO {schema}.queue_unhandled (consumer, event_type, since, aside_at, inherit_through)
  SELECT who, t.event_type, utc_timestamp(6), utc_timestamp(6), newest
  FROM {schema}.queue_type t
  WHERE t.first_at > declared_at - INTERVAL 1 HOUR
  ON DUPLICATE KEY UPDATE aside_at = coalesce(aside_at, utc_timestamp(6)), inherit_through = newest;
END;;

-- A regular expression for the topics that a consumer's declarations list, or null for all topics.
CREATE PROCEDURE {schema}.queue_topic_pattern(who varbinary(255), OUT pattern longtext CHARACTER SET utf8mb4)
READS SQL DATA
BEGIN
  DECLARE backslash char(1) CHARACTER SET utf8mb4 DEFAULT char(92);
  DECLARE items, item longtext CHARACTER SET utf8mb4;
  DECLARE place int;
  DECLARE lists CURSOR FOR
    SELECT json_extract(d.options, '$.topics')
    FROM {schema}.queue_declaration d
    WHERE d.consumer = who AND json_contains_path(d.options, 'one', '$.topics');
  DECLARE EXIT HANDLER FOR NOT FOUND SET pattern = concat('(?s-i)^(', pattern, ')$');

  OPEN lists;
  LOOP
    FETCH lists INTO items;
    SET items = IF(items = 'null', '["*"]', items),
      place = 0;

    WHILE place < json_length(items) DO
      SET item = json_unquote(json_extract(items, concat('$[', place, ']'))),
        place = place + 1;

      -- The text between \Q and \E is literal.
      SET item = replace(item, backslash, concat(backslash, 'E', backslash, backslash, backslash, 'Q'));
      SET item = replace(replace(item, '>', '*'), '*', concat(backslash, 'E.*', backslash, 'Q'));
      SET pattern = concat_ws('|', pattern, concat(backslash, 'Q', item, backslash, 'E'));
    END WHILE;
  END LOOP;
END;;

-- Keeps those of a type's events that have the consumer's topics, and that it has not received. It reads up to `room` events
-- after the lane `this` and the id `place`, and moves all three on.
CREATE PROCEDURE {schema}.queue_inherit_events(
  who         varbinary(255),
  type        varbinary(1020),
  through     bigint,      -- the highest id
  last_lane   binary(16),
  INOUT this  binary(16),
  INOUT place bigint,
  INOUT room  int
)
MODIFIES SQL DATA
BEGIN
  DECLARE pattern, ids longtext CHARACTER SET utf8mb4;
  DECLARE is_fresh, is_last, ordered boolean DEFAULT FALSE;
  DECLARE inherited int DEFAULT 0;
  DECLARE page CURSOR FOR
    SELECT f.lane, f.id,
      f.id <= through AND i.event_id IS NULL
        AND (pattern IS NULL OR CONVERT(f.topic USING utf8mb4) COLLATE utf8mb4_bin REGEXP pattern)
    FROM {schema}.queue_future f FORCE INDEX (queue_future_lane)
    LEFT JOIN {schema}.inbox i FORCE INDEX (PRIMARY) ON i.event_id = f.event_id AND i.consumer = who
    WHERE f.event_type = type AND (f.lane = this AND f.id > place OR f.lane > this AND f.lane <= last_lane)
    ORDER BY f.lane, f.id
    LIMIT room;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET is_last = TRUE;

  CALL {schema}.queue_topic_pattern(who, pattern);

  OPEN page;
  FETCH page INTO this, place, is_fresh;

  WHILE NOT is_last DO
    SET room = room - 1,
      inherited = inherited + is_fresh,
      ids = concat_ws(',', ids, IF(is_fresh, place, NULL));

    FETCH page INTO this, place, is_fresh;
  END WHILE;
  CLOSE page;

  SET ids = concat('[', trim(LEADING ',' FROM coalesce(ids, '')), ']');

  SELECT c.is_ordered INTO ordered
  FROM {schema}.queue_consumer c
  WHERE c.consumer = who;

  INSERT INTO {schema}.inbox (event_id, consumer, accepted_at, digest)
  SELECT f.event_id, who, utc_timestamp(), f.digest
  FROM JSON_TABLE(ids, '$[*]' COLUMNS (id bigint PATH '$')) p
  STRAIGHT_JOIN {schema}.queue_future f FORCE INDEX (PRIMARY) ON f.id = p.id;

  INSERT INTO {schema}.queue (
    consumer, id, event_id, lane, aggregate_lane, state, reason, error, is_raw, received_at, aggregate_seq,
    schema_version, topic, event_type, aggregate_type, aggregate_id, content_type, headers, payload, digest, published_at)
  SELECT
    who, f.id, f.event_id, IF(ordered, f.lane, f.event_id), IF(ordered, NULL, nullif(f.lane, f.event_id)),
    'aside', 'new_type', 'its type is new, so it is kept for a handler', FALSE, utc_timestamp(6), f.aggregate_seq,
    f.schema_version, f.topic, CONVERT(f.event_type USING utf8mb4), f.aggregate_type, f.aggregate_id, f.content_type,
    f.headers, f.payload, f.digest, coalesce(f.published_at, f.stored_at)
  FROM JSON_TABLE(ids, '$[*]' COLUMNS (id bigint PATH '$')) p
  STRAIGHT_JOIN {schema}.queue_future f FORCE INDEX (PRIMARY) ON f.id = p.id
  WHERE f.headers IS NOT NULL;

  -- An event without its content counts as ignored, so that its workers learn how to get it from the outbox.
  REPLACE INTO {schema}.queue_ignored (consumer, event_id, event_type, ignored_at)
  SELECT who, f.event_id, f.event_type, utc_timestamp(6)
  FROM JSON_TABLE(ids, '$[*]' COLUMNS (id bigint PATH '$')) p
  STRAIGHT_JOIN {schema}.queue_future f FORCE INDEX (PRIMARY) ON f.id = p.id
  WHERE f.headers IS NULL;

  UPDATE {schema}.queue_receiver
  SET received = received + inherited
  WHERE consumer = who;
END;;

-- Inherits up to 2,000 events of these types, or of all if `types` is null. Until `is_complete`, the caller must lease nothing.
CREATE PROCEDURE {schema}.queue_inherit_page(
  who             varbinary(255),
  types           longtext CHARACTER SET utf8mb4,
  OUT is_complete boolean
)
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE this binary(16);
  DECLARE through, place bigint;
  DECLARE room int DEFAULT 2000;
  DECLARE pending CURSOR FOR
    SELECT u.event_type, u.inherit_through, coalesce(u.inherited_lane, unhex(repeat('0', 32))), coalesce(u.inherited_id, 0)
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = who AND u.inherit_through IS NOT NULL
      AND (types IS NULL OR json_contains(types, json_quote(CONVERT(u.event_type USING utf8mb4))));
  DECLARE EXIT HANDLER FOR NOT FOUND SET is_complete = TRUE;

  SET is_complete = FALSE;

  OPEN pending;
  WHILE room > 0 DO
    FETCH pending INTO type, through, this, place;
    CALL {schema}.queue_inherit_events(who, type, through, unhex(repeat('F', 32)), this, place, room);

    UPDATE {schema}.queue_unhandled
    SET inherit_through = IF(room = 0, through, NULL),
      inherited_lane = IF(room = 0, this, NULL),
      inherited_id = IF(room = 0, place, NULL)
    WHERE consumer = who AND event_type = type;
  END WHILE;
END;;

-- Inherits a lane's events up to the id `through`, whatever their types, and says whether there were any.
CREATE PROCEDURE {schema}.queue_inherit_lane(who varbinary(255), this binary(16), through bigint, OUT has_inherited boolean)
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE highest, place bigint;
  DECLARE room int;
  DECLARE pending CURSOR FOR
    SELECT u.event_type, least(u.inherit_through, through)
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = who AND u.inherit_through IS NOT NULL AND (
      SELECT f.id
      FROM {schema}.queue_future f FORCE INDEX (queue_future_lane)
      LEFT JOIN {schema}.inbox i FORCE INDEX (PRIMARY) ON i.event_id = f.event_id AND i.consumer = who
      WHERE f.event_type = u.event_type AND f.lane = this AND f.id <= least(u.inherit_through, through) AND i.event_id IS NULL
      LIMIT 1) IS NOT NULL;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SET has_inherited = FALSE;

  OPEN pending;
  LOOP
    FETCH pending INTO type, highest;

    SET has_inherited = TRUE,
      place = 0,
      room = 2147483647;
    CALL {schema}.queue_inherit_events(who, type, highest, this, this, place, room);
  END LOOP;
END;;

DELIMITER ;
