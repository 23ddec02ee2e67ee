-- compatible-from: 1
-- A worker gets only the types that it has declared. An event without a handler waits, steps aside and returns, and
-- only set_consumer() removes a type. The reply to a heartbeat has the consumer's warnings.
--
-- On MySQL, end_lease() also works without autocommit. On MariaDB, declare_consumer() leaves dead_blocks alone unless
-- the options have that key.
--
-- MySQL cannot replace a routine atomically. `postbox migrate` makes the workers wait meanwhile. With this script, a
-- worker's call between a DROP and its CREATE fails, and changes nothing.
SET sql_mode = 'TRADITIONAL', NAMES utf8mb4;

-- Workers wait behind the ALTER, so a long transaction or a dump must make it fail soon.
SET @postbox_lock_wait = @@lock_wait_timeout, lock_wait_timeout = 2;

ALTER TABLE {schema}.queue_worker
  ADD COLUMN event_types mediumtext,
  ADD COLUMN revision    bigint;

SET lock_wait_timeout = @postbox_lock_wait;

CREATE TABLE {schema}.queue_unhandled (
  consumer    varbinary(255)  NOT NULL,
  event_type  varbinary(1020) NOT NULL,
  since       datetime(6)     NOT NULL,
  lane        binary(16),                              -- with `id`, the event that has had no handler since then
  id          bigint,
  is_reported boolean         NOT NULL DEFAULT FALSE,  -- a worker that declares no types got an event, and had no handler
  aside_at    datetime(6),                             -- when an event last stepped aside
  return_from binary(16),                              -- the lane at which queue_return() continues

  PRIMARY KEY (consumer, event_type)
) ENGINE = InnoDB;

DELIMITER ;;

CREATE PROCEDURE {schema}.queue_check_options(given longtext CHARACTER SET utf8mb4)
NO SQL
BEGIN
  DECLARE item longtext CHARACTER SET utf8mb4;
  DECLARE backslash char(1) CHARACTER SET utf8mb4 DEFAULT char(92);
  DECLARE place int DEFAULT 0;

  IF (length(given) <= 262144 AND json_valid(given) AND given REGEXP '^[[:space:]]*[{]') IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options must be a JSON object of up to 256 KiB, such as {"event_types": ["order.paid"]}';
  END IF;

  -- MariaDB accepts any character after a backslash. Here, a tilde stands for each backslash that begins an escape.
  SET item = replace(replace(replace(given, '~', '-'), repeat(backslash, 2), ''), backslash, '~');
  IF item REGEXP '(?-i)~[^"/bfnrtu]' THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options are not a valid JSON object; hint: in an SQL literal, write each backslash four times';
  END IF;

  -- MariaDB keeps a key that is repeated, and would check only its first value.
  IF json_length(given) <> json_length(json_keys(given)) THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options repeat a key';
  END IF;

  WHILE place < json_length(given) DO
    SET item = json_unquote(json_extract(json_keys(given), concat('$[', place, ']'))),
      place = place + 1;
    CALL {schema}.queue_check_option(given, left(item, 100));
  END WHILE;
END;;

