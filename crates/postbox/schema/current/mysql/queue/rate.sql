-- A consumer's rate, which holds for all its workers together. A consumer without one never calls these procedures, and each
-- needs the consumer's lock.
--
-- Each leased event moves the time `paced_us` in queue_counter on by one interval, and that time never passes the present.
-- Unused time counts for at most 150 ms beyond one interval, so that a polling worker reaches the rate without a burst.

DELIMITER ;;

-- How many events may start now at a rate such as `14/s`. The other results are for queue_spend().
CREATE PROCEDURE {schema}.queue_allowance(
  who             varbinary(255),
  rate            varchar(16) CHARACTER SET ascii,
  OUT events      int,
  OUT from_us     bigint,
  OUT interval_us double
)
READS SQL DATA
BEGIN
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  SET interval_us = CASE right(rate, 1) WHEN 's' THEN 1e6 WHEN 'm' THEN 60e6 ELSE 3600e6 END / substring_index(rate, '/', 1);

  -- The time is in the future only if the server's clock was set back.
  SELECT now_us - least(abs(now_us - coalesce(max(c.paced_us), 0)), floor(interval_us) + 150000) INTO from_us
  FROM {schema}.queue_counter c
  WHERE c.consumer = who;

  SET events = floor((now_us - from_us) / interval_us);
END;;

-- Counts the events that were leased after queue_allowance().
CREATE PROCEDURE {schema}.queue_spend(who varbinary(255), events int, from_us bigint, interval_us double)
MODIFIES SQL DATA
BEGIN
  DECLARE until_us bigint DEFAULT from_us + floor(events * interval_us);

  IF events > 0 THEN
    INSERT INTO {schema}.queue_counter (consumer, paced_us)
    VALUES (who, until_us)
    ON DUPLICATE KEY UPDATE paced_us = until_us;
  END IF;
END;;

DELIMITER ;
