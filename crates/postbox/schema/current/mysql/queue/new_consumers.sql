-- The start of a new consumer, which may have taken over an older one's handlers. Both would then apply each event.
--
-- Once a database has applied its first event, a new consumer therefore waits for an answer if it shares an event type with
-- an older one, unless one process or one file has both with that type. `postbox consumers rename` answers, and so does a
-- declaration in SQL, as from `postbox consumers add`.

DELIMITER ;;

-- The value of an option in the latest declaration that has it, or null.
CREATE PROCEDURE {schema}.queue_latest_option(
  who       varbinary(255),
  path      varchar(20) CHARACTER SET utf8mb4,
  OUT value longtext CHARACTER SET utf8mb4
)
READS SQL DATA
SET value = (
  SELECT json_extract(d.options, path)
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who AND concat(json_extract(d.options, path)) <> '[]'
  ORDER BY d.declared_us DESC
  LIMIT 1
);;

-- Whether `older` is still in use, and may have given handlers to the consumer. A process or a file that has declared both
-- shows that it has not, unless `older` lacks one of their shared types there.
CREATE PROCEDURE {schema}.queue_may_replace(who varbinary(255), older varbinary(255), OUT is_possible boolean)
READS SQL DATA
deciding: BEGIN
  DECLARE own, listed, type longtext CHARACTER SET utf8mb4;
  DECLARE kept longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE is_beside, has_list, has_all, is_last boolean DEFAULT FALSE;
  DECLARE place int DEFAULT 0;
  DECLARE beside CURSOR FOR
    SELECT json_extract(other.options, '$.event_types')
    FROM {schema}.queue_declaration mine
    JOIN {schema}.queue_declaration other ON json_value(other.options, '$.process') = json_value(mine.options, '$.process')
    WHERE mine.consumer = who AND other.consumer = older;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET is_last = TRUE;

  SELECT EXISTS (
    SELECT 1
    FROM {schema}.queue_consumer c
    LEFT JOIN {schema}.queue_declaration d ON d.consumer = c.consumer
    WHERE c.consumer = older AND c.renamed_to IS NULL AND (c.is_subscribed OR d.consumer IS NOT NULL)
  ) INTO is_possible;

  OPEN beside;
  FETCH beside INTO listed;

  WHILE NOT is_last DO
    SET is_beside = TRUE,
      has_list = has_list OR listed IS NOT NULL,
      has_all = has_all OR listed <=> 'null';

    CALL {schema}.queue_add_names(kept, listed, NULL);
    FETCH beside INTO listed;
  END WHILE;
  CLOSE beside;

  IF NOT is_possible OR NOT is_beside THEN
    LEAVE deciding;
  END IF;

  SET own = (SELECT c.event_types FROM {schema}.queue_consumer c WHERE c.consumer = who),
    is_possible = FALSE;

  WHILE has_list AND NOT has_all AND NOT is_possible AND place < json_length(own) DO
    SET type = json_unquote(json_extract(own, concat('$[', place, ']'))),
      place = place + 1;

    IF NOT json_contains(kept, json_quote(type)) THEN
      CALL {schema}.queue_wants(older, type, is_possible);
    END IF;
  END WHILE;
END;;

-- Whether both consumers read one broker, and cannot have a topic in common.
CREATE PROCEDURE {schema}.queue_has_other_topics(who varbinary(255), older varbinary(255), OUT has_other boolean)
READS SQL DATA
BEGIN
  DECLARE own, other longtext CHARACTER SET utf8mb4;
  DECLARE allowed, shared longtext CHARACTER SET utf8mb4 DEFAULT '[]';

  CALL {schema}.queue_latest_option(who, '$.broker', own);
  CALL {schema}.queue_latest_option(older, '$.broker', other);
  SET has_other = (own = other) IS TRUE;

  IF has_other THEN
    CALL {schema}.queue_latest_option(who, '$.topics', own);
    CALL {schema}.queue_latest_option(older, '$.topics', other);
    CALL {schema}.queue_add_names(allowed, other, NULL);
    CALL {schema}.queue_add_names(shared, own, allowed);

    SET has_other = (shared = '[]' AND concat(nullif(own, 'null'), nullif(other, 'null')) NOT REGEXP '[*>]') IS TRUE;
  END IF;
END;;

