-- How a worker gets large payloads. As hexadecimal text in the reply of dispatch_leases(), a payload is copied many times.
-- A worker therefore names a size, `inline_max`. A larger payload has a key in its place, for read_payloads().

-- The `inline_max` of the running dispatch_leases(), or null. It is a setting because the routines in between must keep their
-- parameters for the calls that began before a migration.
CREATE FUNCTION {schema}.queue_inline_max()
RETURNS integer
LANGUAGE sql STABLE
AS $body$
  SELECT nullif(current_setting('postbox.inline_max', true), '')::integer
$body$;

CREATE FUNCTION {schema}.queue_payload_key(lane uuid, id bigint, event_id uuid)
RETURNS text
LANGUAGE sql IMMUTABLE
AS $body$
  SELECT $1::text || ' ' || $2::text || ' ' || $3::text
$body$;

-- Returns one row for each key in the JSON array `keys`, in that order. It fails if one of the events has left its place,
-- because a handler would take a missing payload for a tombstone.
CREATE FUNCTION {schema}.read_payloads(consumer text, keys text)
RETURNS TABLE (payload bytea)
LANGUAGE plpgsql STABLE
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_sort = off
SET jit = off
SET plan_cache_mode = force_generic_plan
AS $body$
#variable_conflict use_variable
DECLARE
  key text;
BEGIN
  FOR key IN SELECT json_array_elements_text(keys::json) LOOP
    RETURN QUERY
    SELECT e.payload
    FROM {schema}.queue e
    WHERE e.consumer = consumer
      AND e.lane = split_part(key, ' ', 1)::uuid
      AND e.id BETWEEN split_part(key, ' ', 2)::bigint AND split_part(key, ' ', 2)::bigint
      AND e.event_id::text = split_part(key, ' ', 3)
    ORDER BY e.id;

    IF NOT FOUND THEN
      RAISE EXCEPTION 'the lease of event % has ended before its payload was read', split_part(key, ' ', 3)
        USING ERRCODE = 'PB009';
    END IF;
  END LOOP;
END $body$;
