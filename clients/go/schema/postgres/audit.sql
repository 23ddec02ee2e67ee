-- Dialect: PostgreSQL
-- Run this script inside a transaction. It neither begins nor commits one.
DO $postbox$ BEGIN -- saves the settings that this script changes
PERFORM set_config('postbox.saved_' || name, current_setting(name), true) FROM unnest('{lock_timeout,client_min_messages,standard_conforming_strings}'::text[]) name;
END $postbox$;
-- postbox, schema "postbox": audit, version 2. One transaction, safe to run again. Run as the role that will own the schema:
--   psql -v ON_ERROR_STOP=1 -f FILE
SET LOCAL standard_conforming_strings = on;
SET LOCAL client_min_messages = warning;
SET LOCAL lock_timeout = '10s';
DO $postbox$ BEGIN
PERFORM pg_advisory_xact_lock(1885498729, hashtext('postbox'));
IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = 'postbox') THEN
  CREATE SCHEMA "postbox";
END IF;
IF NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'postbox' AND tablename = 'migration') THEN
  CREATE TABLE "postbox".migration (part text, version integer, checksum text NOT NULL,
    applied_at timestamptz NOT NULL DEFAULT now(), applied_by text NOT NULL DEFAULT current_user, PRIMARY KEY (part, version));
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'audit' AND version = 1) THEN
IF ARRAY[
  'column audit.id', 'column audit.at', 'column audit.txid',
  'column audit.entity', 'column audit.entity_id', 'column audit.action',
  'column audit.data', 'column audit.db_role', 'column audit.event_ids',
  'key audit.PRIMARY'
] <@ ARRAY(
SELECT 'column ' || c.relname || '.' || a.attname
FROM pg_class c
JOIN pg_attribute a ON a.attrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND c.relkind IN ('r', 'p') AND a.attnum > 0
UNION ALL
SELECT 'key ' || c.relname || '.PRIMARY'
FROM pg_class c
JOIN pg_index i ON i.indrelid = c.oid
WHERE c.relnamespace = '"postbox"'::regnamespace AND i.indisunique AND i.indpred IS NULL) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
DO $names$ DECLARE taken regprocedure; BEGIN
SELECT p.oid INTO taken
FROM (VALUES
  ('audit', 'entity')) own (name, first_parameter)
JOIN pg_catalog.pg_proc p ON p.proname = own.name
JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace AND n.nspname = 'postbox'
WHERE (coalesce(p.proargnames[1], '') = own.first_parameter) IS NOT FALSE;
IF FOUND THEN RAISE duplicate_function USING MESSAGE = format('function %s already exists', taken); END IF;
END $names$;
-- checksum: 69b29f2742cd6942
-- The audit trail on PostgreSQL 14 and later: who did what, written in the transaction that did it, and changed by nobody.
-- "postbox" stands for the quoted name of the schema. Nothing here rests on search_path. Nothing is ever dropped.

CREATE TABLE "postbox".audit (
  id        bigint      GENERATED ALWAYS AS IDENTITY,
  at        timestamptz NOT NULL DEFAULT now(),
  txid      xid8        NOT NULL DEFAULT pg_current_xact_id(),
  entity    text        NOT NULL,
  entity_id text        NOT NULL,
  action    text        NOT NULL,
  data      json,                                -- what the service has to say of it: who asked, what was before
  db_role   text        NOT NULL DEFAULT session_user,
  event_ids uuid[],                              -- the events that the transaction published; its first entry alone has them
  PRIMARY KEY (id, at)
) PARTITION BY RANGE (at);
CREATE INDEX audit_entity ON "postbox".audit (entity, entity_id, at);

-- A table for each year, which a DBA detaches, archives and drops when its time is over; and one for what has none.
CREATE TABLE "postbox".audit_other PARTITION OF "postbox".audit DEFAULT;
DO $body$ BEGIN
  FOR year IN date_part('year', now())::integer .. date_part('year', now())::integer + 10 LOOP
    EXECUTE format('CREATE TABLE %1$s_%2$s PARTITION OF %1$s FOR VALUES FROM (%3$L) TO (%4$L)', $name$"postbox".audit$name$, year,
      make_timestamptz(year, 1, 1, 0, 0, 0, 'UTC'), make_timestamptz(year + 1, 1, 1, 0, 0, 0, 'UTC'));
  END LOOP;
END $body$;

-- At the end of the transaction it is known which events it published, in whatever order it wrote. The outbox may be elsewhere.
CREATE FUNCTION "postbox".audit_events() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off AS $body$               -- a look at the whole outbox would conflict with others under SERIALIZABLE
DECLARE
  ids     uuid[];
  audited text := 'postbox.audited_' || to_hex(hashtext($name$"postbox"$name$)); -- another schema has a trail of its own
