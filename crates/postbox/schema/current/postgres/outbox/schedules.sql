-- Schedules. When one is due, the relay publishes its event and advances `next_at`, in one transaction. Only the relay reads
-- cron expressions, so it also computes the first due time.
CREATE TABLE {schema}.schedule (
  name       text COLLATE "C" PRIMARY KEY,
  cron       text        NOT NULL,
  zone       text        NOT NULL,
  event_type text        NOT NULL,
  payload    json        NOT NULL,
  since      timestamptz NOT NULL DEFAULT clock_timestamp(),  -- when it got its `cron` and its `zone`
  next_at    timestamptz,                                     -- null until a relay has computed it
  error      text                                             -- why the relay cannot compute it
);

CREATE INDEX schedule_next ON {schema}.schedule (next_at);

-- Adds a schedule, or replaces the one with this name. A time that is already due still gets its event.
CREATE FUNCTION {schema}.store_schedule(name text, cron text, event_type text, payload json DEFAULT '{}', zone text DEFAULT 'UTC')
RETURNS void
LANGUAGE plpgsql
AS $body$
#variable_conflict use_variable
BEGIN
  IF (name ~ '^[-A-Za-z0-9_.:]{1,200}$') IS NOT TRUE THEN
    RAISE EXCEPTION 'the name of a schedule must have 1 to 200 letters, digits or the characters - _ . :'
      USING ERRCODE = 'PB012';
  ELSIF (cron ~ '^ *(@(hourly|daily|weekly|monthly|yearly)|[^ ]+( +[^ ]+){4}) *$' AND length(cron) <= 1000) IS NOT TRUE THEN
    RAISE EXCEPTION 'a cron expression has five fields, as in "0 3 * * *": minute, hour, day, month and weekday'
      USING ERRCODE = 'PB012';
  -- Each line has the values of one field. Without this check, a typo would replace a schedule that works.
  ELSIF cron !~ concat(
      '(?i)^ *([-*,]|(/[0-9]+|[0-5]?[0-9])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|[01]?[0-9]|2[0-3])(?![0-9]))+',
      ' +([-*,?LW]|(/[0-9]+|0?[1-9]|[12][0-9]|3[01])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|0?[1-9]|1[0-2])(?![0-9])|jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)+',
      ' +([-*,?L#+]|(/[0-9]+|0?[0-7])(?![0-9])|mon|tue|wed|thu|fri|sat|sun)+ *$|^ *@[a-z]+ *$') THEN
    RAISE EXCEPTION
      'the cron expression has a wrong field: the minute is 0-59, the hour 0-23, the day 1-31, the month 1-12, the weekday 0-7'
      USING ERRCODE = 'PB012';
  ELSIF (length(event_type) BETWEEN 1 AND 1000 AND length(zone) BETWEEN 1 AND 100 AND payload IS NOT NULL) IS NOT TRUE THEN
    RAISE EXCEPTION 'a schedule needs an event type, a JSON payload and a time zone'
      USING ERRCODE = 'PB012';
  ELSIF octet_length(payload::text) > {schema}.payload_max() THEN
    RAISE EXCEPTION 'the payload has % bytes, at most % are taken', octet_length(payload::text), {schema}.payload_max()
      USING ERRCODE = 'PB001';
  END IF;

  -- This fails for an unknown zone.
  PERFORM now() AT TIME ZONE zone;

  -- Every replica may store the same schedule at its start, and none of them must wait for another.
  PERFORM FROM {schema}.schedule s
  WHERE (s.name, s.cron, s.zone, s.event_type, s.payload::text) = (name, cron, zone, event_type, payload::text);
  IF FOUND THEN
    RETURN;
  END IF;

  INSERT INTO {schema}.schedule AS s (name, cron, zone, event_type, payload)
  VALUES (name, cron, zone, event_type, payload)
  ON CONFLICT ON CONSTRAINT schedule_pkey DO UPDATE
  SET event_type = excluded.event_type, payload = excluded.payload;

  UPDATE {schema}.schedule s
  SET cron = cron, zone = zone, since = clock_timestamp(), error = NULL,
    next_at = CASE WHEN s.next_at <= clock_timestamp() THEN s.next_at END
  WHERE s.name = name AND (s.cron, s.zone) <> (cron, zone);
END $body$;

-- Does nothing if there is no such schedule.
CREATE FUNCTION {schema}.remove_schedule(name text)
RETURNS void
LANGUAGE sql
AS $body$
  DELETE FROM {schema}.schedule s
  WHERE s.name = $1
$body$;
