-- Events of a type that is new. A handler for such a type is probably on its way, so nobody ignores them yet.
--
-- A type is new for one hour from its first event. A consumer that does not want the type keeps its events in the state
-- `aside`, for the reason `new_type`, and they return as in unhandled.sql. For the consumers that do not exist yet, the stream
-- `main` also stores them in queue_future; see inheritance.sql.
--
-- Each procedure that writes needs the consumer's lock.

DELIMITER ;;

CREATE PROCEDURE {schema}.queue_is_new_type(type longblob, OUT is_new boolean)
READS SQL DATA
SELECT count(*) > 0 INTO is_new
FROM {schema}.queue_type t
WHERE t.event_type = type AND t.first_at > utc_timestamp(6) - INTERVAL 1 HOUR;;

-- Ignores some of the kept events of a type.
--
-- It goes by `retry_at`, which only an event that has stepped aside has, because release 0.7.0 moves a consumer's events without
-- their `reason`.
CREATE PROCEDURE {schema}.queue_drop_type(who varbinary(255), type varbinary(1020))
MODIFIES SQL DATA
BEGIN
  DECLARE events_max int DEFAULT 2000;
  DECLARE dropped int;
  DECLARE has_more boolean;

  REPLACE INTO {schema}.queue_ignored (consumer, event_id, event_type, ignored_at)
  SELECT who, e.event_id, type, utc_timestamp(6)
  FROM {schema}.queue e FORCE INDEX (queue_state)
  WHERE e.consumer = who AND e.state = 'aside' AND e.retry_at IS NULL AND CAST(e.event_type AS binary) = type
  ORDER BY e.lane, e.aggregate_seq, e.id
  LIMIT events_max;

  DELETE FROM {schema}.queue
  WHERE consumer = who AND state = 'aside' AND retry_at IS NULL AND CAST(event_type AS binary) = type
  ORDER BY lane, aggregate_seq, id
  LIMIT events_max;
  SET dropped = row_count();

  CALL {schema}.queue_count(who, 0, dropped);

  SELECT EXISTS (
    SELECT 1
    FROM {schema}.queue e FORCE INDEX (queue_state)
    WHERE e.consumer = who AND e.state = 'aside' AND CAST(e.event_type AS binary) = type)
  INTO has_more;

  DELETE FROM {schema}.queue_unhandled
  WHERE consumer = who AND event_type = type AND NOT has_more;
END;;

-- Ignores some of the kept events whose type is no longer new, and is still not wanted.
CREATE PROCEDURE {schema}.queue_drop_kept(who varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE is_wanted boolean;
  DECLARE old_types CURSOR FOR
    SELECT u.event_type
    FROM {schema}.queue_unhandled u
    LEFT JOIN {schema}.queue_type t ON t.event_type = u.event_type AND t.first_at > utc_timestamp(6) - INTERVAL 1 HOUR
    WHERE u.consumer = who AND u.aside_at IS NOT NULL AND t.event_type IS NULL;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  OPEN old_types;
  LOOP
    FETCH old_types INTO type;
    CALL {schema}.queue_wants(who, CONVERT(type USING utf8mb4), is_wanted);

    IF NOT is_wanted THEN
      CALL {schema}.queue_drop_type(who, type);
    END IF;
  END LOOP;
END;;

DELIMITER ;