-- How many event types both consumers want. Two consumers of one broker share none unless they may share a topic.
CREATE PROCEDURE {schema}.queue_count_shared(who varbinary(255), older varbinary(255), OUT shared int)
READS SQL DATA
BEGIN
  -- No list can have the type `*`, so only a consumer of all types wants it.
  DECLARE types longtext CHARACTER SET utf8mb4 DEFAULT '["*"]';
  DECLARE own, other, type longtext CHARACTER SET utf8mb4;
  DECLARE has_other_topics, is_wanted boolean;
  DECLARE place int DEFAULT 0;

  SELECT max(IF(c.consumer = who, c.event_types, NULL)), max(IF(c.consumer = older, c.event_types, NULL)) INTO own, other
  FROM {schema}.queue_consumer c
  WHERE c.consumer IN (who, older);

  CALL {schema}.queue_add_names(types, own, NULL);
  CALL {schema}.queue_add_names(types, other, NULL);
  CALL {schema}.queue_has_other_topics(who, older, has_other_topics);

  SET shared = 0;

  WHILE place < json_length(types) AND NOT has_other_topics DO
    SET type = json_unquote(json_extract(types, concat('$[', place, ']'))),
      place = place + 1;

    CALL {schema}.queue_wants(who, type, is_wanted);

    IF is_wanted THEN
      CALL {schema}.queue_wants(older, type, is_wanted);
      SET shared = shared + is_wanted;
    END IF;
  END WHILE;
END;;

-- The older consumer for which a new one must wait, or null. Of several, it is the one that shares the most types.
CREATE PROCEDURE {schema}.queue_find_older(who varbinary(255), OUT older varbinary(255))
READS SQL DATA
finding: BEGIN
  DECLARE own_first_us bigint;
  DECLARE declared_at datetime(6);
  DECLARE is_answered, is_asked, is_possible boolean;
  DECLARE candidate varbinary(255);
  DECLARE shared, most_shared int DEFAULT 0;
  DECLARE candidates CURSOR FOR
    SELECT c.consumer
    FROM {schema}.queue_consumer c
    LEFT JOIN {schema}.queue_declaration d ON d.consumer = c.consumer
    WHERE c.consumer <> who AND c.may_replace IS NULL
    GROUP BY c.consumer
    HAVING (min(d.first_us) < own_first_us) IS NOT FALSE
    ORDER BY min(d.first_us), c.consumer;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SELECT min(d.first_us), max(d.kind = 'sql') INTO own_first_us, is_answered
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who;

  SET declared_at = TIMESTAMP '1970-01-01 00:00:00' + INTERVAL own_first_us MICROSECOND;

  -- Until its lease is closed, only that lease shows that an event was applied.
  SELECT EXISTS (SELECT 1 FROM {schema}.queue_consumer c WHERE c.consumer = who AND c.may_replace IS NOT NULL)
    OR EXISTS (SELECT 1 FROM {schema}.queue_counter n WHERE n.first_applied_at < declared_at)
    OR EXISTS (SELECT 1 FROM {schema}.queue_lease s WHERE s.state = 'done' AND s.ended_at < declared_at)
  INTO is_asked;

  IF is_answered OR NOT is_asked THEN
    LEAVE finding;
  END IF;

  OPEN candidates;
  LOOP
    FETCH candidates INTO candidate;
    CALL {schema}.queue_may_replace(who, candidate, is_possible);

    IF is_possible THEN
      CALL {schema}.queue_count_shared(who, candidate, shared);
    END IF;

    IF is_possible AND shared > most_shared THEN
      SET older = candidate,
        most_shared = shared;
    END IF;
  END LOOP;
END;;

-- Starts a new consumer unless that must wait, and goes on with a change of the consumer's order. It needs the consumer's lock.
CREATE PROCEDURE {schema}.queue_admit(who varbinary(255))
MODIFIES SQL DATA
admitting: BEGIN
  DECLARE was_new, ordered, backfilling boolean;
  DECLARE waited_for, older varbinary(255);
  DECLARE next_lane binary(16);

  -- A migration can hold the row's lock for long. The next call then tries again.
  SELECT max(c.is_new), max(c.may_replace), max(c.is_ordered), max(c.is_backfilling), max(c.regroup_from)
  INTO was_new, waited_for, ordered, backfilling, next_lane
  FROM {schema}.queue_consumer c
  WHERE c.consumer = who AND (c.is_new OR c.may_replace IS NOT NULL OR c.regroup_from IS NOT NULL)
  FOR UPDATE SKIP LOCKED;

  IF was_new IS NULL THEN
    LEAVE admitting;
  END IF;

  -- A backfill relies on the lanes in which it has found the events.
  IF next_lane IS NOT NULL AND NOT backfilling THEN
    CALL {schema}.queue_regroup(who, ordered, next_lane);
  END IF;

  IF was_new OR waited_for IS NOT NULL THEN
    CALL {schema}.queue_find_older(who, older);
  END IF;

  IF was_new AND older IS NULL THEN
    CALL {schema}.queue_begin_inheritance(who);
  END IF;

  UPDATE {schema}.queue_consumer
  SET is_new = was_new AND older IS NOT NULL,
    may_replace = older,
    regroup_from = next_lane,
    revision = revision + (NOT older <=> waited_for)
  WHERE consumer = who;
END;;

DELIMITER ;
