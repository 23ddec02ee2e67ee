-- A consumer's rate, which holds for all its workers together. A consumer without one never calls these functions.
--
-- Each leased event moves the time `paced_us` in queue_counter on by one interval, and that time never passes the present.
-- Unused time counts for at most 150 ms beyond one interval, so that a polling worker reaches the rate without a burst.

-- The microseconds between two events at a rate such as `14/s`.
CREATE FUNCTION {schema}.queue_interval_us(rate text)
RETURNS double precision
LANGUAGE sql IMMUTABLE
AS $body$
  SELECT CASE right($1, 1) WHEN 's' THEN 1e6 WHEN 'm' THEN 60e6 ELSE 3600e6 END::float8 / split_part($1, '/', 1)::integer
$body$;

-- How many events may start now, and when the next one may start after those. Only one worker at a time gets any.
CREATE FUNCTION {schema}.queue_allowance(consumer text, rate text, OUT events integer, OUT wait_ms integer)
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  interval_us double precision := {schema}.queue_interval_us(rate);
  unused_us   double precision;
BEGIN
  SELECT date_part('epoch', clock_timestamp()) * 1e6 - c.paced_us INTO unused_us
  FROM {schema}.queue_counter c
  WHERE c.consumer = consumer
  FOR UPDATE SKIP LOCKED;

  IF NOT FOUND THEN
    IF EXISTS (SELECT FROM {schema}.queue_counter c WHERE c.consumer = consumer) THEN
      events := 0;
      wait_ms := 10;
      RETURN;
    END IF;

    PERFORM {schema}.queue_lock_counter(consumer);

    SELECT date_part('epoch', clock_timestamp()) * 1e6 - c.paced_us INTO unused_us
    FROM {schema}.queue_counter c
    WHERE c.consumer = consumer;
  END IF;

  -- The time is in the future only if the server's clock was set back.
  unused_us := least(abs(unused_us), interval_us + 150000);

  events := floor(unused_us / interval_us);
  wait_ms := least(greatest(ceil(((events + 1) * interval_us - unused_us) / 1000), 10), 1000);
END $body$;

-- Counts the events that were leased after queue_allowance().
CREATE FUNCTION {schema}.queue_spend(consumer text, rate text, events integer)
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
DECLARE
  interval_us double precision := {schema}.queue_interval_us(rate);
  now_us      double precision := date_part('epoch', clock_timestamp()) * 1e6;
BEGIN
  UPDATE {schema}.queue_counter c
  SET paced_us = floor(now_us - least(abs(now_us - c.paced_us), interval_us + 150000) + events * interval_us)
  WHERE c.consumer = consumer AND events > 0;
END $body$;
