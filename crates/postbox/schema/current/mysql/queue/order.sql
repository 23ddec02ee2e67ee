-- A consumer with the order `none` has each event in a lane of its own, so that nothing waits behind a failed or dead event.
-- The event remembers its aggregate's lane, to which it goes back if the consumer returns to order.

DELIMITER ;;

-- Stores the order that the declarations ask for. The last file decides, then SQL, and then the latest worker.
CREATE PROCEDURE {schema}.queue_choose_order(who varbinary(255))
MODIFIES SQL DATA
BEGIN
  DECLARE chosen, source varbinary(16);
  DECLARE place int DEFAULT 1;
  DECLARE CONTINUE HANDLER FOR NOT FOUND BEGIN END;

  -- A file's sequence order is among the keys that only a relay reads.
  WHILE chosen IS NULL AND place <= 3 DO
    SET source = elt(place, 'file', 'sql', 'worker'),
      place = place + 1;

    SELECT coalesce(nullif(json_value(d.options, '$.order'), 'null'), nullif(json_value(d.options, '$.relay.order'), 'arrival'))
    INTO chosen
    FROM {schema}.queue_declaration d
    WHERE d.consumer = who AND d.kind = source AND (d.kind <> 'sql' OR json_contains_path(d.options, 'one', '$.order'))
    ORDER BY d.declared_us DESC
    LIMIT 1;
  END WHILE;

  UPDATE {schema}.queue_consumer
  SET is_ordered = NOT is_ordered, regroup_from = unhex(repeat('0', 32))
  WHERE consumer = who AND is_ordered = (chosen <=> 'none');
END;;

-- Moves up to 500 events from the lane `next_lane` on into the lanes that the order requires, unless a handler is running.
-- `next_lane` becomes the lane at which to go on, or null after the last. It needs the consumer's lock.
CREATE PROCEDURE {schema}.queue_regroup(who varbinary(255), ordered boolean, INOUT next_lane binary(16))
MODIFIES SQL DATA
regrouping: BEGIN
  DECLARE this, target binary(16);
  DECLARE place bigint;
  DECLARE is_in_lane, is_leased boolean;
  DECLARE room int DEFAULT 500;
  DECLARE page CURSOR FOR
    SELECT e.lane, e.id, IF(ordered, e.aggregate_lane, e.event_id), e.state IN ('new', 'suspect', 'dead')
    FROM {schema}.queue e FORCE INDEX (PRIMARY)
    WHERE e.consumer = who AND e.lane >= next_lane
      AND IF(ordered, e.aggregate_lane IS NOT NULL, e.lane <> e.event_id AND e.state <> 'early')
    ORDER BY e.lane, e.id
    LIMIT room;
  DECLARE EXIT HANDLER FOR NOT FOUND SET next_lane = NULL;

  SELECT count(*) > 0 INTO is_leased
  FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
  WHERE l.consumer = who AND l.due_at IS NULL;

  OPEN page;
  WHILE room > 0 DO
    FETCH page INTO this, place, target, is_in_lane;

    IF is_leased THEN
      LEAVE regrouping;
    END IF;

    -- Without order, no event is late.
    UPDATE {schema}.queue
    SET lane = target,
      aggregate_lane = IF(ordered, NULL, this),
      last_outcome = IF(state = 'aside', nullif(last_outcome, 'overtaken'), last_outcome)
    WHERE consumer = who AND lane = this AND id = place;

    IF is_in_lane THEN
      INSERT INTO {schema}.queue_lane (consumer, lane, head, due_at)
      VALUES (who, target, place, utc_timestamp(6))
      ON DUPLICATE KEY UPDATE head = least(head, place);

      CALL {schema}.queue_advance(who, target);
      CALL {schema}.queue_advance(who, this);
    END IF;

    SET next_lane = this,
      room = room - 1;
  END WHILE;
END;;

DELIMITER ;
