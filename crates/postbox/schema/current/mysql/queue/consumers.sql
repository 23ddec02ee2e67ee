-- Subscriptions, and the transaction and lock in which a consumer's queue changes.
--
-- The stream `main` delivers to every subscribed consumer, if its sink is the queue or it has none.

DELIMITER ;;

-- Subscribes a consumer. A new consumer gets the default policy, and an existing one keeps its own.
CREATE PROCEDURE {schema}.subscribe(name text CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE who blob DEFAULT name;

  -- `main` is the name of the stream, and commands take either kind of name.
  IF who IS NULL
    OR length(who) NOT BETWEEN 1 AND 100
    OR name REGEXP '^[[:space:]]|[[:space:]]$|[[:cntrl:]]'
    OR who = 'main'
  THEN
    SIGNAL SQLSTATE 'PB012' SET MYSQL_ERRNO = 30012,
      MESSAGE_TEXT = 'the consumer must be a name of 1 to 100 bytes other than main, without spaces around it';
  END IF;

  -- The lower ids are for inherited events.
  INSERT INTO {schema}.queue_receiver (consumer, last_id)
  VALUES (who, 100000000000)
  ON DUPLICATE KEY UPDATE consumer = consumer;

  INSERT INTO {schema}.queue_consumer
    (consumer, attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks, recognition, is_subscribed, is_new)
  VALUES (who, 300, 1000, 300000, 5000, TRUE, 'whole', TRUE, TRUE)
  ON DUPLICATE KEY UPDATE is_subscribed = TRUE;
END;;

-- Ends a subscription. The consumer keeps the events that it has already received.
CREATE PROCEDURE {schema}.unsubscribe(name text CHARACTER SET utf8mb4)
MODIFIES SQL DATA
BEGIN
  DECLARE who blob DEFAULT name;

  IF NOT EXISTS (
    SELECT 1
    FROM {schema}.queue_consumer c
    WHERE c.consumer = who
  ) THEN
    SIGNAL SQLSTATE 'PB011' SET MYSQL_ERRNO = 30011,
      MESSAGE_TEXT = 'there is no such consumer; hint: `postbox status` lists the consumers';
  END IF;

  UPDATE {schema}.queue_consumer c
  SET c.is_subscribed = FALSE
  WHERE c.consumer = who AND c.is_subscribed;
END;;

-- Begins a transaction at READ COMMITTED. Its scans lock no gaps, and see what the lock's previous holder wrote.
CREATE PROCEDURE {schema}.queue_begin()
MODIFIES SQL DATA
BEGIN
  -- SET TRANSACTION raises this error inside a transaction, where START TRANSACTION would commit the caller's work.
  DECLARE EXIT HANDLER FOR 1568
    SIGNAL SQLSTATE 'PB010' SET MYSQL_ERRNO = 30010,
      MESSAGE_TEXT = 'this procedure needs a transaction of its own; hint: commit or roll back first';

  SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
  START TRANSACTION;
END;;

-- Takes the consumer's lock, which guards its events and lanes until the transaction ends.
CREATE PROCEDURE {schema}.queue_lock(name varbinary(1024))
MODIFIES SQL DATA
BEGIN
  DECLARE locked int;

  SELECT count(*) INTO locked
  FROM {schema}.queue_receiver r
  WHERE r.consumer = name
  FOR UPDATE;

  IF locked = 0 THEN
    SIGNAL SQLSTATE 'PB011' SET MYSQL_ERRNO = 30011,
      MESSAGE_TEXT =
        'there is no such consumer; hint: use the name of a table [receive.NAME], and run `postbox migrate`';
  END IF;
END;;

DELIMITER ;
