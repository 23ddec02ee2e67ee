-- The protocol for workers in plain SQL. The libraries use dispatch_leases(), and both kinds of worker can share a consumer.
--
--   CALL take(consumer, max)                          outside a transaction; selects events and their lease
--   BEGIN; SELECT complete(lease); handler; COMMIT    at any isolation level
--   SELECT fail(lease, error) or defer(lease, ..)     after a rollback; or pause_consumer(), in pauses.sql
--
-- inbox.sql explains why functions that write are declared READS SQL DATA.

DELIMITER ;;

-- Converts a stored UUID to text. It is the inverse of id_of().
CREATE FUNCTION {schema}.queue_uuid(id binary(16))
RETURNS char(36) CHARACTER SET utf8mb4
DETERMINISTIC NO SQL
RETURN insert(insert(insert(insert(lower(hex(id)), 9, 0, '-'), 14, 0, '-'), 19, 0, '-'), 24, 0, '-');;

-- Adds the next events of a lane to a lease, or passes over its first event if the worker does not get that type. It
-- needs the consumer's lock.
--
-- Each event appends a comma and the JSON array [lane, id] to `picked`. The caller selects the events by these keys,
-- because a join on a range of ids would read the whole lane.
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
  DECLARE is_passed, repeats, first_repeats boolean;
  DECLARE run CURSOR FOR
    SELECT e.id, e.state, e.is_repeat, coalesce(length(e.payload), 0),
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
    FETCH run INTO event_id, event_state, repeats, event_bytes, is_passed;

    -- A worker ends a list wherever repeats and first deliveries meet, so a lane adds only one kind to a lease.
    IF event_state IS NULL OR event_state = 'dead' OR is_passed OR repeats <> first_repeats THEN
      LEAVE events;
    ELSEIF size > 0 AND (event_state = 'suspect' OR bytes + event_bytes > 16777216) THEN
      -- A suspect event runs alone, and only a lease's first event may take the payloads beyond 16 MiB.
      SET room = 0;
    ELSE
      SET first_id = coalesce(first_id, event_id),
        first_repeats = repeats,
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
    SET state = 'leased', head = first_id, last = last_id, lease = lease_id, due_at = NULL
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

-- queue_lease_lane() for take(), which cannot be replaced while workers call it.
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
leasing: BEGIN
  DECLARE types, late, others longtext CHARACTER SET utf8mb4 DEFAULT '[]';
  DECLARE own_rate varbinary(16);
  DECLARE size_before int DEFAULT size;
  DECLARE allowed int;
  DECLARE from_us bigint;
  DECLARE interval_us double;

  CALL {schema}.queue_prepare_worker(name, NULL, types, late);

  IF late IS NULL THEN
    SET room = 0;
    LEAVE leasing;
  END IF;

  SELECT c.rate INTO own_rate
  FROM {schema}.queue_consumer c
  WHERE c.consumer = name;

  IF own_rate IS NOT NULL THEN
    CALL {schema}.queue_allowance(name, own_rate, allowed, from_us, interval_us);
    SET room = least(room, allowed);
  END IF;

  CALL {schema}.queue_lease_lane(name, this, start, lease_id, room, size, bytes, picked, types, late, others);

  IF own_rate IS NOT NULL THEN
    CALL {schema}.queue_spend(name, size - size_before, from_us, interval_us);
  END IF;

  -- take() would choose this lane again.
  IF others <> '[]' THEN
    CALL {schema}.queue_advance(name, this);
    SET room = 0;
  END IF;
END;;

