-- The warnings about an application's first mistakes: no relay, and a consumer under a new name.

DELIMITER ;;

-- Whether events wait for a relay that does not run. That is also the answer without an outbox.
CREATE PROCEDURE {schema}.queue_lacks_relay(OUT lacks_relay boolean)
READS SQL DATA
BEGIN
  -- A table is missing, belongs to somebody else, or may not be read.
  DECLARE EXIT HANDLER FOR 1146, 1054, 1142 SET lacks_relay = TRUE;

  -- The result is null if no relay has ever run.
  SELECT NOT max(l.owner IS NOT NULL AND l.expires_at > timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)))
  INTO lacks_relay
  FROM {schema}.table_lease l
  WHERE l.stream = 'main';

  -- A relay with tenants holds no lease while an outbox is idle, so this counts only if an event has been waiting.
  IF lacks_relay THEN
    SELECT count(*) > 0 INTO lacks_relay
    FROM (
      SELECT o.created_at
      FROM {schema}.outbox o
      WHERE o.published_at IS NULL AND o.available_at IS NULL AND o.attempts = 0
      ORDER BY o.id
      LIMIT 1
    ) oldest
    WHERE oldest.created_at < utc_timestamp(6) - INTERVAL 4 SECOND;
  END IF;

  SET lacks_relay = coalesce(lacks_relay, TRUE);
END;;

-- Whether workers have just created this consumer, after other subscribers had received events.
CREATE PROCEDURE {schema}.queue_has_joined_late(who varbinary(255), OUT is_late boolean)
READS SQL DATA
BEGIN
  DECLARE declared_at datetime(6);

  -- A command or a migration has chosen where its consumer starts.
  SELECT timestampadd(MICROSECOND, min(d.first_us), '1970-01-01'), min(d.kind = 'worker') INTO declared_at, is_late
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who;

  IF is_late AND declared_at > utc_timestamp(6) - INTERVAL 5 SECOND THEN
    SELECT count(*) > 0 INTO is_late
    FROM {schema}.queue_consumer c
    JOIN {schema}.queue_receiver r ON r.consumer = c.consumer
    WHERE c.consumer <> who
      AND c.is_subscribed
      AND r.received > 0
      AND NOT EXISTS (SELECT 1 FROM {schema}.queue_applied a WHERE a.consumer = who AND a.applied_at < declared_at)
      AND NOT EXISTS (SELECT 1 FROM {schema}.queue e WHERE e.consumer = who AND e.received_at < declared_at);
  ELSE
    SET is_late = FALSE;
  END IF;
END;;

-- A stopped consumer with the same types, or null. One of the two names is less than a day old, and the other was in
-- use before it. After a rollback, the older runs. `queue_applied` remembers about a day.
CREATE PROCEDURE {schema}.queue_find_other_name(who varbinary(255), OUT other varbinary(255))
READS SQL DATA
BEGIN
  SELECT min(stopped.consumer) INTO other
  FROM (
    SELECT c.consumer,
      (SELECT timestampadd(MICROSECOND, min(d.first_us), '1970-01-01')
       FROM {schema}.queue_declaration d
       WHERE d.consumer IN (who, c.consumer)
       GROUP BY d.consumer
       ORDER BY 1 DESC
       LIMIT 1) AS newer
    FROM {schema}.queue_consumer own
    JOIN {schema}.queue_consumer c ON c.consumer <> own.consumer
    WHERE own.consumer = who
      AND c.is_subscribed
      AND c.renamed_to IS NULL
      AND json_contains(coalesce(c.event_types, '[]'), coalesce(own.event_types, '[]'))
      AND json_contains(coalesce(own.event_types, '[]'), coalesce(c.event_types, '[]'))
      AND NOT EXISTS (
        SELECT 1
        FROM {schema}.queue_worker w
        WHERE w.consumer = c.consumer AND w.seen_at > utc_timestamp(6) - INTERVAL 5 SECOND)
  ) stopped
  WHERE stopped.newer > utc_timestamp(6) - INTERVAL 1 DAY
    AND EXISTS (SELECT 1 FROM {schema}.queue_applied a WHERE a.consumer = who AND a.applied_at < stopped.newer)
      <> EXISTS (SELECT 1 FROM {schema}.queue_applied a WHERE a.consumer = stopped.consumer AND a.applied_at < stopped.newer);
END;;

-- Adds the warnings for these mistakes to the `list` of queue_warnings(). `is_first` marks a worker's first call.
CREATE PROCEDURE {schema}.queue_mistakes(
  who        varbinary(255),
  caller     binary(16),
  is_first   boolean,
  INOUT list longtext CHARACTER SET utf8mb4
)
READS SQL DATA
checking: BEGIN
  DECLARE name, other_name, quoted, message text CHARACTER SET utf8mb4;
  DECLARE other varbinary(255);
  DECLARE running_since datetime(6);
  DECLARE is_late, lacks_relay boolean DEFAULT FALSE;

  -- A configuration file names the source of a consumer that has not subscribed.
  SELECT max(w.started_at) INTO running_since
  FROM {schema}.queue_consumer c
  JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = caller
  WHERE c.consumer = who AND c.is_subscribed AND c.renamed_to IS NULL;

  IF running_since IS NULL THEN
    LEAVE checking;
  END IF;

  CALL {schema}.queue_quote(who, name);

  IF is_first THEN
    CALL {schema}.queue_has_joined_late(who, is_late);
  END IF;

  IF is_late THEN
    SET message = concat(
      'consumer ', name, ' is new, and lacks the events that other consumers have already received; hint: if it had ',
      'another name, both names now apply each event, until you run `postbox consumers rename OLD ', name, '`; only if ',
      'it is new and needs those events, run `postbox consumers backfill ', name, ' --since 7d`'
    );
    SET list = json_merge_preserve(list, json_object('code', 'joined', 'subject', '', 'text', message));
  END IF;

  -- The relay and the other workers of a deploy start at about the same time as this worker.
  IF running_since > utc_timestamp(6) - INTERVAL 4 SECOND THEN
    LEAVE checking;
  END IF;

  -- A relay or a receiver that has this consumer in its configuration renews a declaration.
  IF NOT EXISTS (
    SELECT 1
    FROM {schema}.queue_declaration d
    WHERE d.consumer = who
      AND d.kind IN ('file', 'option')
      AND d.live_until_us > timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6))
  ) THEN
    CALL {schema}.queue_lacks_relay(lacks_relay);
  END IF;

  IF lacks_relay THEN
    SET message = concat(
      'no relay runs, so consumer ', name, ' gets no new events; hint: start this program with `postbox run -- COMMAND`, ',
      'or run `postbox relay` beside it'
    );
    SET list = json_merge_preserve(list, json_object('code', 'no_relay', 'subject', '', 'text', message));
  END IF;

  CALL {schema}.queue_find_other_name(who, other);

  IF other IS NOT NULL THEN
    SET other_name = other;
    CALL {schema}.queue_quote(other_name, quoted);

    SET message = concat(
      'consumer ', quoted, ' has the same event types as ', name, ', and has stopped; it still collects events, and would ',
      'apply them too; hint: if it is another program, start it again; only if ', name, ' has replaced it, run ',
      '`postbox consumers rename ', quoted, ' ', name, '`'
    );
    SET list = json_merge_preserve(list, json_object('code', 'renamed', 'subject', other_name, 'text', message));
  END IF;
END;;

DELIMITER ;
