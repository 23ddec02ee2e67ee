-- Idempotent requests on MySQL and MariaDB. A request takes effect once, and a client that repeats it
-- gets the stored response, which is called its receipt.
--
-- A service calls begin_request() first in the request's transaction, and finish_request() last. The effect and the
-- receipt commit together, and after a rollback the key is free again. Call the functions with SELECT, because DO
-- suppresses their errors.
--
-- inbox.sql explains why functions that write are declared READS SQL DATA, and why parameters are wider than columns.

-- One receipt per request. A key is unique only within its operation and tenant.
CREATE TABLE {schema}.request (
  request_key  varbinary(1000) NOT NULL,        -- the client's Idempotency-Key
  operation    varbinary(255)  NOT NULL,
  tenant       varbinary(255)  NOT NULL,        -- the key's owner; empty if the service has only one tenant
  request_hash varbinary(255)  NOT NULL,        -- detects a key that is reused for a different request
  response     longtext CHARACTER SET utf8mb4,  -- stored byte for byte
  created_at   datetime        NOT NULL,        -- UTC

  PRIMARY KEY (request_key, operation, tenant),
  KEY created_at (created_at)
) ENGINE = InnoDB;

-- The numbers 0 to 65535, whose rows serve as locks. Requests with the same key wait for each other here. If they
-- waited for the uncommitted receipt instead, its rollback would leave them in a deadlock.
CREATE TABLE {schema}.request_gate (
  number smallint unsigned NOT NULL PRIMARY KEY
) ENGINE = InnoDB;

INSERT INTO {schema}.request_gate
WITH RECURSIVE four (n) AS (
  SELECT 0
  UNION ALL
  SELECT n + 1
  FROM four
  WHERE n < 15
)
SELECT a.n + 16 * b.n + 256 * c.n + 4096 * d.n
FROM four a, four b, four c, four d;

DELIMITER ;;

-- The minimum number of days for which a receipt is kept. It must outlast every client's retries. Replace this
-- function to change it.
CREATE FUNCTION {schema}.request_retention()
RETURNS int
DETERMINISTIC NO SQL
RETURN 7;;

-- Returns null for a new request, which the caller then performs in this transaction. Returns the stored response for
-- a repeated one. It waits while another transaction with the same key is open.
--
-- Roll back after any error. Two errors concern the client:
--
--   1205   The wait exceeded innodb_lock_wait_timeout, so the request is still in progress. Respond with 409.
--   PB006  The key was used for a different request. Respond with 422.
CREATE FUNCTION {schema}.begin_request(
  operation    varchar(256) CHARACTER SET utf8mb4,
  request_key  varchar(1001) CHARACTER SET utf8mb4,
  request_hash varchar(256) CHARACTER SET utf8mb4,
  tenant       varchar(256) CHARACTER SET utf8mb4
)
RETURNS longtext CHARACTER SET utf8mb4
NOT DETERMINISTIC READS SQL DATA
BEGIN
  DECLARE known varbinary(255);
  DECLARE answer longtext CHARACTER SET utf8mb4;
  DECLARE gate int;

  -- A repeated request continues here, after the INSERT below has failed with a duplicate key.
  DECLARE EXIT HANDLER FOR 1062
  BEGIN
    SELECT r.request_hash, r.response INTO known, answer
    FROM {schema}.request r
    WHERE r.request_key = request_key AND r.operation = operation AND r.tenant = tenant
    FOR UPDATE;

    IF known <> request_hash THEN
      SIGNAL SQLSTATE 'PB006' SET MYSQL_ERRNO = 30006,
        MESSAGE_TEXT = 'this key was used for another request: a client makes a new key for each new one';
    ELSEIF answer IS NULL THEN
      SIGNAL SQLSTATE 'PB007' SET MYSQL_ERRNO = 30007,
        MESSAGE_TEXT =
          'this request was committed without an answer: call begin_request() and finish_request() in one transaction';
    END IF;

    RETURN answer;
  END;

  IF coalesce(request_key, '') = '' THEN
    SIGNAL SQLSTATE 'PB007' SET MYSQL_ERRNO = 30007,
      MESSAGE_TEXT =
        'the request has no key: a client makes one for each thing it wants done, and sends it with each try';
  END IF;

  SELECT number INTO gate
  FROM {schema}.request_gate
  WHERE number = crc32(concat_ws('\n', request_key, operation, tenant)) & 65535
  FOR UPDATE;

  INSERT INTO {schema}.request (request_key, operation, tenant, request_hash, created_at)
  VALUES (request_key, operation, tenant, request_hash, utc_timestamp());

  RETURN NULL;
END;;

-- Stores the response that a repetition of the request will get.
CREATE FUNCTION {schema}.finish_request(
  operation   varchar(256) CHARACTER SET utf8mb4,
  request_key varchar(1001) CHARACTER SET utf8mb4,
  response    longtext CHARACTER SET utf8mb4,
  tenant      varchar(256) CHARACTER SET utf8mb4
)
RETURNS boolean
NOT DETERMINISTIC READS SQL DATA
BEGIN
  UPDATE {schema}.request r
  SET r.response = response
  WHERE r.request_key = request_key AND r.operation = operation AND r.tenant = tenant AND r.response IS NULL;

  IF response IS NULL OR row_count() = 0 THEN
    SIGNAL SQLSTATE 'PB007' SET MYSQL_ERRNO = 30007,
      MESSAGE_TEXT = 'this request was not begun, or has its answer, or the answer is null';
  END IF;

  RETURN TRUE;
END;;

-- Deletes the receipts that are older than the retention, in small batches.
CREATE PROCEDURE {schema}.request_expire()
MODIFIES SQL DATA
REPEAT
  DELETE FROM {schema}.request
  WHERE created_at < utc_timestamp() - INTERVAL {schema}.request_retention() DAY
  LIMIT 1000;
UNTIL row_count() < 1000 END REPEAT;;

DELIMITER ;

-- This needs event_scheduler = ON, which is the default on MySQL but not on MariaDB. A relay or a receiver also
-- calls the procedure. With neither, call it once a day, outside a transaction.
CREATE EVENT {schema}.request_expire
ON SCHEDULE EVERY 1 HOUR
DO CALL {schema}.request_expire();
