-- The warnings about an application's first mistakes: no relay, and a consumer that may have a new name.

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

-- Adds the warnings for these mistakes, and for late events, to the `list` of queue_warnings(). `is_first` is not used.
CREATE PROCEDURE {schema}.queue_mistakes(
  who        varbinary(255),
  caller     binary(16),
  is_first   boolean,
  INOUT list longtext CHARACTER SET utf8mb4
)
READS SQL DATA
checking: BEGIN
  DECLARE name, older, new_name, quoted, message text CHARACTER SET utf8mb4;
  DECLARE running_since datetime(6);
  DECLARE subscribed, has_late, lacks_relay boolean DEFAULT FALSE;

  SELECT max(w.started_at), max(c.is_subscribed), max(c.may_replace), max(c.renamed_to), max(n.late_at >= w.started_at)
  INTO running_since, subscribed, older, new_name, has_late
  FROM {schema}.queue_consumer c
  JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = caller
  LEFT JOIN {schema}.queue_counter n ON n.consumer = c.consumer
  WHERE c.consumer = who;

  CALL {schema}.queue_quote(who, name);

  IF has_late AND new_name IS NULL THEN
    SET message = concat(
      'consumer ', name, ' has late events, whose aggregates moved on while they had no handler; they are dead, and block ',
      'nothing; hint: `postbox events list --consumer ', name, ' --state dead` shows them'
    );
    SET list = json_merge_preserve(list, json_object('code', 'late', 'subject', '', 'text', message));
  END IF;

  -- The relay and the other workers of a deploy start at about the same time as this worker.
  IF (running_since <= utc_timestamp(6) - INTERVAL 4 SECOND) IS NOT TRUE THEN
    LEAVE checking;
  END IF;

  IF CAST(new_name AS binary) = who THEN
    SET message = concat(
      'consumer ', name, ' was moved to another database, so this worker gets no events; hint: run the worker on that database'
    );
    SET list = json_merge_preserve(list, json_object('code', 'moved', 'subject', '', 'text', message));
    LEAVE checking;
  ELSEIF new_name IS NOT NULL THEN
    CALL {schema}.queue_quote(new_name, quoted);

    SET message = concat(
      'consumer ', name, ' was renamed to ', quoted, ', so this worker gets no events; hint: deploy the new name, or after a ',
      'rollback run `postbox consumers rename ', quoted, ' ', name, '`'
    );
    SET list = json_merge_preserve(list, json_object('code', 'old_name', 'subject', new_name, 'text', message));
    LEAVE checking;
  END IF;

  IF older IS NOT NULL THEN
    CALL {schema}.queue_quote(older, quoted);

    SET message = concat(
      'consumer ', name, ' is new and waits, because it may be ', quoted, ' under a new name; hint: if it is, run ',
      '`postbox consumers rename ', quoted, ' ', name, '`; if it is another consumer, run `postbox consumers add ', name,
      '`; if it replaces a different consumer, rename that one instead'
    );
    SET list = json_merge_preserve(list, json_object('code', 'waits', 'subject', older, 'text', message));
  END IF;

  -- A configuration file names the source of a consumer that has not subscribed. A relay or a receiver that has the
  -- consumer in its configuration renews a declaration.
  IF subscribed AND NOT EXISTS (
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
END;;

DELIMITER ;
