-- A handler that knows of an outage or a quota pauses its consumer. No worker then gets an event until the time has passed, or
-- `postbox resume` has ended the pause. The handler's event uses no attempt. It goes behind all due events, so that it cannot
-- pause the consumer for ever.

DELIMITER ;;

-- Pauses the consumer of an open lease. Of two pauses, the later end counts.
CREATE PROCEDURE {schema}.queue_pause(lease_id binary(16), seconds double, reason longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(255);
  DECLARE ends_at datetime(6) DEFAULT utc_timestamp(6) + INTERVAL round(seconds * 1000000) MICROSECOND;

  SELECT max(s.consumer) INTO who
  FROM {schema}.queue_lease s
  WHERE s.id = lease_id AND s.state = 'open' AND s.outcome IS NULL;

  UPDATE {schema}.queue_consumer
  SET handler_paused_until = ends_at,
    handler_pause_reason = IF(length(reason) > 0, left(reason, 1000), 'the handler gave no reason')
  WHERE consumer = who AND (handler_paused_until < ends_at) IS NOT FALSE;
END;;

-- For a worker in plain SQL. Like defer(), but all events of the consumer wait for `seconds`.
CREATE FUNCTION {schema}.pause_consumer(
  lease   varchar(37) CHARACTER SET utf8mb4,
  seconds double,
  reason  longtext CHARACTER SET utf8mb4
)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT {schema}.id_of(lease);

  IF coalesce(seconds NOT BETWEEN 0 AND 2592000, TRUE) THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'seconds must be 0 to 2592000 (30 days)';
  END IF;

  CALL {schema}.queue_pause(lease_id, seconds, reason);
  RETURN {schema}.defer(lease, 0, reason);
END;;

DELIMITER ;
