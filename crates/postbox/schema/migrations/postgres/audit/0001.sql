-- checksum: 69b29f2742cd6942
-- The audit trail on PostgreSQL 14 and later: who did what, written in the transaction that did it, and changed by nobody.
-- {schema} stands for the quoted name of the schema. Nothing here rests on search_path. Nothing is ever dropped.

CREATE TABLE {schema}.audit (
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
CREATE INDEX audit_entity ON {schema}.audit (entity, entity_id, at);

-- A table for each year, which a DBA detaches, archives and drops when its time is over; and one for what has none.
CREATE TABLE {schema}.audit_other PARTITION OF {schema}.audit DEFAULT;
DO $body$ BEGIN
  FOR year IN date_part('year', now())::integer .. date_part('year', now())::integer + 10 LOOP
    EXECUTE format('CREATE TABLE %1$s_%2$s PARTITION OF %1$s FOR VALUES FROM (%3$L) TO (%4$L)', $name${schema}.audit$name$, year,
      make_timestamptz(year, 1, 1, 0, 0, 0, 'UTC'), make_timestamptz(year + 1, 1, 1, 0, 0, 0, 'UTC'));
  END LOOP;
END $body$;

-- At the end of the transaction it is known which events it published, in whatever order it wrote. The outbox may be elsewhere.
CREATE FUNCTION {schema}.audit_events() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off AS $body$               -- a look at the whole outbox would conflict with others under SERIALIZABLE
DECLARE
  ids     uuid[];
  audited text := 'postbox.audited_' || to_hex(hashtext($name${schema}$name$)); -- another schema has a trail of its own
BEGIN
  IF NEW.txid <> pg_current_xact_id() OR NEW.txid::text = current_setting(audited, true) THEN
    RETURN NULL;                                 -- restored from a dump; or not the first entry
  END IF;
  PERFORM set_config(audited, NEW.txid::text, true);
  IF to_regclass($name${schema}.outbox$name$) IS NOT NULL THEN
    SELECT array_agg(o.event_id ORDER BY o.id) INTO ids FROM {schema}.outbox o WHERE o.txid = NEW.txid; -- whatever the retention was then
    IF ids IS NOT NULL THEN
      UPDATE {schema}.audit a SET event_ids = ids WHERE a.id = NEW.id AND a.at = NEW.at;
    END IF;
  END IF;
  RETURN NULL;
END $body$;
CREATE CONSTRAINT TRIGGER audit_events AFTER INSERT ON {schema}.audit DEFERRABLE INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION {schema}.audit_events();

-- What has committed stays as it is, also for the owner; whole years go as tables.
CREATE FUNCTION {schema}.audit_stays() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $body$
BEGIN
  IF TG_OP = 'UPDATE' AND OLD.event_ids IS NULL AND OLD.txid = pg_current_xact_id() THEN
    OLD.event_ids := NEW.event_ids;              -- and nothing else
    RETURN OLD;
  END IF;
  RAISE EXCEPTION 'the audit trail is only added to: % is refused', TG_OP USING ERRCODE = 'insufficient_privilege',
    HINT = 'What is older than you must keep it goes by the year: detach its table.';
END $body$;
CREATE TRIGGER audit_stays BEFORE UPDATE OR DELETE ON {schema}.audit FOR EACH ROW EXECUTE FUNCTION {schema}.audit_stays();
DO $body$ DECLARE part text; BEGIN               -- what is asked of a statement is asked of each table for itself
  FOR part IN SELECT relid::regclass FROM pg_partition_tree($name${schema}.audit$name$) LOOP
    EXECUTE format('CREATE TRIGGER audit_stays_whole BEFORE TRUNCATE ON %s FOR EACH STATEMENT EXECUTE FUNCTION %s.audit_stays()', part, $name${schema}$name$);
  END LOOP;
END $body$;
