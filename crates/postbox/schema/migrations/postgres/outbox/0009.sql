-- compatible-from: 4
-- checksum: e576e77faab3397d
-- Writers no longer wait for each other's commits in order to notify the relay. A commit fails if its events cannot get
-- their place in commit order. It locks no table.

-- Fails the commit of events that need new ids and cannot get them, because they would be sent out of order.
CREATE FUNCTION {schema}.commit_order_refuse(code text, reason text)
RETURNS void
LANGUAGE plpgsql
AS $body$
BEGIN
  RAISE EXCEPTION 'postbox cannot put the events of this transaction into commit order: %', reason
    USING ERRCODE = code,
      HINT = 'Allow an UPDATE of outbox.id, and repeat the transaction. If every writer locks its aggregate before it '
        'publishes, you can set commit_order = false instead. See "Upgrading from 0.6.0" in the changelog.';
END $body$;

CREATE OR REPLACE FUNCTION {schema}.commit_order_source(bin integer)
RETURNS text
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN replace(replace($body$
DECLARE
  -- Reading this many events of other transactions costs about as much as renumbering a few.
  others_max CONSTANT integer := 1000;

  last_id bigint := coalesce(pg_sequence_last_value($name$$schema.outbox_id_seq$name$), 0);
  is_late boolean := $schema.commit_order_is_late($bin);

  may_be_overtaken boolean;
BEGIN
  IF last_id < NEW.id OR last_id = NEW.id AND NOT is_late THEN
    RETURN NULL;
  END IF;

  -- At a higher level, an overtaken UPDATE fails by itself, and reading could cause a serialization failure.
  may_be_overtaken := current_setting('transaction_isolation') LIKE 'read %';

  -- The usual case: a single event, followed by a few of other aggregates.
  IF may_be_overtaken AND NOT is_late AND last_id - NEW.id <= others_max THEN
    PERFORM
    FROM $schema.outbox_$bin o
    WHERE o.id > NEW.id AND (o.txid = NEW.txid OR o.aggregate_id = NEW.aggregate_id)
    ORDER BY o.id
    LIMIT 1;

    IF NOT FOUND THEN
      RETURN NULL;
    END IF;
  END IF;

  DECLARE
    -- The first call checks all of the transaction's events, and stores here how far it got.
    progress   CONSTANT text := 'postbox.ordered_' || TG_RELID;
    checked_to bigint := coalesce(nullif(current_setting(progress, true), '')::bigint, 0);

    own_rows      tid[];
    own_row       tid;
    first_id      bigint;
    needs_new_ids boolean;
  BEGIN
    IF NEW.id <= checked_to THEN
      RETURN NULL;
    END IF;

    IF may_be_overtaken THEN
      SELECT array_agg(own.ctid ORDER BY own.id), min(own.id)
      INTO own_rows, first_id
      FROM (
        SELECT o.ctid, o.id
        FROM $schema.outbox_$bin o
        WHERE (o.txid, o.id) > (pg_current_xact_id(), checked_to) AND o.txid <= pg_current_xact_id()
        ORDER BY o.txid, o.id
      ) own;

      needs_new_ids := is_late OR last_id - first_id + 1 - cardinality(own_rows) > others_max;
      IF NOT needs_new_ids THEN
        PERFORM
        FROM (
          SELECT o.id, o.aggregate_type, o.aggregate_id, o.txid = NEW.txid AS is_own
          FROM $schema.outbox_$bin o
          WHERE o.id >= first_id AND o.id <= last_id
          ORDER BY o.id
        ) e
        GROUP BY e.aggregate_type, e.aggregate_id
        HAVING min(e.id) FILTER (WHERE e.is_own) < max(e.id) FILTER (WHERE NOT e.is_own);

        needs_new_ids := FOUND;
      END IF;
    END IF;

    IF needs_new_ids OR is_late THEN
      BEGIN
        -- One UPDATE of all rows would not allocate their ids in order.
        FOREACH own_row IN ARRAY coalesce(own_rows, '{}') LOOP
          UPDATE $schema.outbox o
          SET id = DEFAULT
          WHERE o.bin = $bin AND o.ctid = own_row
          RETURNING o.id INTO STRICT last_id;
        END LOOP;

        -- Transactions in the newer partition do not see these events. Skipping ids makes them renumber anyway.
        -- The partition may also have changed during the loop.
        IF $schema.commit_order_is_late($bin) THEN
          PERFORM nextval($name$$schema.outbox_id_seq$name$)
          FROM generate_series(0, others_max);
        END IF;
      EXCEPTION WHEN OTHERS OR assert_failure THEN
        PERFORM $schema.commit_order_refuse(SQLSTATE, SQLERRM);
      END;
    END IF;

    PERFORM set_config(progress, last_id::text, true);
    RETURN NULL;
  END;
END
$body$, '$bin', bin::text), '$schema', $name${schema}$name$);

-- The triggers run as the outbox's owner, who must be able to call the new function even if another role migrates.
DO $body$
DECLARE
  outbox_owner regrole := (
    SELECT relowner
    FROM pg_catalog.pg_class
    WHERE oid = $name${schema}.outbox$name$::regclass);
BEGIN
  EXECUTE format('ALTER FUNCTION %s.commit_order_refuse OWNER TO %s', $name${schema}$name$, outbox_owner);
END $body$;

-- Each partition's function keeps its owner and its trigger.
DO $body$
DECLARE
  first_bin integer := {schema}.bin() / 6 * 6;
  routine   regprocedure;
BEGIN
  FOR bin IN first_bin..first_bin + 5 LOOP
    routine := to_regprocedure(format('%s.commit_order_%s()', $name${schema}$name$, bin));
    CONTINUE WHEN routine IS NULL;

    EXECUTE format('CREATE OR REPLACE FUNCTION %s RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
      SET search_path = pg_catalog, pg_temp
      SET plan_cache_mode = force_generic_plan
      SET enable_seqscan = off
      SET enable_sort = off
      SET jit = off
      AS %L', routine, {schema}.commit_order_source(bin));
  END LOOP;
END $body$;
