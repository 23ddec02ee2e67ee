-- What a worker should say in its log. dispatch_leases() adds these warnings to its reply every few seconds.

DELIMITER ;;

-- Makes a name one word of a shell command, and replaces its control characters.
CREATE PROCEDURE {schema}.queue_quote(name text CHARACTER SET utf8mb4, OUT quoted text CHARACTER SET utf8mb4)
NO SQL
BEGIN
  SET quoted = regexp_replace(name, '[[:cntrl:]]', ' ');

  IF quoted REGEXP '[^A-Za-z0-9._:/-]' THEN
    SET quoted = concat('''', replace(quoted, '''', '''"''"'''), '''');
  END IF;
END;;

-- The warnings for a worker that gets these `types` and takes back the `late` ones, as a JSON array. `subject` tells
-- apart those with the same code. Counts end at 1,000.
CREATE PROCEDURE {schema}.queue_warnings(
  who      varbinary(255),
  types    longtext CHARACTER SET utf8mb4,
  late     longtext CHARACTER SET utf8mb4,
  OUT list longtext CHARACTER SET utf8mb4
)
READS SQL DATA
BEGIN
  DECLARE name, type, quoted, code, message text CHARACTER SET utf8mb4;
  DECLARE exact varbinary(1020);
  DECLARE has_aside, is_wanted, is_coming, is_refused boolean;
  DECLARE size, place, version int DEFAULT 0;
  DECLARE leases, worker text CHARACTER SET utf8mb4;
  DECLARE this binary(16);
  DECLARE unhandled CURSOR FOR
    SELECT u.event_type, u.aside_at IS NOT NULL
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = who AND (u.aside_at IS NOT NULL OR NOT u.is_reported)
    ORDER BY u.event_type
    LIMIT 100;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET type = NULL;

  SET list = '[]';
  CALL {schema}.queue_quote(who, name);

  CALL {schema}.queue_frozen(who, 15, leases, worker);

  IF worker IS NOT NULL THEN
    CALL {schema}.queue_quote(worker, quoted);

    SET message = concat(
      'worker ', quoted, ' of consumer ', name, ' is silent, and this login cannot end its transactions, so their events ',
      'wait; hint: stop that worker, or end its sessions in the database'
    );
    SET list = json_merge_preserve(list, json_object('code', 'frozen', 'subject', worker, 'text', message));
  END IF;

  SELECT max(concat(
    'a handler has paused consumer ', name, ' until ', date_format(c.handler_paused_until, '%Y-%m-%dT%H:%i:%sZ'), ': ',
    regexp_replace(c.handler_pause_reason, '[[:cntrl:]]', ' '), '; hint: to go on earlier, run `postbox resume ', name, '`'
  ))
  INTO message
  FROM {schema}.queue_consumer c
  WHERE c.consumer = who AND c.handler_paused_until > utc_timestamp(6);

  IF message IS NOT NULL THEN
    SET list = json_merge_preserve(list, json_object('code', 'paused', 'subject', '', 'text', message));
  END IF;

  REPEAT
    CALL {schema}.queue_next_resting(who, type, version, this);

    SELECT count(*) > 0 INTO is_refused
    FROM {schema}.queue_worker w
    WHERE w.consumer = who AND json_contains(coalesce(w.refused, '[]'), json_quote(concat(version, ' ', type)));

    IF is_refused AND json_contains(types, json_quote(type)) THEN
      CALL {schema}.queue_quote(type, quoted);

      SET message = concat(
        'no running worker of consumer ', name, ' has a handler for version ', version, ' of the type ', quoted,
        ', so those events wait; hint: start a worker that has the handler'
      );
      SET list = json_merge_preserve(
        list, json_object('code', 'version', 'subject', concat(version, ' ', type), 'text', message)
      );
    END IF;
  UNTIL type IS NULL END REPEAT;

  -- No index has the types, so this counts the events of all.
  SELECT count(*) INTO size
  FROM (
    SELECT 1
    FROM {schema}.queue e FORCE INDEX (queue_state)
    WHERE e.consumer = who AND e.state = 'aside'
    LIMIT 1000
  ) counted;

  OPEN unhandled;
  listing: LOOP
    FETCH unhandled INTO type, has_aside;

    IF type IS NULL THEN
      LEAVE listing;
    END IF;

    CALL {schema}.queue_quote(type, quoted);
    CALL {schema}.queue_wants(who, type, is_wanted);

    -- A worker that is just starting with the handler has not taken the events back yet.
    SELECT count(*) > 0 INTO is_coming
    FROM {schema}.queue_declaration d
    LEFT JOIN {schema}.queue_worker w ON w.consumer = d.consumer AND w.id = d.declarer
    WHERE d.consumer = who AND d.kind = 'worker'
      AND json_contains(d.options, json_quote(type), '$.event_types')
      AND (
        w.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND
        OR d.live_until_us > timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6))
      );

    IF NOT is_wanted OR is_coming OR late IS NULL OR json_contains(late, json_quote(type)) THEN
      SET code = NULL;
    ELSEIF NOT has_aside THEN
      SET code = 'unhandled';
      SET message = concat(
        'no running worker of consumer ', name, ' has a handler for the type ', quoted, ', so its events wait, and step ',
        'aside after five minutes; hint: start a worker that has the handler'
      );
    ELSE
      SET code = IF(size > 0, 'aside', NULL);
      SET message = concat(
        'no running worker of consumer ', name, ' has a handler for the type ', quoted, ', so its events have stepped ',
        'aside (at least ', size, ', with those of other types); hint: they return when a worker with the handler starts; ',
        'if the handler is gone for good, run `postbox consumers remove ', name, ' --type ', quoted, '`'
      );
    END IF;

    IF code IS NOT NULL THEN
      SET list = json_merge_preserve(list, json_object('code', code, 'subject', type, 'text', message));
    END IF;
  END LOOP;
  CLOSE unhandled;

  -- A rename marks the events that it has moved as ignored by the old name.
  SELECT IF(c.renamed_to IS NULL, coalesce(types, c.event_types), NULL) INTO types
  FROM {schema}.queue_consumer c
  WHERE c.consumer = who;

  WHILE place < json_length(types) DO
    SET type = json_unquote(json_extract(types, concat('$[', place, ']'))),
      place = place + 1;
    SET exact = left(type, 255);

    -- By default, the outbox keeps an event for seven days.
    SELECT count(*) INTO size
    FROM (
      SELECT 1
      FROM {schema}.queue_ignored i FORCE INDEX (queue_ignored_type)
      WHERE i.consumer = who AND i.event_type = exact AND i.ignored_at > utc_timestamp(6) - INTERVAL 7 DAY
      LIMIT 1000
    ) counted;

    IF size > 0 THEN
      CALL {schema}.queue_quote(type, quoted);

      SET message = concat(
        'consumer ', name, ' has ignored events of the type ', quoted, ' before that type was declared (at least ', size,
        '); hint: to deliver them, run `postbox consumers backfill ', name, ' --ignored`; if another service has ',
        'published them, see `postbox check`'
      );
      SET list = json_merge_preserve(list, json_object('code', 'ignored', 'subject', type, 'text', message));
    END IF;
  END WHILE;
END;;

DELIMITER ;