BEGIN
  IF NEW.txid <> pg_current_xact_id() OR NEW.txid::text = current_setting(audited, true) THEN
    RETURN NULL;                                 -- restored from a dump; or not the first entry
  END IF;
  PERFORM set_config(audited, NEW.txid::text, true);
  IF to_regclass($name$"postbox".outbox$name$) IS NOT NULL THEN
    SELECT array_agg(o.event_id ORDER BY o.id) INTO ids FROM "postbox".outbox o WHERE o.txid = NEW.txid; -- whatever the retention was then
    IF ids IS NOT NULL THEN
      UPDATE "postbox".audit a SET event_ids = ids WHERE a.id = NEW.id AND a.at = NEW.at;
    END IF;
  END IF;
  RETURN NULL;
END $body$;
CREATE CONSTRAINT TRIGGER audit_events AFTER INSERT ON "postbox".audit DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION "postbox".audit_events();

-- What has committed stays as it is, also for the owner; whole years go as tables.
CREATE FUNCTION "postbox".audit_stays() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
  IF TG_OP = 'UPDATE' AND OLD.event_ids IS NULL AND OLD.txid = pg_current_xact_id() THEN
    OLD.event_ids := NEW.event_ids;              -- and nothing else
    RETURN OLD;
  END IF;
  RAISE EXCEPTION 'the audit trail is only added to: % is refused', TG_OP USING ERRCODE = 'insufficient_privilege',
    HINT = 'What is older than you must keep it goes by the year: detach its table.';
END $body$;
CREATE TRIGGER audit_stays BEFORE UPDATE OR DELETE ON "postbox".audit FOR EACH ROW EXECUTE FUNCTION "postbox".audit_stays();
DO $body$ DECLARE part text; BEGIN               -- what is asked of a statement is asked of each table for itself
  FOR part IN SELECT relid::regclass FROM pg_partition_tree($name$"postbox".audit$name$) LOOP
    EXECUTE format('CREATE TRIGGER audit_stays_whole BEFORE TRUNCATE ON %s FOR EACH STATEMENT EXECUTE FUNCTION %s.audit_stays()', part, $name$"postbox"$name$);
  END LOOP;
END $body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum) VALUES ('audit', 1, '69b29f2742cd6942');
END IF;
END $postbox$;
DO $postbox$ BEGIN
IF NOT EXISTS (SELECT FROM "postbox".migration WHERE part = 'audit' AND version = 2) THEN
ALTER TABLE "postbox".migration ADD COLUMN IF NOT EXISTS compatible_from integer;
IF ARRAY[
  'routine audit/1', 'routine audit/2'
] <@ ARRAY(
SELECT 'routine ' || p.proname || '/' || (
  SELECT count(*)
  FROM unnest(p.proargtypes::oid[]) parameter
  JOIN pg_type t ON t.oid = parameter
  WHERE t.typnamespace = p.pronamespace)
FROM pg_proc p
WHERE p.pronamespace = '"postbox"'::regnamespace) THEN
-- The step has run, and only its record is missing.
ELSE
EXECUTE $step$
-- compatible-from: 1
-- checksum: 97f489143c2ef119
-- Lets audit() take an id of any type and jsonb data. Reports an id that is too long for the index as PB008.

-- Ranks overloads. Where several overloads fit a call, PostgreSQL prefers a text parameter to a domain over text, so the
-- overload with the fewest parameters of this type wins. Every call that fits the version 1 function therefore still
-- reaches that function, and data without a type stays json, which is stored byte for byte.
CREATE DOMAIN "postbox".audit_text AS text;

-- An index entry holds 2,704 bytes, so a key of 2,600 bytes always fits. A longer key fits if PostgreSQL can compress it.
-- Catching the error costs a subtransaction, so only longer keys take that path.
CREATE OR REPLACE FUNCTION "postbox".audit(entity text, id text, action text, data json DEFAULT NULL) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  IF octet_length(entity || id) <= 2600 THEN
    INSERT INTO "postbox".audit (entity, entity_id, action, data) VALUES (entity, id, action, data);
    RETURN;
  END IF;
  BEGIN
    INSERT INTO "postbox".audit (entity, entity_id, action, data) VALUES (entity, id, action, data);
  EXCEPTION WHEN program_limit_exceeded THEN
    RAISE EXCEPTION 'the entity and its id have % bytes together, over the limit of 2600', octet_length(entity || id)
      USING ERRCODE = 'PB008', HINT = 'Use a shorter id, such as a hash of this one.';
  END;
END $body$;

CREATE FUNCTION "postbox".audit(entity "postbox".audit_text, id anycompatible, action text, data json DEFAULT NULL)
RETURNS void LANGUAGE sql AS $body$
  SELECT "postbox".audit(entity::text, id::text, action, data)
$body$;

