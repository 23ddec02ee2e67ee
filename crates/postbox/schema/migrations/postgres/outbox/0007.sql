-- compatible-from: 4
-- checksum: e846242e6b3c16c9
-- Adds the setting commit_order, and leaves it off. It locks no table.

-- The stored setting, which set_commit_order() rewrites.
CREATE FUNCTION {schema}.commit_order()
RETURNS boolean
LANGUAGE sql STABLE PARALLEL SAFE
RETURN false;

-- Whether writes have moved to another partition since this transaction began to write to `bin`. See bin().
CREATE FUNCTION {schema}.commit_order_is_late(bin integer)
RETURNS boolean
LANGUAGE sql VOLATILE
RETURN {schema}.bin() <> bin
  OR date_part('epoch', now())::bigint / (({schema}.retention_seconds() + 3) / 4)
    <> date_part('epoch', clock_timestamp())::bigint / (({schema}.retention_seconds() + 3) / 4);

-- The partitions whose trigger disagrees with the setting. Only the current generation needs one.
CREATE FUNCTION {schema}.commit_order_mismatches()
RETURNS SETOF integer
LANGUAGE plpgsql STABLE
AS $body$
DECLARE
  first_bin integer := {schema}.bin() / 6 * 6;
BEGIN
  RETURN QUERY
  SELECT bin
  FROM generate_series(first_bin, first_bin + 5) bin
  LEFT JOIN pg_catalog.pg_trigger t
    ON t.tgrelid = to_regclass($name${schema}.outbox_$name$ || bin) AND t.tgname = 'commit_order'
  WHERE {schema}.commit_order() <> coalesce(t.tgenabled IN ('O', 'A'), false)
  ORDER BY bin;
END $body$;

-- Stores the setting, and creates or drops the triggers. Returns false, and locks no table, if nothing changes.
-- New writers queue behind a waiting lock, so it waits just long enough to make autovacuum give way.
CREATE FUNCTION {schema}.set_commit_order(enabled boolean)
RETURNS boolean
LANGUAGE plpgsql STRICT
SET lock_timeout = '1500ms'
AS $body$
DECLARE
  schema_name CONSTANT text := $name${schema}$name$;
  outbox_owner regrole := (
    SELECT relowner
    FROM pg_catalog.pg_class
    WHERE oid = $name${schema}.outbox$name$::regclass);

  has_changed boolean := {schema}.commit_order() <> enabled;
  bin         integer;
  routine     text;
BEGIN
  IF has_changed THEN
    EXECUTE format('CREATE OR REPLACE FUNCTION %s.commit_order() RETURNS boolean LANGUAGE sql STABLE PARALLEL SAFE
      RETURN %s', schema_name, enabled::text);
  END IF;

  FOR bin IN SELECT {schema}.commit_order_mismatches() LOOP
    has_changed := true;
    routine := format('%s.commit_order_%s()', schema_name, bin);

    IF to_regprocedure(routine) IS NOT NULL THEN
      EXECUTE format('DROP FUNCTION %s CASCADE', routine);
    END IF;
    CONTINUE WHEN NOT enabled;

    -- A session plans each statement once, perhaps while the partition is empty. The settings keep it on the indexes.
    EXECUTE format('CREATE FUNCTION %s RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
      SET search_path = pg_catalog, pg_temp
      SET plan_cache_mode = force_generic_plan
      SET enable_seqscan = off
      SET enable_sort = off
      SET jit = off
      AS %L', routine, {schema}.commit_order_source(bin));
    EXECUTE format('ALTER FUNCTION %s OWNER TO %s', routine, outbox_owner);

    EXECUTE format('CREATE CONSTRAINT TRIGGER commit_order AFTER INSERT ON %s.outbox_%s
      DEFERRABLE INITIALLY DEFERRED
      FOR EACH ROW
      EXECUTE FUNCTION %s', schema_name, bin, routine);
  END LOOP;

  RETURN has_changed;
END $body$;
