-- Idempotent requests. A client that repeats a request gets the stored response, and the effect happens once.
--
--   BEGIN; begin_request(..); the effect; finish_request(..); COMMIT
--
-- The effect, its events, its audit entry and the receipt commit together. After a rollback, the key is free again.
-- Nothing depends on search_path.

-- The minimum time for which a response is kept. It must exceed the time for which any client retries. Replace this
-- function to change it.
CREATE FUNCTION {schema}.request_retention()
RETURNS interval
LANGUAGE sql STABLE PARALLEL SAFE
RETURN interval '7 days';

-- One receipt per request. Each operation and each tenant has its own keys.
CREATE TABLE {schema}.request (
  operation    text        NOT NULL,
  tenant       text        NOT NULL,             -- empty if the service has only one tenant
  key          text        NOT NULL,             -- the client's Idempotency-Key
  request_hash text        NOT NULL,             -- detects a key that is reused for a different request
  response     json,                             -- stored byte for byte
  created_at   timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (key, operation, tenant)
) WITH (fillfactor = 80);

CREATE INDEX request_created_at ON {schema}.request (created_at);

-- Rejects the commit of a receipt without a response. Such a receipt would tell every retry that the work was done,
-- even if only begin_request() had committed.
CREATE FUNCTION {schema}.request_is_answered()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
BEGIN
  IF EXISTS (
    SELECT
    FROM {schema}.request r
    WHERE r.key = NEW.key AND r.operation = NEW.operation AND r.tenant = NEW.tenant AND r.response IS NULL)
  THEN
    RAISE EXCEPTION 'request % of operation % has no answer', NEW.key, NEW.operation
      USING ERRCODE = 'PB007',
      HINT = 'Call begin_request() and finish_request() in one transaction, with the effect between them.';
  END IF;

  RETURN NULL;
END $body$;

CREATE CONSTRAINT TRIGGER request_is_answered AFTER INSERT ON {schema}.request
DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW
EXECUTE FUNCTION {schema}.request_is_answered();

-- Deletes a batch of expired receipts. begin_request() calls this for one new request in a hundred, and a relay or a
-- receiver on a timer.
CREATE FUNCTION {schema}.request_expire()
RETURNS void
LANGUAGE sql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $body$
  DELETE FROM {schema}.request
  WHERE ctid = ANY (ARRAY(
    SELECT ctid
    FROM {schema}.request
    WHERE created_at < now() - {schema}.request_retention()
    ORDER BY created_at
    LIMIT 1000
    FOR UPDATE SKIP LOCKED))
$body$;

-- Call this first in the request's transaction. If `replayed` is false, the request is new: handle it in this
-- transaction. Otherwise it has been handled, and `response` is its stored response.
--
-- If another open transaction has the same key, the call waits for up to `patience`, or for the session's lock_timeout
-- if that is null. The SQLSTATEs are:
--
--   55P03  the wait timed out, so the request is still in progress; respond with HTTP 409
--   PB006  the key was used for a different request; respond with HTTP 422
--   PB007  the key is missing or too long; respond with HTTP 400
CREATE FUNCTION {schema}.begin_request(
  operation    text,
  key          text,
  request_hash text,
  tenant       text     DEFAULT '',
  patience     interval DEFAULT '10 seconds',
  OUT replayed boolean,
  OUT response json
)
LANGUAGE plpgsql
AS $body$
DECLARE
  before text := current_setting('lock_timeout');
  known  text;                                   -- the stored request_hash
BEGIN
  IF coalesce(key, '') = '' OR octet_length(key) > 1000 THEN
    RAISE EXCEPTION 'the request has no key, or one of more than 1,000 bytes'
      USING ERRCODE = 'PB007',
      HINT = 'The client makes one for each thing it wants done, and sends it again with each try.';
  END IF;

  LOOP
    -- The timeout applies only to the INSERT. It is at least 1 ms, because 0 would disable it.
    IF patience IS NOT NULL THEN
      PERFORM set_config('lock_timeout', greatest(date_part('epoch', patience) * 1000, 1)::integer::text, true);
    END IF;

    INSERT INTO {schema}.request (operation, tenant, key, request_hash)
    VALUES (operation, tenant, key, request_hash)
    ON CONFLICT DO NOTHING;
    replayed := NOT FOUND;

    IF patience IS NOT NULL THEN
      PERFORM set_config('lock_timeout', before, true);
    END IF;

    IF NOT replayed THEN
      IF random() < 0.01 THEN
        PERFORM {schema}.request_expire();
      END IF;
      RETURN;
    END IF;

    SELECT r.request_hash, r.response INTO known, response
    FROM {schema}.request r
    WHERE r.key = begin_request.key AND r.operation = begin_request.operation AND r.tenant = begin_request.tenant;

    -- If the receipt has expired since the INSERT, the key is free again.
    EXIT WHEN FOUND;
  END LOOP;

  IF known IS DISTINCT FROM request_hash THEN
    RAISE EXCEPTION 'key % of operation % was used for another request', key, operation
      USING ERRCODE = 'PB006', HINT = 'A key stands for one request. The client makes a new key for each new one.';
  END IF;
END $body$;

-- Call this last in the request's transaction. It stores the response for later retries.
CREATE FUNCTION {schema}.finish_request(operation text, key text, response json, tenant text DEFAULT '')
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  UPDATE {schema}.request r
  SET response = finish_request.response
  WHERE r.key = finish_request.key AND r.operation = finish_request.operation AND r.tenant = finish_request.tenant
    AND r.response IS NULL;

  IF NOT FOUND THEN
    RAISE EXCEPTION 'request % of operation % was not begun, or has its answer', key, operation
      USING ERRCODE = 'PB007';
  END IF;
END $body$;

-- Ranks overloads. Where several overloads fit a call, PostgreSQL prefers a text parameter to a domain over text. A
-- response without a type therefore stays json, which is stored byte for byte.
CREATE DOMAIN {schema}.request_text AS text;

-- Takes a jsonb response.
CREATE FUNCTION {schema}.finish_request(
  operation {schema}.request_text,
  key       text,
  response  jsonb,
  tenant    text DEFAULT ''
)
RETURNS void
LANGUAGE sql
AS $body$
  SELECT {schema}.finish_request(operation::text, key, response::json, tenant)
$body$;