-- Leases up to `max` events, from the lanes that have been due for longest. Apply them in the order returned, in one
-- transaction.
CREATE PROCEDURE {schema}.take(consumer varchar(256) CHARACTER SET utf8mb4, max int)
MODIFIES SQL DATA
BEGIN
  DECLARE name varbinary(1024) DEFAULT consumer;
  DECLARE lease_id binary(16) DEFAULT unhex(replace(uuid(), '-', ''));
  DECLARE room int DEFAULT max;
  DECLARE size int DEFAULT 0;
  DECLARE bytes bigint DEFAULT 0;
  DECLARE picked longtext CHARACTER SET utf8mb4 DEFAULT '';
  DECLARE this binary(16);
  DECLARE start, patience bigint;
  DECLARE paused boolean;

  -- SET TRANSACTION raises this error inside a transaction, where START TRANSACTION would commit the caller's work.
  DECLARE EXIT HANDLER FOR 1568
    SIGNAL SQLSTATE 'PB010' SET MYSQL_ERRNO = 30010,
      MESSAGE_TEXT = 'take() needs a transaction of its own; hint: commit or roll back first';

  IF coalesce(max NOT BETWEEN 1 AND 10000, TRUE) THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'max must be 1 to 10000';
  END IF;

  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  START TRANSACTION;
  BEGIN
    DECLARE CONTINUE HANDLER FOR NOT FOUND SET this = NULL;
    DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END;

    -- Take the consumer's lock. The value only shows that the row exists.
    SELECT r.last_id INTO start
    FROM {schema}.queue_receiver r
    WHERE r.consumer = name
    FOR UPDATE;

    SELECT c.lease_ms, c.is_paused INTO patience, paused
    FROM {schema}.queue_consumer c
    WHERE c.consumer = name;

    IF start IS NULL OR patience IS NULL THEN
      SIGNAL SQLSTATE 'PB011' SET MYSQL_ERRNO = 30011,
        MESSAGE_TEXT =
          'there is no such consumer; hint: use the name of a table [receive.NAME], and run `postbox migrate`';
    END IF;

    CALL {schema}.queue_settle(name);

    lanes: WHILE room > 0 AND NOT paused DO
      SELECT l.lane, l.head INTO this, start
      FROM {schema}.queue_lane l FORCE INDEX (queue_lane_due)
      WHERE l.consumer = name AND l.due_at <= utc_timestamp(6)
      ORDER BY l.due_at
      LIMIT 1;

      IF this IS NULL THEN
        LEAVE lanes;
      END IF;

      CALL {schema}.queue_lease_run(name, this, start, lease_id, room, size, bytes, picked);
    END WHILE;

    -- Retention runs about once per 500 events or calls, and so needs no scheduler.
    IF rand() * 500 < size + 1 THEN
      CALL {schema}.queue_expire(name);
    END IF;

    IF size > 0 THEN
      INSERT INTO {schema}.queue_lease (id, consumer, events, expires_at)
      VALUES (lease_id, name, size, utc_timestamp(6) + INTERVAL patience * 1000 MICROSECOND);
    END IF;

    COMMIT;

    -- The reply has its own transaction: a slow client must not hold the lock, and a session without autocommit must
    -- not be left in a transaction.
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    START TRANSACTION;

    SELECT {schema}.queue_uuid(lease_id) AS lease,
      {schema}.queue_uuid(e.event_id) AS event_id,
      e.event_type, e.aggregate_type, e.aggregate_id, e.aggregate_seq, e.schema_version,
      e.content_type, e.headers, e.payload, e.topic, e.attempts, e.received_at
    FROM JSON_TABLE(
      concat('[', substr(picked, 2), ']'),
      '$[*]' COLUMNS (n FOR ORDINALITY, lane char(32) PATH '$[0]', id bigint PATH '$[1]')
    ) p
    STRAIGHT_JOIN {schema}.queue e FORCE INDEX (PRIMARY) ON e.consumer = name AND e.lane = unhex(p.lane) AND e.id = p.id
    ORDER BY p.n;

    COMMIT;
  END;
END;;

-- Call this first in the handler's transaction, and roll back if it raises an error. The lease's events count as
-- applied if that transaction commits. Its row lock keeps the lease for as long as the handler runs.
CREATE FUNCTION {schema}.complete(lease varchar(37) CHARACTER SET utf8mb4)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT {schema}.id_of(lease);

  UPDATE {schema}.queue_lease
  SET state = 'done', ended_at = utc_timestamp(6)
  WHERE id = lease_id AND state = 'open';

  IF row_count() <> 1 THEN
    SIGNAL SQLSTATE 'PB009' SET MYSQL_ERRNO = 30009,
      MESSAGE_TEXT =
        'the lease has ended; hint: roll back, and call complete() once for each lease, first in the transaction';
  END IF;

  RETURN TRUE;
END;;

-- Reports the handler's failure. Call this after the rollback. Returns false if the lease had already ended, perhaps
-- because a commit that seemed to fail succeeded.
CREATE FUNCTION {schema}.fail(lease varchar(37) CHARACTER SET utf8mb4, error longtext CHARACTER SET utf8mb4)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT {schema}.id_of(lease);

  UPDATE {schema}.queue_lease s
  SET s.state = 'failed', s.error = left(coalesce(error, 'the handler failed'), 4000)
  WHERE s.id = lease_id AND s.state = 'open';

  RETURN row_count() = 1;
END;;

-- Like fail(), but uses no attempt. The events are due again after `seconds`.
CREATE FUNCTION {schema}.defer(
  lease   varchar(37) CHARACTER SET utf8mb4,
  seconds double,
  reason  longtext CHARACTER SET utf8mb4
)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE lease_id binary(16) DEFAULT {schema}.id_of(lease);

  IF coalesce(seconds NOT BETWEEN 0 AND 2592000, TRUE) THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'seconds must be 0 to 2592000 (30 days)';
  END IF;

  UPDATE {schema}.queue_lease s
  SET s.state = 'deferred',
    s.retry_at = utc_timestamp(6) + INTERVAL round(seconds * 1000000) MICROSECOND,
    s.error = left(reason, 4000)
  WHERE s.id = lease_id AND s.state = 'open';

  RETURN row_count() = 1;
END;;

DELIMITER ;
