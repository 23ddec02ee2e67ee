-- Schedules. When one is due, the relay publishes its event and advances `next_at`, in one transaction. Only the relay reads
-- cron expressions, so it also computes the first due time. Times are in UTC.
CREATE TABLE {schema}.schedule (
  name       varchar(200)  COLLATE utf8mb4_bin NOT NULL,
  cron       varchar(1000) COLLATE utf8mb4_bin NOT NULL,
  zone       varchar(100)  COLLATE utf8mb4_bin NOT NULL,
  event_type varchar(1000) COLLATE utf8mb4_bin NOT NULL,
  payload    longtext      NOT NULL,
  since      datetime(6)   NOT NULL DEFAULT (utc_timestamp(6)),  -- when it got its `cron` and its `zone`
  next_at    datetime(6),                                        -- null until a relay has computed it
  error      text,                                               -- why the relay cannot compute it
  PRIMARY KEY (name),
  KEY schedule_next (next_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4;

DELIMITER ;;

-- Adds a schedule, or replaces the one with this name. A time that is already due still gets its event.
CREATE PROCEDURE {schema}.store_schedule(
  new_name    text     CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
  new_cron    text     CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
  new_type    text     CHARACTER SET utf8mb4 COLLATE utf8mb4_bin,
  new_payload longtext CHARACTER SET utf8mb4,
  new_zone    text     CHARACTER SET utf8mb4 COLLATE utf8mb4_bin
)
MODIFIES SQL DATA
SQL SECURITY INVOKER
BEGIN
  IF (char_length(new_name) BETWEEN 1 AND 200 AND new_name NOT REGEXP '[^-A-Za-z0-9_.:]') IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the name of a schedule must have 1 to 200 letters, digits or the characters - _ . :';
  ELSEIF (char_length(new_cron) <= 1000
      AND new_cron REGEXP '^ *(@(hourly|daily|weekly|monthly|yearly)|[^ ]+( +[^ ]+){4}) *$') IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'a cron expression has five fields, as in "0 3 * * *": minute, hour, day, month and weekday';
  -- Each line has the values of one field. Without this check, a typo would replace a schedule that works.
  ELSEIF new_cron NOT REGEXP concat(
      '(?i)^ *([-*,]|(/[0-9]+|[0-5]?[0-9])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|[01]?[0-9]|2[0-3])(?![0-9]))+',
      ' +([-*,?LW]|(/[0-9]+|0?[1-9]|[12][0-9]|3[01])(?![0-9]))+',
      ' +([-*,]|(/[0-9]+|0?[1-9]|1[0-2])(?![0-9])|jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)+',
      ' +([-*,?L#+]|(/[0-9]+|0?[0-7])(?![0-9])|mon|tue|wed|thu|fri|sat|sun)+ *$|^ *@[a-z]+ *$') THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012, MESSAGE_TEXT =
      'the cron expression has a wrong field: the minute is 0-59, the hour 0-23, the day 1-31, the month 1-12, the weekday 0-7';
  ELSEIF (char_length(new_type) BETWEEN 1 AND 1000 AND char_length(new_zone) BETWEEN 1 AND 100
      AND json_valid(new_payload)) IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'a schedule needs an event type, a JSON payload and a time zone';
  END IF;

  -- Each assignment sees the results of those before it, so `cron` and `zone` come last.
  INSERT INTO {schema}.schedule (name, cron, zone, event_type, payload)
  VALUES (new_name, new_cron, new_zone, new_type, new_payload)
  ON DUPLICATE KEY UPDATE
    since = IF(cron = new_cron AND zone = new_zone, since, utc_timestamp(6)),
    error = IF(cron = new_cron AND zone = new_zone, error, NULL),
    next_at = IF(cron = new_cron AND zone = new_zone OR next_at <= utc_timestamp(6), next_at, NULL),
    event_type = new_type,
    payload = new_payload,
    cron = new_cron,
    zone = new_zone;
END;;

-- Does nothing if there is no such schedule.
CREATE PROCEDURE {schema}.remove_schedule(old_name text CHARACTER SET utf8mb4 COLLATE utf8mb4_bin)
MODIFIES SQL DATA
SQL SECURITY INVOKER
BEGIN
  DELETE FROM {schema}.schedule
  WHERE name = old_name;
END;;

DELIMITER ;
