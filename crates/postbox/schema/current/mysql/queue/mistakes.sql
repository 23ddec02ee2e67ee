-- The warnings about an application's first mistakes: no relay, another sink, and a consumer that may have a new name.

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

-- The arguments of `postbox consumers rename` for all consumers that wait for `older`, as a split needs them.
CREATE PROCEDURE {schema}.queue_rename_arguments(
  who           varbinary(255),
  older         varbinary(255),
  OUT arguments text CHARACTER SET utf8mb4
)
READS SQL DATA
BEGIN
  DECLARE name, quoted text CHARACTER SET utf8mb4;
  DECLARE own, kept, type longtext CHARACTER SET utf8mb4;
  DECLARE latest longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE is_wanted, has_moved boolean DEFAULT FALSE;
  DECLARE shared, place int DEFAULT 0;
  DECLARE waiting CURSOR FOR
    SELECT c.consumer
    FROM {schema}.queue_consumer c
    WHERE c.may_replace = older AND (c.is_subscribed IS NOT FALSE OR c.consumer = who)
    ORDER BY c.consumer;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SET own = (SELECT c.event_types FROM {schema}.queue_consumer c WHERE c.consumer = who),
    kept = (
      SELECT json_extract(d.options, '$.event_types')
      FROM {schema}.queue_declaration d
      WHERE d.consumer = older AND d.kind <> 'sql' AND json_contains_path(d.options, 'one', '$.event_types')
      ORDER BY d.declared_us DESC
      LIMIT 1);
  CALL {schema}.queue_add_names(latest, kept, NULL);

  WHILE place < json_length(own) DO
    SET type = json_unquote(json_extract(own, concat('$[', place, ']'))),
      place = place + 1;

    IF json_contains(latest, json_quote(type)) THEN
      SET shared = shared + 1;
    ELSE
      CALL {schema}.queue_wants(older, type, is_wanted);
      SET has_moved = has_moved OR is_wanted;
    END IF;
  END WHILE;

  CALL {schema}.queue_quote(older, arguments);

  -- The old name stays if its latest release has given a type to this consumer, and has kept another.
  IF has_moved AND shared < json_length(latest) THEN
    SET arguments = concat(arguments, ' ', arguments);
  END IF;

  OPEN waiting;
  LOOP
    FETCH waiting INTO name;
    CALL {schema}.queue_quote(name, quoted);
    SET arguments = concat(arguments, ' ', quoted);
  END LOOP;
END;;

-- Adds the warnings for these mistakes, and for late events, to the `list` of queue_warnings(). Without a `caller`, it does not
-- wait for a deploy to settle. `is_first` is not used.
CREATE PROCEDURE {schema}.queue_mistakes(
  who        varbinary(255),
  caller     binary(16),
  is_first   boolean,
  INOUT list longtext CHARACTER SET utf8mb4
)
READS SQL DATA
checking: BEGIN
  DECLARE name, older, new_name, quoted, arguments, own_database, message text CHARACTER SET utf8mb4;
  DECLARE running_since datetime(6);
  DECLARE subscribed, has_late, lacks_relay, has_other_sink, unused boolean DEFAULT FALSE;

  SELECT max(w.started_at), max(c.is_subscribed), max(c.may_replace), max(c.renamed_to), max(n.late_at >= w.started_at)
  INTO running_since, subscribed, older, new_name, has_late
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = caller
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
  IF running_since > utc_timestamp(6) - INTERVAL 4 SECOND THEN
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
    CALL {schema}.queue_rename_arguments(who, older, arguments);

    SET own_database = IF(database() REGEXP '^[A-Za-z_][A-Za-z0-9_]*$', database(), concat('`', replace(database(), '`', '``'), '`'));
    SET message = concat(
      'consumer ', name, ' is new and waits, because it shares an event type with ', quoted, '; hint: if it has taken over ',
      'handlers of ', quoted, ', run `postbox consumers rename ', arguments, '`, whose new names must be all that have ',
      'handlers of ', quoted, ' now; if it is another consumer, run `postbox consumers add ', name, '`; a migration answers ',
      'the same in every new database with `CALL ', own_database, '.declare_consumer(', quote(CONVERT(who USING utf8mb4)), ', ''{}'')`'
    );
    SET list = json_merge_preserve(list, json_object('code', 'waits', 'subject', arguments, 'text', message));
  END IF;

  IF subscribed AND NOT EXISTS (
    SELECT 1
    FROM {schema}.queue_declaration d
    WHERE d.consumer = who AND d.kind = 'file'
  ) THEN
    CALL {schema}.queue_inspect_stream(NULL, has_other_sink, unused, unused, unused, unused);
  END IF;

  IF has_other_sink THEN
    SET message = concat(
      'consumer ', name, ' gets no events, because stream main delivers only to another sink; hint: add a table [receive.',
      name, '] that reads the broker; or set sink = "queue" under [stream.main] in place of the other sink, and the relay ',
      'also delivers the events that ', name, ' has missed'
    );
    SET list = json_merge_preserve(list, json_object('code', 'other_sink', 'subject', '', 'text', message, 'level', 'error'));
    LEAVE checking;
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
