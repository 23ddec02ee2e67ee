-- A consumer's lists of types and topics: what its declarations add up to, and how an operator replaces the result.

-- Whether a declaration asks for all types, with and without the replaced ones. A configuration without a list does, unless a
-- worker or SQL has one. It is a view, so that relays and commands can read the answer too.
CREATE SQL SECURITY INVOKER VIEW {schema}.queue_wanted AS
SELECT d.consumer, counted.with_replaced, (
  max(json_contains(d.options, '{"event_types": null}'))
  OR max(d.kind IN ('file', 'option') AND NOT json_contains_path(d.options, 'one', '$.event_types'))
    AND NOT max(d.kind IN ('worker', 'sql') AND json_contains_path(d.options, 'one', '$.event_types'))
) IS TRUE AS wants_all
FROM {schema}.queue_declaration d
JOIN (SELECT TRUE AS with_replaced UNION ALL SELECT FALSE) counted ON counted.with_replaced OR d.replaced_us IS NULL
GROUP BY d.consumer, counted.with_replaced;

DELIMITER ;;

-- Adds those of `items` to the JSON array `list` that it lacks and that `allowed` has, unless that is null.
--
-- MariaDB compares strings with their escapes, so each name in `list` and `allowed` is spelled as json_quote() spells it.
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

-- Reads the view queue_wanted.
CREATE PROCEDURE {schema}.queue_wants_all(who varbinary(255), counts_replaced boolean, OUT wants_all boolean)
READS SQL DATA
SELECT count(*) > 0 INTO wants_all
FROM {schema}.queue_wanted w
WHERE w.consumer = who AND w.with_replaced = counts_replaced AND w.wants_all;;

-- Whether a consumer must never ignore this type. An empty list stands for all types, whose events wait for a handler
-- instead of failing. An event without a type is wanted, because the receiver may have looked in the wrong field.
CREATE PROCEDURE {schema}.queue_wants(who varbinary(255), type longtext CHARACTER SET utf8mb4, OUT is_wanted boolean)
READS SQL DATA
BEGIN
  SELECT count(*) > 0 INTO is_wanted
  FROM {schema}.queue_consumer c
  WHERE c.consumer = who
    AND (length(type) = 0 OR coalesce(c.event_types, '[]') = '[]' OR json_contains(c.event_types, json_quote(type)));

  IF NOT is_wanted THEN
    CALL {schema}.queue_wants_all(who, TRUE, is_wanted);
  END IF;
END;;

-- The types that a worker gets, as a JSON array, or null for all that are queued. `caller` is null for take().
--
-- A worker that has declared its types gets those. Any other may rely on a file or on SQL to choose its events. So it
-- gets neither a type that those have stopped listing, nor one that is only queued for a declaring worker's next start.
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
    WHERE d.consumer = who AND (d.kind = 'worker' OR d.replaced_us IS NULL);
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
  WHERE d.consumer = who;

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

-- Removes all names but those in `kept` from the list at `path` in each of a consumer's declarations. If those then give
-- exactly that list, it also removes the path from the JSON object `missing`.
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
    WHERE d.consumer = who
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

-- Replaces a consumer's types, its topics or both, whoever has declared them. `given` is a JSON object with
-- `event_types` and `topics`, as in declare_consumer(). A process that starts later adds its own again.
--
-- It joins the caller's transaction. Without one, repeat a call that was interrupted.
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
    WHERE d.consumer = who AND d.kind = 'file' AND d.replaced_us IS NULL;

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
    -- The kept events of new types stay.
    UPDATE {schema}.queue e FORCE INDEX (queue_state)
    SET e.state = 'discarded', e.reason = 'type_removed', e.error = 'its type was removed from the consumer',
      e.discarded_by = NULL
    WHERE e.consumer = who AND e.state = 'aside' AND e.reason = 'no_handler'
      AND NOT json_contains(types, json_quote(e.event_type));
    SET discarded = row_count();

    DELETE FROM {schema}.queue_unhandled
    WHERE consumer = who AND inherit_through IS NULL
      AND NOT json_contains(types, json_quote(CONVERT(event_type USING utf8mb4)))
      AND NOT EXISTS (
        SELECT 1
        FROM {schema}.queue e FORCE INDEX (queue_state)
        WHERE e.consumer = who AND e.state = 'aside' AND CAST(e.event_type AS binary) = queue_unhandled.event_type);
  END IF;

  INSERT INTO {schema}.queue_operation (at, verb, consumer, selection, events, who)
  VALUES (utc_timestamp(6), 'set', who, given, discarded, user());
END;;

DELIMITER ;
