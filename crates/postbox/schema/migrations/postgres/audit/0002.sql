-- compatible-from: 1
-- checksum: 97f489143c2ef119
-- Lets audit() take an id of any type and jsonb data. Reports an id that is too long for the index as PB008.

-- Ranks overloads. Where several overloads fit a call, PostgreSQL prefers a text parameter to a domain over text, so the
-- overload with the fewest parameters of this type wins. Every call that fits the version 1 function therefore still
-- reaches that function, and data without a type stays json, which is stored byte for byte.
CREATE DOMAIN {schema}.audit_text AS text;

-- An index entry holds 2,704 bytes, so a key of 2,600 bytes always fits. A longer key fits if PostgreSQL can compress it.
-- Catching the error costs a subtransaction, so only longer keys take that path.
CREATE OR REPLACE FUNCTION {schema}.audit(entity text, id text, action text, data json DEFAULT NULL) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  IF octet_length(entity || id) <= 2600 THEN
    INSERT INTO {schema}.audit (entity, entity_id, action, data) VALUES (entity, id, action, data);
    RETURN;
  END IF;
  BEGIN
    INSERT INTO {schema}.audit (entity, entity_id, action, data) VALUES (entity, id, action, data);
  EXCEPTION WHEN program_limit_exceeded THEN
    RAISE EXCEPTION 'the entity and its id have % bytes together, over the limit of 2600', octet_length(entity || id)
      USING ERRCODE = 'PB008', HINT = 'Use a shorter id, such as a hash of this one.';
  END;
END $body$;

CREATE FUNCTION {schema}.audit(entity {schema}.audit_text, id anycompatible, action text, data json DEFAULT NULL)
RETURNS void LANGUAGE sql AS $body$
  SELECT {schema}.audit(entity::text, id::text, action, data)
$body$;

CREATE FUNCTION {schema}.audit(entity {schema}.audit_text, id anycompatible, action {schema}.audit_text, data jsonb)
RETURNS void LANGUAGE sql AS $body$
  SELECT {schema}.audit(entity::text, id::text, action::text, data::json)
$body$;