CREATE PROCEDURE {schema}.queue_prepare_worker(
  who       varbinary(255),
  caller    binary(16),
  OUT types longtext CHARACTER SET utf8mb4,
  OUT late  longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
preparing: BEGIN
  DECLARE has_list, has_unhandled boolean;
  DECLARE present, known bigint;
  DECLARE started datetime(6);
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  SET late = '[]';

  SELECT c.event_types IS NOT NULL, c.revision, w.revision, w.event_types, w.started_at,
    EXISTS (SELECT 1 FROM {schema}.queue_unhandled u WHERE u.consumer = who)
  INTO has_list, present, known, types, started, has_unhandled
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = caller
  WHERE c.consumer = who;

  IF has_list IS NOT TRUE THEN
    SET types = NULL;
    LEAVE preparing;
  ELSEIF caller IS NULL THEN
    CALL {schema}.queue_types_of(who, NULL, types);
  ELSEIF (known = present) IS NOT TRUE THEN
    CALL {schema}.queue_types_of(who, caller, types);
    CALL {schema}.queue_find_aside(who);
    SET has_unhandled = TRUE;

    UPDATE {schema}.queue_worker
    SET event_types = types, revision = present
    WHERE consumer = who AND id = caller;
  END IF;

  IF has_unhandled THEN
    CALL {schema}.queue_returning(who, types, started, late);
  END IF;
END;;

CREATE PROCEDURE {schema}.queue_add_names(
  INOUT list longtext CHARACTER SET utf8mb4,
  items      longtext CHARACTER SET utf8mb4,
  allowed    longtext CHARACTER SET utf8mb4
)
NO SQL
BEGIN
  DECLARE item longtext CHARACTER SET utf8mb4;
  DECLARE place int DEFAULT 0;
  DECLARE size int DEFAULT json_length(nullif(items, 'null'));

  WHILE place < size DO
    SET item = json_quote(json_unquote(json_extract(items, concat('$[', place, ']')))),
      place = place + 1;

    IF NOT json_contains(list, item) AND (allowed IS NULL OR json_contains(allowed, item)) THEN
      SET list = json_merge_preserve(list, item);
    END IF;
  END WHILE;
END;;

CREATE PROCEDURE {schema}.queue_wants_all(who varbinary(255), counts_replaced boolean, OUT wants_all boolean)
READS SQL DATA
BEGIN
  SELECT (
    max(json_contains(d.options, '{"event_types": null}'))
    OR max(d.kind IN ('file', 'option') AND NOT json_contains_path(d.options, 'one', '$.event_types'))
      AND NOT max(d.kind IN ('worker', 'sql') AND json_contains_path(d.options, 'one', '$.event_types'))
  ) IS TRUE INTO wants_all
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who AND d.lapsed_us IS NULL AND (counts_replaced OR d.replaced_us IS NULL);
END;;

CREATE PROCEDURE {schema}.queue_types_of(who varbinary(255), caller binary(16), OUT types longtext CHARACTER SET utf8mb4)
READS SQL DATA
finding: BEGIN
  DECLARE items longtext CHARACTER SET utf8mb4;
  DECLARE has_more boolean;       -- the queue can have types that the present lists lack
  DECLARE is_configured boolean;  -- a file or SQL has a list
  DECLARE wants_all boolean;
  DECLARE lists CURSOR FOR
    SELECT d.options
    FROM {schema}.queue_declaration d
    WHERE d.consumer = who AND d.lapsed_us IS NULL AND (d.kind = 'worker' OR d.replaced_us IS NULL);
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET items = NULL;

  SELECT json_extract(d.options, '$.event_types') INTO items
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who AND d.declarer = caller;

  IF items IS NOT NULL THEN
    SET types = IF(items = 'null', NULL, '[]');
    CALL {schema}.queue_add_names(types, items, NULL);
    LEAVE finding;
  END IF;

  SELECT max(d.kind = 'worker' OR d.replaced_us IS NOT NULL),
    max(d.kind <> 'worker' AND json_contains_path(d.options, 'one', '$.event_types'))
  INTO has_more, is_configured
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who AND d.lapsed_us IS NULL;

  IF has_more IS NOT TRUE OR caller IS NOT NULL AND NOT is_configured THEN
    LEAVE finding;
  END IF;

  SET types = '[]';

  OPEN lists;
  REPEAT
    FETCH lists INTO items;
    CALL {schema}.queue_add_names(types, json_extract(items, '$.event_types'), NULL);
  UNTIL items IS NULL END REPEAT;
  CLOSE lists;

  CALL {schema}.queue_wants_all(who, FALSE, wants_all);
  SET types = IF(wants_all, NULL, nullif(types, '[]'));
END;;

CREATE PROCEDURE {schema}.queue_narrow(
  who           varbinary(255),
  path          varchar(20) CHARACTER SET utf8mb4,
  kept          longtext CHARACTER SET utf8mb4,
  INOUT missing longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE caller binary(16);
  DECLARE items, list, together longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE is_configured, is_replaced, is_chosen, is_open boolean DEFAULT FALSE;
  DECLARE declarations CURSOR FOR
    SELECT d.declarer, d.options, d.kind IN ('file', 'option'), d.replaced_us IS NOT NULL
    FROM {schema}.queue_declaration d
    WHERE d.consumer = who AND d.lapsed_us IS NULL
    FOR UPDATE;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET caller = NULL;

  OPEN declarations;
  narrowing: LOOP
    FETCH declarations INTO caller, items, is_configured, is_replaced;
    SET items = json_extract(items, path);

    IF caller IS NULL THEN
      LEAVE narrowing;
    ELSEIF items IS NULL AND NOT is_replaced THEN
      SET is_open = is_open OR is_configured;
      ITERATE narrowing;
    END IF;

    SET list = IF(items = 'null', kept, '[]');
    CALL {schema}.queue_add_names(list, items, kept);

    UPDATE {schema}.queue_declaration d
    SET d.options = json_set(d.options, path, json_extract(list, '$'))
    WHERE d.consumer = who AND d.declarer = caller;

    IF path = '$.event_types' OR NOT is_replaced THEN
      CALL {schema}.queue_add_names(together, list, NULL);
      SET is_chosen = is_chosen OR NOT is_configured;
    END IF;
  END LOOP;
  CLOSE declarations;

  IF json_length(together) = json_length(kept) AND (is_chosen OR NOT is_open) THEN
    SET missing = json_remove(missing, path);
  END IF;
END;;

CREATE PROCEDURE {schema}.set_consumer(name text CHARACTER SET utf8mb4, given longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE who blob DEFAULT name;
  DECLARE types, patterns longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE missing longtext CHARACTER SET utf8mb4 DEFAULT given;  -- what the existing declarations cannot express
  DECLARE is_known, has_file boolean;
  DECLARE discarded bigint DEFAULT 0;
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  CALL {schema}.queue_check_options(given);
  CALL {schema}.queue_add_names(types, json_extract(given, '$.event_types'), NULL);
  CALL {schema}.queue_add_names(patterns, json_extract(given, '$.topics'), NULL);

  IF json_length(given) = 0 OR json_length(given) <> (types <> '[]') + (patterns <> '[]') THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the options must have a list in event_types or topics, and no other key';
  END IF;

  -- The locks come first. A plain read would take a snapshot, and MariaDB can refuse to lock a row that is newer than that.
  SELECT count(*) INTO is_known
  FROM {schema}.queue_receiver r
  WHERE r.consumer = who
  FOR UPDATE;

  SELECT count(*) > 0 AND is_known INTO is_known
  FROM {schema}.queue_consumer c
  WHERE c.consumer = who AND c.renamed_to IS NULL
  FOR UPDATE;

  IF NOT is_known THEN
    SIGNAL SQLSTATE 'PB011' SET MYSQL_ERRNO = 30011,
      MESSAGE_TEXT =
        'there is no such consumer; hint: in a migration that also runs on new databases, call declare_consumer() first';
  END IF;

  IF patterns <> '[]' THEN
    CALL {schema}.queue_narrow(who, '$.topics', patterns, missing);

    SELECT count(*) > 0 INTO has_file
    FROM {schema}.queue_declaration d
    WHERE d.consumer = who AND d.kind = 'file' AND d.replaced_us IS NULL AND d.lapsed_us IS NULL;

    -- The routes of an earlier file would still bring events under these topics.
    UPDATE {schema}.queue_declaration d
    SET d.options = json_remove(d.options, '$.routes')
    WHERE d.consumer = who AND d.replaced_us IS NOT NULL AND has_file;
  END IF;

  IF types <> '[]' THEN
    CALL {schema}.queue_narrow(who, '$.event_types', types, missing);
  END IF;

  -- A declaration in SQL outlasts every later file, so none is added if the others already give these lists.
  IF json_length(missing) > 0 THEN
    INSERT INTO {schema}.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
    VALUES (who, unhex(replace(uuid(), '-', '')), 'sql', missing, now_us, now_us, now_us);
  END IF;

  UPDATE {schema}.queue_consumer c
  SET c.revision = c.revision + 1, c.event_types = IF(types = '[]', c.event_types, types)
  WHERE c.consumer = who;

  IF types <> '[]' THEN
    UPDATE {schema}.queue e FORCE INDEX (queue_state)
    SET e.state = 'discarded', e.error = 'its type was removed from the consumer'
    WHERE e.consumer = who AND e.state = 'aside' AND NOT json_contains(types, json_quote(e.event_type));
    SET discarded = row_count();

    DELETE FROM {schema}.queue_unhandled
    WHERE consumer = who AND NOT json_contains(types, json_quote(CONVERT(event_type USING utf8mb4)));
  END IF;

  INSERT INTO {schema}.queue_operation (at, verb, consumer, selection, events, who)
  VALUES (utc_timestamp(6), 'set', who, given, discarded, user());
END;;

CREATE PROCEDURE {schema}.queue_lease_lane(
  name         varbinary(255),
  this         binary(16),
  start        bigint,  -- the lane's head
  lease_id     binary(16),
  INOUT room   int,     -- the number of events that still fit; becomes 0 when the batch must end
  INOUT size   int,     -- the number of events in the lease
  INOUT bytes  bigint,  -- the size of the picked payloads
  INOUT picked longtext CHARACTER SET utf8mb4,
  types        longtext CHARACTER SET utf8mb4,  -- see queue_prepare_worker()
  late         longtext CHARACTER SET utf8mb4,
  INOUT others longtext CHARACTER SET utf8mb4   -- see queue_pass_over()
)
MODIFIES SQL DATA
BEGIN
  DECLARE event_id, event_bytes, first_id, last_id bigint;
  DECLARE event_state varbinary(9);
  DECLARE is_passed boolean;
  DECLARE run CURSOR FOR
    SELECT e.id, e.state, coalesce(length(e.payload), 0),
      types IS NOT NULL AND e.state <> 'dead' AND length(e.event_type) > 0
        AND NOT json_contains(types, json_quote(e.event_type))
    FROM {schema}.queue e FORCE INDEX (PRIMARY)
    WHERE e.consumer = name AND e.lane = this AND e.id >= start AND e.state IN ('new', 'suspect', 'dead')
    ORDER BY e.id
    LIMIT room;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET event_state = NULL;

  IF late <> '[]' THEN
    CALL {schema}.queue_return_lane(name, this, late);
    SET start = 0;
  END IF;

  OPEN run;
  events: WHILE room > 0 DO
    FETCH run INTO event_id, event_state, event_bytes, is_passed;

    IF event_state IS NULL OR event_state = 'dead' OR is_passed THEN
      LEAVE events;
    ELSEIF size > 0 AND (event_state = 'suspect' OR bytes + event_bytes > 16777216) THEN
      -- A suspect event runs alone, and only a lease's first event may take the payloads beyond 16 MiB.
      SET room = 0;
    ELSE
      SET first_id = coalesce(first_id, event_id),
        last_id = event_id,
        size = size + 1,
        bytes = bytes + event_bytes,
        room = IF(event_state = 'suspect', 0, room - 1),
        picked = concat(picked, ',["', hex(this), '",', event_id, ']');
    END IF;
  END WHILE;
  CLOSE run;

  IF first_id IS NOT NULL THEN
    UPDATE {schema}.queue_lane
    SET head = first_id, last = last_id, lease = lease_id, due_at = NULL
    WHERE consumer = name AND lane = this;
  ELSEIF is_passed THEN
    CALL {schema}.queue_pass_over(name, this, event_id, NULL, others);

    -- Each such event counts as 32 KiB, so that one call passes over about 500 at most.
    SET bytes = bytes + 32768;
    SET room = IF(bytes < 16777216, room, 0);
  ELSEIF room > 0 THEN
    -- The lane's first event arrived dead, so the lane must stop being due.
    CALL {schema}.queue_advance(name, this);
  END IF;
END;;

CREATE PROCEDURE {schema}.queue_note_unhandled(
  who             varbinary(255),
  type            varbinary(1020),
  this            binary(16),
  event           bigint,
  reported        boolean,
  may_wait        boolean,
  OUT steps_aside boolean
)
MODIFIES SQL DATA
BEGIN
  DECLARE began, last_aside datetime(6);

  -- The time counts only while the event that started it has no handler.
  SELECT max(u.since), max(u.aside_at) INTO began, last_aside
  FROM {schema}.queue_unhandled u
  STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = u.consumer AND e.lane = u.lane AND e.id = u.id
  WHERE u.consumer = who AND u.event_type = type AND e.state IN ('suspect', 'aside') AND e.last_outcome = 'unhandled';

  -- A worker that has started since the last event stepped aside must get its turn first; see queue_returning().
  SELECT (NOT may_wait OR began <= utc_timestamp(6) - INTERVAL 5 MINUTE) IS TRUE AND count(*) = 0 INTO steps_aside
  FROM {schema}.queue_worker w
  WHERE w.consumer = who
    AND w.started_at > last_aside
    AND w.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND
    AND (w.event_types IS NULL OR json_contains(w.event_types, json_quote(CONVERT(type USING utf8mb4))));

  IF began IS NULL THEN
    INSERT INTO {schema}.queue_unhandled (consumer, event_type, since, lane, id, is_reported)
    VALUES (who, type, utc_timestamp(6), this, event, reported)
    ON DUPLICATE KEY UPDATE since = utc_timestamp(6), lane = this, id = event, is_reported = reported;
  END IF;

  IF steps_aside THEN
    UPDATE {schema}.queue_unhandled
    SET aside_at = utc_timestamp(6), is_reported = reported
    WHERE consumer = who AND event_type = type;
  END IF;
END;;

CREATE PROCEDURE {schema}.queue_skip_downtime(who varbinary(255))
MODIFIES SQL DATA
UPDATE {schema}.queue_unhandled u
STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = u.consumer AND e.lane = u.lane AND e.id = u.id
SET u.since = utc_timestamp(6) - INTERVAL greatest(timestampdiff(SECOND, u.since, e.retry_at), 0) SECOND
WHERE u.consumer = who AND u.aside_at IS NULL AND e.retry_at IS NOT NULL;;

CREATE PROCEDURE {schema}.queue_pass_over(
  who          varbinary(255),
  this         binary(16),
  event        bigint,
  report       mediumtext CHARACTER SET utf8mb4,
  INOUT others longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
passing: BEGIN
  DECLARE type longtext CHARACTER SET utf8mb4;
  DECLARE event_uuid binary(16);
  DECLARE has_worker boolean;   -- a running worker gets this type
  DECLARE has_handler boolean;  -- it has also declared the type
  DECLARE is_wanted, may_wait, steps_aside boolean DEFAULT FALSE;
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  -- An event without a type is never ignored: the receiver may have looked for the type in the wrong field. An empty list
  -- stands for all types, whose events wait for a handler instead of failing.
  SELECT e.event_id, e.event_type,
    length(e.event_type) = 0
      OR coalesce(c.event_types, '[]') = '[]'
      OR json_contains(c.event_types, json_quote(e.event_type))
  INTO event_uuid, type, is_wanted
  FROM {schema}.queue e FORCE INDEX (PRIMARY)
  JOIN {schema}.queue_consumer c ON c.consumer = e.consumer
  WHERE e.consumer = who AND e.lane = this AND e.id = event;

  SELECT count(*) > 0, max(json_contains_path(d.options, 'one', '$.event_types')) IS TRUE INTO has_worker, has_handler
  FROM {schema}.queue_worker w
  LEFT JOIN {schema}.queue_declaration d ON d.consumer = w.consumer AND d.declarer = w.id
  WHERE w.consumer = who
    AND w.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND
    AND (w.event_types IS NULL OR json_contains(w.event_types, json_quote(type)));

  IF has_worker AND report IS NULL THEN
    SET others = json_merge_preserve(others, json_quote(type));
    LEAVE passing;
  END IF;

  SET may_wait = is_wanted;

  IF NOT is_wanted THEN
    CALL {schema}.queue_wants_all(who, TRUE, is_wanted);
  END IF;

  IF NOT is_wanted THEN
    REPLACE INTO {schema}.queue_ignored (consumer, event_id, event_type, ignored_at)
    VALUES (who, event_uuid, left(type, 255), utc_timestamp(6));

    DELETE FROM {schema}.queue
    WHERE consumer = who AND lane = this AND id = event;

    CALL {schema}.queue_advance(who, this);
    CALL {schema}.queue_count(who, 0, 1);
    LEAVE passing;
  END IF;

  -- A file's first list must not hold up the consumer for each other type that the earlier file let in.
  IF NOT may_wait THEN
    CALL {schema}.queue_wants_all(who, FALSE, may_wait);
  END IF;

  -- If a worker has declared the type, only the event's version lacks a handler, and the event keeps waiting.
  IF NOT has_handler AND char_length(type) BETWEEN 1 AND 255 THEN
    CALL {schema}.queue_note_unhandled(who, type, this, event, report IS NOT NULL, may_wait, steps_aside);
  END IF;

  -- The view queue_event shows both states as `retry`, and the time tells them apart.
  UPDATE {schema}.queue
  SET state = IF(steps_aside, 'aside', 'suspect'),
    retry_at = IF(steps_aside, '9999-06-01', utc_timestamp(6)),
    last_outcome = 'unhandled',
    error = CASE
      WHEN steps_aside THEN 'the event has stepped aside, and returns when a worker has a handler for its type'
      ELSE coalesce(report, 'no running worker has a handler for this type')
    END
  WHERE consumer = who AND lane = this AND id = event;

  IF steps_aside THEN
    CALL {schema}.queue_advance(who, this);
  ELSE
    UPDATE {schema}.queue_lane
    SET head = event, due_at = utc_timestamp(6) + INTERVAL 5 SECOND
    WHERE consumer = who AND lane = this;
  END IF;
END;;

CREATE PROCEDURE {schema}.queue_returning(
  who      varbinary(255),
  types    longtext CHARACTER SET utf8mb4,
  started  datetime(6),
  OUT late longtext CHARACTER SET utf8mb4
)
READS SQL DATA
BEGIN
  DECLARE type text CHARACTER SET utf8mb4;
  DECLARE unhandled CURSOR FOR
    SELECT u.event_type
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = who AND (NOT u.is_reported OR u.aside_at < started);
  DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END;

  SET late = '[]';

  OPEN unhandled;
  LOOP
    FETCH unhandled INTO type;

    IF types IS NULL OR json_contains(types, json_quote(type)) THEN
      SET late = json_merge_preserve(late, json_quote(type));
    END IF;
  END LOOP;
END;;

CREATE PROCEDURE {schema}.queue_return_lane(who varbinary(255), this binary(16), late longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE first_id bigint;

  SELECT min(e.id) INTO first_id
  FROM {schema}.queue e FORCE INDEX (queue_state)
  WHERE e.consumer = who AND e.state = 'aside' AND e.lane = this AND json_contains(late, json_quote(e.event_type));

  IF first_id IS NOT NULL THEN
    UPDATE {schema}.queue e FORCE INDEX (queue_state)
    SET e.state = 'suspect', e.retry_at = NULL, e.last_outcome = NULL, e.error = NULL
    WHERE e.consumer = who AND e.state = 'aside' AND e.lane = this AND json_contains(late, json_quote(e.event_type));

    -- MySQL assigns from left to right, so `head` must come last.
    INSERT INTO {schema}.queue_lane (consumer, lane, head, due_at)
    VALUES (who, this, first_id, utc_timestamp(6))
    ON DUPLICATE KEY UPDATE due_at = IF(first_id < head, utc_timestamp(6), due_at), head = least(head, first_id);
  END IF;
END;;

CREATE PROCEDURE {schema}.queue_return(who varbinary(255), late longtext CHARACTER SET utf8mb4, max int)
MODIFIES SQL DATA
BEGIN
  DECLARE type varbinary(1020);
  DECLARE start, this varbinary(16);
  DECLARE has_aside, is_leased boolean;
  DECLARE place, visited int DEFAULT 0;
  DECLARE moment datetime(6) DEFAULT utc_timestamp(6);
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  IF late <> '[]' THEN
    UPDATE {schema}.queue_lane l FORCE INDEX (queue_lane_due)
    STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
    SET l.due_at = moment
    WHERE l.consumer = who AND l.due_at BETWEEN moment AND moment + INTERVAL 6 SECOND
      AND e.last_outcome = 'unhandled'
      AND json_contains(late, json_quote(e.event_type));
  END IF;

  WHILE place < json_length(late) DO
    SET type = json_unquote(json_extract(late, concat('$[', place, ']'))),
      place = place + 1,
      visited = 0;

    SELECT u.return_from, u.aside_at IS NOT NULL INTO start, has_aside
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = who AND u.event_type = type;

    SET this = coalesce(start, '');

    lanes: WHILE has_aside AND visited < max DO
      SELECT e.lane, l.lease IS NOT NULL INTO this, is_leased
      FROM {schema}.queue e FORCE INDEX (queue_state)
      LEFT JOIN {schema}.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = e.consumer AND l.lane = e.lane
      WHERE e.consumer = who AND e.state = 'aside' AND e.lane > this AND CAST(e.event_type AS binary) = type
      ORDER BY e.lane
      LIMIT 1;

      IF this IS NULL THEN
        LEAVE lanes;
      ELSEIF NOT is_leased THEN
        CALL {schema}.queue_return_lane(who, this, late);
      END IF;

      SET visited = visited + 1;
    END WHILE;

    -- After the last lane, another round looks for those that were leased.
    IF visited = 0 AND start IS NULL THEN
      DELETE FROM {schema}.queue_unhandled
      WHERE consumer = who AND event_type = type;
    ELSE
      UPDATE {schema}.queue_unhandled
      SET since = moment, return_from = this
      WHERE consumer = who AND event_type = type;
    END IF;
  END WHILE;
END;;

CREATE PROCEDURE {schema}.queue_find_aside(who varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE listed int;

  -- No index has the types, so the search runs only if none is listed.
  SELECT count(u.aside_at) INTO listed
  FROM {schema}.queue_unhandled u
  WHERE u.consumer = who;

  IF listed = 0 THEN
    REPLACE INTO {schema}.queue_unhandled (consumer, event_type, since, aside_at)
    SELECT DISTINCT who, CAST(left(e.event_type, 255) AS binary), utc_timestamp(6), utc_timestamp(6)
    FROM {schema}.queue e FORCE INDEX (queue_state)
    WHERE e.consumer = who AND e.state = 'aside';
  END IF;
END;;

CREATE PROCEDURE {schema}.queue_quote(name text CHARACTER SET utf8mb4, OUT quoted text CHARACTER SET utf8mb4)
NO SQL
BEGIN
  SET quoted = regexp_replace(name, '[[:cntrl:]]', ' ');

  IF quoted REGEXP '[^A-Za-z0-9._:/-]' THEN
    SET quoted = concat('''', replace(quoted, '''', '''"''"'''), '''');
  END IF;
END;;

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

CREATE PROCEDURE {schema}.expect_consumers()
MODIFIES SQL DATA
BEGIN
  INSERT INTO {schema}.migration (part, version, checksum, compatible_from, applied_at)
  VALUES ('setup', 1, '', 1, utc_timestamp())
  ON DUPLICATE KEY UPDATE version = version;
END;;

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
  DECLARE has_aside boolean;
  DECLARE size, place int DEFAULT 0;
  DECLARE unhandled CURSOR FOR
    SELECT u.event_type, u.aside_at IS NOT NULL
    FROM {schema}.queue_unhandled u
    WHERE u.consumer = who AND (u.aside_at IS NOT NULL OR NOT u.is_reported)
    ORDER BY u.event_type
    LIMIT 100;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET type = NULL;

  SET list = '[]';
  CALL {schema}.queue_quote(who, name);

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

    IF json_contains(late, json_quote(type)) THEN
      SET code = IF(has_aside, 'late', NULL);
      SET message = concat(
        'consumer ', name, ' now gets the events of the type ', quoted, ' that had stepped aside; they are late, so ',
        'newer events of their aggregates may have come first'
      );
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

DROP PROCEDURE IF EXISTS {schema}.declare_consumer;;
CREATE PROCEDURE {schema}.declare_consumer(name text CHARACTER SET utf8mb4, given longtext CHARACTER SET utf8mb4)
MODIFIES SQL DATA
declaring: BEGIN
  DECLARE who blob DEFAULT name;
  DECLARE caller binary(16);
  DECLARE listed, item longtext CHARACTER SET utf8mb4;
  DECLARE is_renamed, is_listed, blocks boolean;
  DECLARE place int DEFAULT 0;
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  CALL {schema}.queue_check_options(given);

  SET caller = unhex(replace(json_unquote(json_extract(given, '$.worker')), '-', '')),
    listed = json_extract(given, '$.event_types');
  SET listed = nullif(listed, 'null');

  SELECT count(c.renamed_to) > 0, count(d.kind) > 0 OR max(c.is_subscribed) IS TRUE INTO is_renamed, is_listed
  FROM {schema}.queue_consumer c
  LEFT JOIN {schema}.queue_declaration d ON d.consumer = c.consumer AND d.kind = 'file'
  WHERE c.consumer = who;

  -- An old replica must still start. It gets no events.
  IF is_renamed THEN
    LEAVE declaring;
  ELSEIF NOT is_listed THEN
    -- This takes the consumer's lock, for which the stream would wait until the caller commits.
    CALL {schema}.subscribe(name);
  END IF;

  -- For a path that is absent, json_contains() returns null on MySQL, and 0 on MariaDB.
  IF json_contains_path(given, 'one', '$.dead_blocks') THEN
    SET blocks = json_contains(given, 'true', '$.dead_blocks');
  ELSEIF caller IS NOT NULL THEN
    -- A relay resets the settings that only stopped workers have asked for. This one cannot wait for a relay, because no
    -- retry makes up for an event that has overtaken a dead one.
    SELECT nullif(min(d.kind = 'worker' AND d.live_until_us <= now_us AND w.id IS NULL), FALSE) INTO blocks
    FROM {schema}.queue_declaration d
    LEFT JOIN {schema}.queue_worker w
      ON w.consumer = d.consumer AND w.id = d.declarer AND w.seen_at > utc_timestamp(6) - INTERVAL 15 SECOND
    WHERE d.consumer = who AND json_contains(d.options, '{"dead_blocks": false}');
  END IF;

  UPDATE {schema}.queue_consumer c
  SET c.attempts_max = coalesce(json_value(given, '$.attempts_max') + 0, c.attempts_max),
    c.backoff_ms = coalesce(json_value(given, '$.backoff_ms') + 0, c.backoff_ms),
    c.backoff_max_ms = coalesce(json_value(given, '$.backoff_max_ms') + 0, c.backoff_max_ms),
    c.lease_ms = coalesce(json_value(given, '$.lease_ms') + 0, c.lease_ms),
    c.dead_blocks = coalesce(blocks, c.dead_blocks)
  WHERE c.consumer = who;

  -- A worker has 15 seconds for its first heartbeat.
  REPLACE INTO {schema}.queue_declaration (consumer, declarer, kind, options, declared_us, first_us, live_until_us)
  VALUES (
    who, coalesce(caller, unhex(replace(uuid(), '-', ''))), IF(caller IS NULL, 'sql', 'worker'),
    given, now_us, now_us, now_us + IF(caller IS NULL, 0, 15000000)
  );

  UPDATE {schema}.queue_consumer c
  SET c.event_types = coalesce(c.event_types, listed), c.revision = c.revision + 1
  WHERE c.consumer = who;

  WHILE place < json_length(listed) DO
    -- MariaDB compares strings with their escapes, so each type must be spelled as json_quote() spells it.
    SET item = json_quote(json_unquote(json_extract(listed, concat('$[', place, ']')))),
      place = place + 1;

    UPDATE {schema}.queue_consumer c
    SET c.event_types = json_merge_preserve(c.event_types, item)
    WHERE c.consumer = who AND NOT json_contains(c.event_types, item);
  END WHILE;
END;;

DROP PROCEDURE IF EXISTS {schema}.queue_heartbeat;;
CREATE PROCEDURE {schema}.queue_heartbeat(
  who     varbinary(255),
  caller  binary(16),
  label   text CHARACTER SET utf8mb4,
  slots   int,
  holding mediumtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE is_stale boolean;
  DECLARE now_us bigint DEFAULT timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6));

  INSERT INTO {schema}.queue_worker (consumer, id, name, concurrency, held, started_at, seen_at)
  VALUES (who, caller, left(label, 200), slots, holding, utc_timestamp(6), utc_timestamp(6))
  ON DUPLICATE KEY UPDATE concurrency = slots, held = holding, seen_at = utc_timestamp(6);

  SELECT count(*) INTO is_stale
  FROM {schema}.queue_declaration d
  WHERE d.consumer = who AND d.declarer = caller AND d.live_until_us NOT BETWEEN now_us - 10000000 AND now_us
  FOR UPDATE SKIP LOCKED;

  -- From here on, only its heartbeats make the worker count as running. The declaration keeps the time at which it last ran.
  IF is_stale THEN
    UPDATE {schema}.queue_declaration
    SET live_until_us = now_us
    WHERE consumer = who AND declarer = caller;
  END IF;

  DELETE FROM {schema}.queue_worker
  WHERE consumer = who AND seen_at < utc_timestamp(6) - INTERVAL 1 HOUR;
END;;

DROP PROCEDURE IF EXISTS {schema}.queue_lease_due;;
CREATE PROCEDURE {schema}.queue_lease_due(
  name         varbinary(255),
  taker        binary(16),
  slots        int,                            -- the number of handlers that the worker can start at once
  max          int,
  batch        int,                            -- the most events in one lease
  term_ms      bigint,                         -- the duration of a lease
  INOUT picked longtext CHARACTER SET utf8mb4  -- the events' keys; see queue_lease_lane()
)
MODIFIES SQL DATA
BEGIN
  DECLARE lease_id, this binary(16);
  DECLARE taken, room, size int DEFAULT 0;
  DECLARE start, bytes bigint DEFAULT 0;
  DECLARE due_from datetime(6) DEFAULT '1000-01-01';  -- the lanes before this are left for other workers
  DECLARE has_trial, trial, is_abandoned, is_last boolean DEFAULT FALSE;
  DECLARE types, late, others longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  CALL {schema}.queue_prepare_worker(name, taker, types, late);

  IF late <> '[]' AND max > 0 THEN
    CALL {schema}.queue_return(name, late, max);
  END IF;

  SELECT count(*) > 0 INTO has_trial
  FROM {schema}.queue_lease s
  WHERE s.worker = taker AND s.is_trial AND s.taken_at > utc_timestamp(6) - INTERVAL 1 MINUTE;

  WHILE taken < max AND bytes < 16777216 AND NOT is_last DO
    SET lease_id = unhex(replace(uuid(), '-', '')),
      room = batch,
      size = 0,
      trial = FALSE;

    -- Fill one lease from the lanes that have been due for longest.
    WHILE room > 0 AND NOT is_last DO
      SELECT l.lane, l.head, l.due_at, e.last_outcome <=> 'abandoned' INTO this, start, due_from, is_abandoned
      FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
      LEFT JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
      WHERE l.consumer = name AND l.due_at BETWEEN due_from AND utc_timestamp(6)
        AND NOT (has_trial AND e.last_outcome <=> 'abandoned')
        AND (others = '[]' OR json_contains(others, json_quote(e.event_type)) IS NOT TRUE)
      ORDER BY l.due_at
      LIMIT 1;

      -- A trial needs a free slot, and the worker takes nothing else until it has one.
      SET is_last = this IS NULL OR is_abandoned AND taken >= slots;

      IF NOT is_last THEN
        SET trial = is_abandoned AND size = 0;
        CALL {schema}.queue_lease_lane(name, this, start, lease_id, room, size, bytes, picked, types, late, others);
      END IF;
    END WHILE;

    IF size > 0 THEN
      INSERT INTO {schema}.queue_lease (id, consumer, events, worker, taken_at, is_trial, expires_at)
      VALUES (
        lease_id, name, size, taker, utc_timestamp(6), trial, utc_timestamp(6) + INTERVAL term_ms * 1000 MICROSECOND
      );

      SET taken = taken + 1,
        has_trial = has_trial OR trial;
    END IF;
  END WHILE;

  -- Retention runs about once per 500 events or calls, and so needs no scheduler.
  IF rand() * 500 < taken * batch + 1 THEN
    CALL {schema}.queue_expire(name);
  END IF;
END;;

DROP PROCEDURE IF EXISTS {schema}.end_lease;;
CREATE PROCEDURE {schema}.end_lease(
  lease   varchar(37) CHARACTER SET utf8mb4,
  outcome varbinary(10),
  reason  longtext CHARACTER SET utf8mb4,
  seconds double
)
MODIFIES SQL DATA
SQL SECURITY INVOKER
ending: BEGIN
  -- Without autocommit, MySQL opens a transaction for a stored function in the arguments of a CALL.
  DECLARE lease_id binary(16) DEFAULT {schema}.id_of(lease);
  DECLARE holder bigint unsigned;
  DECLARE tries int DEFAULT 0;
  DECLARE CONTINUE HANDLER FOR 1094 BEGIN END;  -- the connection ended just before the KILL

  IF (
    outcome IN ('failed', 'deferred', 'dead', 'unhandled', 'ended') AND seconds BETWEEN 0 AND 2592000
  ) IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the outcome is unknown, or seconds is not 0 to 2592000 (30 days)';
  END IF;

  -- Wait for one second before the KILL, and two more for the rollback.
  WHILE tries < 60 DO
    CALL {schema}.queue_try_end(lease_id, outcome, reason, seconds, holder);

    IF holder IS NULL THEN
      LEAVE ending;
    ELSEIF tries = 20 AND holder NOT IN (0, connection_id()) THEN
      KILL holder;
    END IF;

    DO sleep(0.05);
    SET tries = tries + 1;
  END WHILE;

  SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205,
    MESSAGE_TEXT = 'another transaction still holds the lease';
END;;

DROP PROCEDURE IF EXISTS {schema}.queue_close;;
CREATE PROCEDURE {schema}.queue_close(name varbinary(255), lease_id binary(16), verdict varbinary(9))
MODIFIES SQL DATA
BEGIN
  DECLARE this binary(16);
  DECLARE size, first_id, last_id, tries, backoff, backoff_max bigint;
  DECLARE trial boolean;
  DECLARE dead varbinary(9);
  DECLARE due datetime(6);
  DECLARE reason, listed, others mediumtext CHARACTER SET utf8mb4;

  -- A new search for each lane would pass the index entries of all those that are already released.
  DECLARE leased CURSOR FOR
    SELECT l.lane, l.head, l.last
    FROM {schema}.queue_lane l FORCE INDEX (queue_lane_lease)
    WHERE l.lease = lease_id;
  DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;

  SELECT c.attempts_max, c.backoff_ms, c.backoff_max_ms, IF(c.dead_blocks, 'dead', 'skipped'), c.event_types
  INTO tries, backoff, backoff_max, dead, listed
  FROM {schema}.queue_consumer c
  WHERE c.consumer = name;

  SELECT s.events, s.is_trial, s.retry_at, s.error INTO size, trial, due, reason
  FROM {schema}.queue_lease s
  WHERE s.id = lease_id;

  OPEN leased;
  lanes: LOOP
    FETCH leased INTO this, first_id, last_id;

    IF this IS NULL THEN
      LEAVE lanes;

    ELSEIF verdict = 'released' THEN
      -- The events stay as they are.
      BEGIN END;

    ELSEIF verdict = 'deferred' THEN
      -- The rest of the lane waits behind its first event.
      UPDATE {schema}.queue
      SET retry_at = due, error = coalesce(reason, 'the handler deferred the event'), last_outcome = NULL
      WHERE consumer = name AND lane = this AND id = first_id;

    ELSEIF verdict = 'ended' THEN
      -- Any event of the lease may have left writes, so none of them runs again without an operator.
      UPDATE {schema}.queue FORCE INDEX (PRIMARY)
      SET state = dead,
        attempts = attempts + 1,
        last_outcome = NULL,
        error = concat(
          'the handler ended its own transaction, so some of its writes may have stayed: ',
          coalesce(reason, 'the worker stopped before the handler returned'),
          '; hint: remove the commit, rollback or DDL statement, and check those writes before you retry the event'
        )
      WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND state IN ('new', 'suspect');

    ELSEIF size > 1 OR verdict = 'abandoned' AND NOT trial THEN
      -- It is unknown which event caused the failure, so no attempt is used. Each event runs alone next time.
      UPDATE {schema}.queue FORCE INDEX (PRIMARY)
      SET state = 'suspect', last_outcome = IF(size = 1, verdict, NULL)
      WHERE consumer = name AND lane = this AND id BETWEEN first_id AND last_id AND state IN ('new', 'suspect');

    ELSEIF verdict = 'unhandled' AND listed IS NOT NULL THEN
      CALL {schema}.queue_advance(name, this);
      CALL {schema}.queue_pass_over(name, this, first_id, coalesce(reason, 'no handler'), others);
      ITERATE lanes;

    ELSE
      -- The event failed alone, and uses an attempt. MySQL assigns from left to right, so `attempts` must come last.
      UPDATE {schema}.queue
      SET error = coalesce(reason, 'the worker neither completed nor failed the event, and may have crashed'),
        retry_at = utc_timestamp(6)
          + INTERVAL round(least(backoff * pow(2, least(attempts, 40)), backoff_max)) * 1000 MICROSECOND,
        state = IF(verdict <> 'dead' AND attempts + 1 < tries, 'suspect', dead),
        last_outcome = IF(verdict = 'abandoned', verdict, NULL),
        attempts = attempts + 1
      WHERE consumer = name AND lane = this AND id = first_id;

      CALL {schema}.queue_count(name, 1, 0);
    END IF;

    CALL {schema}.queue_advance(name, this);
  END LOOP;
  CLOSE leased;

  IF verdict = 'ended' THEN
    CALL {schema}.queue_count(name, 1, 0);
  END IF;

  DELETE FROM {schema}.queue_lease
  WHERE id = lease_id;
END;;

DROP PROCEDURE IF EXISTS {schema}.queue_settle;;
CREATE PROCEDURE {schema}.queue_settle(name varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE types, late longtext CHARACTER SET utf8mb4;

  CALL {schema}.queue_sweep(name, NULL, '{}');
  CALL {schema}.queue_prepare_worker(name, NULL, types, late);
  CALL {schema}.queue_return(name, late, 100);
END;;

DROP PROCEDURE IF EXISTS {schema}.dispatch_leases;;
CREATE PROCEDURE {schema}.dispatch_leases(
  consumer    varchar(256) CHARACTER SET utf8mb4,
  worker      varchar(37) CHARACTER SET utf8mb4,
  name        text CHARACTER SET utf8mb4,
  concurrency int,
  held        mediumtext CHARACTER SET utf8mb4,
  max         int,
  batch       int,
  report      mediumtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE who varbinary(1024) DEFAULT consumer;
  DECLARE caller binary(16) DEFAULT {schema}.id_of(worker);
  DECLARE picked longtext CHARACTER SET utf8mb4 DEFAULT '';
  DECLARE lost, summary mediumtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE types, late, notices longtext CHARACTER SET utf8mb4;
  DECLARE term_ms bigint;
  DECLARE paused, refuses, is_fresh, revised, is_time, must_warn, may_end, drained boolean DEFAULT FALSE;

  IF (
    max BETWEEN 0 AND 10000 AND batch BETWEEN 1 AND 10000 AND concurrency >= 1
    AND json_valid(held) AND json_valid(report)
  ) IS NOT TRUE THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'max must be 0 to 10000, batch 1 to 10000, concurrency at least 1, and held and report JSON objects';
  END IF;

  CALL {schema}.queue_begin();
  BEGIN
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    CALL {schema}.queue_lock(who);
    CALL {schema}.queue_finish(caller, json_extract(report, '$.done'));

    SELECT c.lease_ms, c.is_paused, c.refuses_commit OR json_contains(report, '{"strict": true}'),
      w.seen_at > utc_timestamp(6) - INTERVAL 900000 MICROSECOND,
      w.id IS NULL OR w.revision <> c.revision,
      to_seconds(w.seen_at) DIV 5 < to_seconds(utc_timestamp(6)) DIV 5
    INTO term_ms, paused, refuses, is_fresh, revised, is_time
    FROM {schema}.queue_consumer c
    LEFT JOIN {schema}.queue_worker w ON w.consumer = c.consumer AND w.id = caller
    WHERE c.consumer = who;

    -- A worker that ends when the queue is empty would never have run for five minutes.
    IF is_fresh IS NULL AND NOT json_contains(report, '{"until_empty": true}') THEN
      CALL {schema}.queue_skip_downtime(who);
    END IF;

    -- A busy worker calls many times a second. About one call per second stores a heartbeat and compares `held`.
    IF max > 0 AND is_fresh THEN
      CALL {schema}.queue_sweep(who, NULL, '{}');
    ELSE
      CALL {schema}.queue_heartbeat(who, caller, name, concurrency, held);
      CALL {schema}.queue_sweep(who, caller, held);
    END IF;

    IF NOT paused THEN
      CALL {schema}.queue_lease_due(who, caller, concurrency - json_length(held), max, batch, term_ms, picked);
    END IF;

    -- A change to the declarations can make events return in this call, and its reply must say so.
    SET must_warn = revised OR is_time AND NOT is_fresh,
      may_end = json_contains(report, '{"until_empty": true}') AND picked = '' AND json_length(held) = 0;

    IF must_warn OR may_end THEN
      CALL {schema}.queue_prepare_worker(who, caller, types, late);
    END IF;

    COMMIT;

    CALL {schema}.queue_find_lost(json_extract(report, '$.with_transaction'), TRUE, lost);
    CALL {schema}.queue_find_lost(json_extract(report, '$.without_transaction'), FALSE, lost);

    -- The reply has its own transaction, because a slow client must not hold the lock.
    CALL {schema}.queue_begin();

    IF must_warn THEN
      CALL {schema}.queue_warnings(who, types, late, notices);
      CALL {schema}.queue_mistakes(who, caller, is_fresh IS NULL, notices);
    END IF;

    IF may_end THEN
      SELECT paused
        OR late = '[]'
        AND (
          SELECT l.due_at <= utc_timestamp(6) + INTERVAL 100000 MICROSECOND
          FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
          WHERE l.consumer = who AND l.due_at IS NOT NULL
          ORDER BY l.due_at
          LIMIT 1
        ) IS NOT TRUE
        AND NOT EXISTS (
          SELECT 1
          FROM {schema}.queue_lease s
          WHERE s.consumer = who
            AND (
              s.state <> 'open'
              OR s.outcome IS NOT NULL
              OR s.is_overdue AND s.started_by IS NULL AND s.expires_at > utc_timestamp(6)
            )
        )
      INTO drained;
    END IF;

    -- The stored heartbeat can be 900 ms older than this call.
    SET summary = concat(
      '{"lost": ', lost,
      ', "is_drained": ', IF(drained, 'true', 'false'),
      ', "lease_ms": ', greatest(term_ms, 3000) - 900,
      coalesce(concat(', "warnings": ', notices), ''), '}'
    );

    SELECT IF(p.n = 1, NULL, {schema}.queue_uuid(s.id)) AS lease,
      IF(p.n = 1, NULL, {schema}.queue_uuid(e.event_id)) AS event_id,
      e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
      e.content_type, e.headers, e.payload, e.topic, e.attempts, e.received_at,
      refuses AS refuses_commit,
      IF(p.n = 1, summary, NULL) AS status
    FROM JSON_TABLE(
      concat('[["", 0]', picked, ']'),
      '$[*]' COLUMNS (n FOR ORDINALITY, lane char(32) PATH '$[0]', id bigint PATH '$[1]')
    ) p
    LEFT JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = who AND e.lane = unhex(p.lane) AND e.id = p.id
    LEFT JOIN {schema}.queue_lane l FORCE INDEX (PRIMARY) ON l.consumer = who AND l.lane = e.lane
    LEFT JOIN {schema}.queue_lease s ON s.id = l.lease AND s.worker = caller
    WHERE p.n = 1 OR s.id IS NOT NULL
    ORDER BY p.n;

    COMMIT;
  END;
END;;

DROP PROCEDURE IF EXISTS {schema}.queue_lease_run;;
CREATE PROCEDURE {schema}.queue_lease_run(
  name         varbinary(255),
  this         binary(16),
  start        bigint,
  lease_id     binary(16),
  INOUT room   int,
  INOUT size   int,
  INOUT bytes  bigint,
  INOUT picked longtext CHARACTER SET utf8mb4
)
MODIFIES SQL DATA
BEGIN
  DECLARE types, late, others longtext CHARACTER SET utf8mb4 DEFAULT '[]';

  CALL {schema}.queue_prepare_worker(name, NULL, types, late);
  CALL {schema}.queue_lease_lane(name, this, start, lease_id, room, size, bytes, picked, types, late, others);

  -- take() would choose this lane again.
  IF others <> '[]' THEN
    CALL {schema}.queue_advance(name, this);
    SET room = 0;
  END IF;
END;;

DELIMITER ;

-- On MariaDB, the earlier declare_consumer() stored false whenever the options lacked the key. Restore the default where
-- such a call was made, and for a removed consumer, whose declarations are gone. Keep false where a declaration asks for
-- it. Of a consumer's files, only the latest counts.
UPDATE {schema}.queue_consumer c
SET c.dead_blocks = TRUE, c.revision = c.revision + 1
WHERE locate('MariaDB', version())
  AND NOT c.dead_blocks
  AND (
    c.is_subscribed IS FALSE AND c.revision > 0
    OR EXISTS (
      SELECT 1
      FROM {schema}.queue_declaration d
      WHERE d.consumer = c.consumer
        AND d.kind IN ('worker', 'sql')
        AND NOT json_contains_path(d.options, 'one', '$.dead_blocks')
    )
  )
  AND NOT EXISTS (
    SELECT 1
    FROM {schema}.queue_declaration d
    LEFT JOIN {schema}.queue_declaration later
      ON later.consumer = d.consumer AND d.kind = 'file' AND later.kind = 'file' AND later.declared_us > d.declared_us
    WHERE d.consumer = c.consumer
      AND later.consumer IS NULL
      AND json_contains(d.options, '{"dead_blocks": false}')
  );