CREATE FUNCTION "postbox".audit(entity "postbox".audit_text, id anycompatible, action "postbox".audit_text, data jsonb)
RETURNS void LANGUAGE sql AS $body$
  SELECT "postbox".audit(entity::text, id::text, action::text, data::json)
$body$;
$step$;
END IF;
INSERT INTO "postbox".migration (part, version, checksum, compatible_from) VALUES ('audit', 2, '97f489143c2ef119', 1);
END IF;
END $postbox$;
-- On hosts such as Supabase, default privileges grant each new object to the roles of an HTTP API. This block revokes them on
-- postbox's objects. It does nothing on a server without such a role.
DO $postbox$
DECLARE
  home    oid := '"postbox"'::regnamespace;
  api     oid[] := ARRAY(SELECT oid FROM pg_roles WHERE rolname IN ('anon', 'anonymous', 'authenticated', 'web_anon'));
  own     oid[];
  users   oid[];
  granted record;
BEGIN
  IF cardinality(api) = 0 THEN
    RETURN;
  END IF;

  -- The API roles are also members of PUBLIC, whose id is 0.
  IF EXISTS (SELECT FROM unnest(api) role WHERE has_schema_privilege(role, home, 'USAGE')) THEN
    api := api || 0::oid;
  END IF;

  own := ARRAY(
    WITH named AS (
      SELECT oid
      FROM pg_class
      WHERE relnamespace = '"postbox"'::regnamespace AND relname IN (
        'migration', 'audit', 'audit_other')
    )
    SELECT oid
    FROM pg_class
    WHERE relnamespace = '"postbox"'::regnamespace
      AND relkind IN ('r', 'p', 'v', 'S')
      AND oid IN (
        SELECT oid FROM named
        UNION ALL
        SELECT inhrelid FROM pg_inherits JOIN named ON named.oid = inhparent
        UNION ALL
        SELECT objid
        FROM pg_depend
        JOIN named ON named.oid = refobjid
        WHERE classid = 'pg_class'::regclass AND refclassid = classid AND deptype = 'i'));

  -- A role that lacks one of its default privileges has got the others on purpose, and keeps them.
  FOR granted IN
    SELECT c.oid::regclass AS relation, CASE role WHEN 0 THEN 'PUBLIC' ELSE role::regrole::text END AS role,
      (SELECT string_agg(format('%s (%I)', a.privilege_type, attname), ', ')
       FROM pg_attribute, aclexplode(attacl) a
       WHERE attrelid = c.oid AND NOT attisdropped AND a.grantee = role) AS on_columns
    FROM pg_class c, unnest(api) role
    WHERE c.oid = ANY (own)
      AND c.relowner <> role
      AND pg_has_role(c.relowner, 'USAGE')
      AND EXISTS (
        SELECT
        FROM pg_default_acl d, aclexplode(d.defaclacl) a
        WHERE d.defaclnamespace IN (0, home)
          AND d.defaclobjtype::text = CASE c.relkind WHEN 'S' THEN 'S' ELSE 'r' END
          AND a.grantee = role
        GROUP BY d.oid
        HAVING array_agg(a.privilege_type) <@ ARRAY(SELECT privilege_type FROM aclexplode(c.relacl) WHERE grantee = role))
  LOOP
    EXECUTE format('REVOKE ALL ON %s FROM %s CASCADE', granted.relation, granted.role);

    -- That has also revoked the grants on columns, which are never a default.
    IF granted.on_columns IS NOT NULL THEN
      EXECUTE format('GRANT %s ON %s TO %s', granted.on_columns, granted.relation, granted.role);
    END IF;
  END LOOP;

  users := ARRAY(
    SELECT a.grantee FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = ANY (own)
    UNION
    SELECT a.grantee FROM pg_attribute, aclexplode(attacl) a WHERE attrelid = ANY (own));

  -- These functions write with their owner's privileges. Only the roles that may use a table keep them.
  FOR granted IN
    SELECT p.oid::regprocedure AS routine, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
    FROM unnest(ARRAY[]::text[]) signature
    JOIN pg_proc p ON p.oid = to_regprocedure(signature)
    CROSS JOIN aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a
    WHERE a.grantee = ANY (api)
      AND a.grantee <> ALL (users || p.proowner)
      AND pg_has_role(p.proowner, 'USAGE')
  LOOP
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE', granted.routine, granted.role);

    IF granted.role = 'PUBLIC' AND cardinality(users) > 0 THEN
      EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO %s', granted.routine, array_to_string(users::regrole[], ', '));
    END IF;
  END LOOP;
END $postbox$;
DO $postbox$ BEGIN -- restores the settings for the rest of the transaction
PERFORM set_config(name, saved, true) FROM unnest('{lock_timeout,client_min_messages,standard_conforming_strings}'::text[]) name,
  current_setting('postbox.saved_' || name, true) saved WHERE saved <> '';
END $postbox$;
