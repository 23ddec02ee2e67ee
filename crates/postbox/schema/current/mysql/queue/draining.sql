-- A worker that runs until the queue is empty applies what was committed before it began, or ends with the obstacle.

DELIMITER ;;

-- The state of the stream `main`. `is_behind` says whether it has yet to send an event from before `moment`, and is only
-- looked up if that is not null. It is null without an outbox.
CREATE PROCEDURE {schema}.queue_inspect_stream(
  moment             datetime(6),
  OUT has_other_sink boolean,
  OUT is_behind      boolean,
  OUT has_relay      boolean,
  OUT is_paused      boolean,
  OUT is_failing     boolean
)
READS SQL DATA
inspecting: BEGIN
  -- A table is missing, belongs to somebody else, or may not be read.
  DECLARE EXIT HANDLER FOR 1146, 1054, 1142 BEGIN END;

  -- A relay that prints, or that also fills queues in other databases, still serves the subscribers.
  SELECT
    max(l.has_sink AND json_unquote(json_extract(
      l.destinations,
      concat('$.reports[', greatest(json_length(l.destinations, '$.reports') - 1, 0), '].destination')
    )) NOT REGEXP '^(queue|stdout)'),
    max(l.owner IS NOT NULL AND l.expires_at > timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6))) IS TRUE,
    max(l.error IS NOT NULL)
  INTO has_other_sink, has_relay, is_failing
  FROM {schema}.table_lease l
  WHERE l.stream = 'main';

  IF moment IS NULL THEN
    LEAVE inspecting;
  END IF;

  -- An event that has failed, and those behind it, may wait for long.
  SELECT EXISTS (
    SELECT 1
    FROM {schema}.outbox o
    WHERE o.published_at IS NULL AND o.created_at <= moment AND (o.available_at <= moment) IS NOT FALSE
      AND NOT EXISTS (
        SELECT 1
        FROM {schema}.table_held h
        WHERE h.row_key = CAST(o.id AS binary) AND h.stream = 'main' AND h.state <> 'delayed')
  ), (
    SELECT p.verb = 'pause'
    FROM {schema}.table_operation p
    WHERE p.stream = 'main' AND p.verb IN ('pause', 'resume')
    ORDER BY p.id DESC
    LIMIT 1
  )
  INTO is_behind, is_paused;
END;;

-- Whether events from before the worker's start are still on their way to it, or else the obstacle that keeps them away.
-- Processes start at about the same time, so an obstacle counts only after a while.
CREATE PROCEDURE {schema}.queue_await_events(
  who           varbinary(255),
  caller        binary(16),
  OUT must_wait boolean,
  OUT obstacle  text CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
awaiting: BEGIN
  DECLARE started, delivered datetime(6);
  DECLARE age_s, caught_up bigint;
  DECLARE is_asked, paused, subscribed, has_stream, has_receiver boolean;
  DECLARE has_other_sink, is_behind, has_relay, is_stream_paused, is_failing boolean;
  DECLARE mistakes longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE name, problem text CHARACTER SET utf8mb4;
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  SET must_wait = FALSE;

  -- A worker of release 0.7.0 would take an obstacle for success. An old name stores no declaration.
  SELECT json_contains_path(d.options, 'one', '$.order') OR c.renamed_to IS NOT NULL,
    c.is_paused OR c.handler_paused_until > utc_timestamp(6), c.is_subscribed,
    w.started_at, w.delivered_at, timestampdiff(SECOND, w.started_at, utc_timestamp(6))
  INTO is_asked, paused, subscribed, started, delivered, age_s
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = caller
  LEFT JOIN {schema}.queue_declaration d ON d.consumer = c.consumer AND d.declarer = caller
  WHERE c.consumer = who;

  IF is_asked IS NOT TRUE THEN
    LEAVE awaiting;
  END IF;

  CALL {schema}.queue_quote(who, name);
  CALL {schema}.queue_mistakes(who, NULL, FALSE, mistakes);

  SELECT max(m.message) INTO obstacle
  FROM JSON_TABLE(
    mistakes,
    '$[*]' COLUMNS (code varchar(20) PATH '$.code', message text CHARACTER SET utf8mb4 PATH '$.text')
  ) m
  WHERE m.code IN ('moved', 'old_name', 'waits', 'other_sink');

  IF obstacle IS NOT NULL OR paused THEN
    SET must_wait = (obstacle IS NOT NULL AND age_s < 4) IS TRUE;
    SET obstacle = IF(must_wait, NULL, obstacle);
    LEAVE awaiting;
  END IF;

  SELECT max(json_contains(d.options, '"main"', '$.streams')), max(json_contains_path(d.options, 'one', '$.broker'))
  INTO has_stream, has_receiver
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who AND d.kind = 'file' AND d.live_until_us > now_us;

  IF delivered IS NULL THEN
    CALL {schema}.queue_inspect_stream(
      IF(subscribed OR has_stream, started, NULL), has_other_sink, is_behind, has_relay, is_stream_paused, is_failing);

    IF is_behind THEN
      SET obstacle = concat('consumer ', name, ' cannot get the events that wait in the outbox, because ', CASE
        WHEN is_stream_paused THEN 'stream main is paused; hint: run `postbox resume main`'
        WHEN NOT has_relay AND age_s >= 10 THEN
          'no relay runs; hint: start this program with `postbox run -- COMMAND`, or run `postbox relay` beside it'
        WHEN is_failing AND age_s >= 60 THEN 'stream main fails; hint: `postbox status` says why'
      END);
      SET must_wait = obstacle IS NULL;
      LEAVE awaiting;
    END IF;

    SET delivered = utc_timestamp(6);

    UPDATE {schema}.queue_worker
    SET delivered_at = delivered
    WHERE consumer = who AND id = caller;
  END IF;

  IF has_receiver THEN
    SELECT r.error, n.caught_up_us INTO problem, caught_up
    FROM {schema}.queue_receiver r
    LEFT JOIN {schema}.queue_counter n ON n.consumer = r.consumer
    WHERE r.consumer = who;

    SET must_wait = (caught_up > timestampdiff(MICROSECOND, '1970-01-01', delivered)) IS NOT TRUE;

    IF must_wait AND problem IS NOT NULL AND age_s >= 60 THEN
      SET obstacle = concat('the receiver of consumer ', name, ' cannot read its broker: ', problem),
        must_wait = FALSE;
    END IF;
  END IF;
END;;

DELIMITER ;
