-- checksum: 3e16146cddfb7333
-- The consumer's side on PostgreSQL 14 and later: each event has its effect once. It needs neither an outbox nor a relay in
-- its database. A consumer calls accept() or one of its kin in the transaction of the effect: both commit, or neither does.
-- {schema} stands for the quoted name of the schema. Nothing here rests on search_path. Nothing is ever dropped.

-- For how long an accepted event is known at least: longer than anything may deliver it again, such as the topic's retention
-- and a consumer group that is set back. Replace this function to change it. Up to 43 days, rows go with their whole bin.
CREATE FUNCTION {schema}.inbox_retention() RETURNS interval LANGUAGE sql STABLE PARALLEL SAFE
RETURN interval '30 days';

-- Events that had their effect. The bin is told by the event's own id, of which the first 48 bits are the time of its birth
-- (UUID version 7): these three of them change every 6.2 days. So an event has the same bin whenever it is delivered, and
-- that bin's primary key meets every duplicate: there is no edge between two periods. An ORM may write the same by
-- INSERT INTO inbox (consumer, event_id) VALUES (..) ON CONFLICT DO NOTHING: where no row was inserted, it is a duplicate.
CREATE TABLE {schema}.inbox (
  event_id    uuid        NOT NULL,
  consumer    text        NOT NULL,
  accepted_at timestamptz NOT NULL DEFAULT now()
) PARTITION BY LIST ((get_byte(uuid_send(event_id), 2) >> 5));
DO $body$ BEGIN
  FOR bin IN 0..7 LOOP
    EXECUTE format('CREATE TABLE %1$s_%2$s PARTITION OF %1$s (PRIMARY KEY (event_id, consumer)) FOR VALUES IN (%2$s)', $name${schema}.inbox$name$, bin);
    EXECUTE format('ALTER TABLE %s_%s REPLICA IDENTITY FULL', $name${schema}.inbox$name$, bin);
  END LOOP;
  ALTER TABLE {schema}.inbox REPLICA IDENTITY FULL; -- a subscriber may have it as one table, which has no key
END $body$;

-- How far each consumer is with each aggregate, where it asks by number. A row for each aggregate, for good: without it, an old
-- event could not be told from the next one.
CREATE TABLE {schema}.inbox_position (
  consumer       text        NOT NULL,
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  seq            bigint      NOT NULL,
  event_id       uuid,                         -- the event that had this number; null: the state was taken as a whole
  changed_at     timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (consumer, aggregate_type, aggregate_id)
) WITH (fillfactor = 70);

-- True the first time that this consumer is given the event: have its effect, in this transaction. False: it had its effect, there is
-- nothing to do. Two deliveries at the same instant: the second waits for the first, and is a duplicate if that commits. Under
-- REPEATABLE READ and SERIALIZABLE it fails instead with SQLSTATE 40001, as any write would: begin the transaction again.
CREATE FUNCTION {schema}.accept(consumer text, event_id uuid) RETURNS boolean LANGUAGE plpgsql AS $body$
BEGIN
  INSERT INTO {schema}.inbox (event_id, consumer) VALUES (event_id, consumer) ON CONFLICT DO NOTHING;
  RETURN FOUND;
END $body$;

-- The same for many events in one statement: those that are new.
CREATE FUNCTION {schema}.accept_all(consumer text, event_ids uuid[]) RETURNS uuid[] LANGUAGE plpgsql AS $body$
DECLARE
  fresh uuid[];
BEGIN                                          -- in their order: two batches that share events wait for each other in turn
  INSERT INTO {schema}.inbox (event_id, consumer) SELECT id, accept_all.consumer FROM unnest(event_ids) id ORDER BY id;
  RETURN event_ids;                            -- so it is nearly always, and takes half as long as what follows
EXCEPTION WHEN unique_violation THEN
  WITH accepted AS (
    INSERT INTO {schema}.inbox AS i (event_id, consumer) SELECT id, accept_all.consumer FROM unnest(event_ids) id ORDER BY id
    ON CONFLICT DO NOTHING RETURNING i.event_id)
  SELECT coalesce(array_agg(a.event_id), '{}') INTO fresh FROM accepted a;
  RETURN fresh;
END $body$;

-- Events whose effect failed for good: what a consumer gives up, with the reason, instead of losing it or standing still. Each stays until
-- inbox_retry() has the consumer apply it, or inbox_discard() gives it up.
CREATE TABLE {schema}.inbox_dead (
  consumer text        NOT NULL,
  event_id uuid        NOT NULL,
  delivery json        NOT NULL,                 -- type, aggregate, headers, where it was; in_order: its consumer asks by number
  payload  bytea,
  error    text        NOT NULL,
  attempts integer     NOT NULL,
  at       timestamptz NOT NULL DEFAULT now(),
  again    boolean     NOT NULL DEFAULT false,   -- the consumer is to apply it
  PRIMARY KEY (consumer, event_id)
);

CREATE FUNCTION {schema}.inbox_bury(consumer text, event_id uuid, delivery json, payload bytea, error text, attempts integer) RETURNS void LANGUAGE plpgsql AS $body$
BEGIN
  INSERT INTO {schema}.inbox_dead AS d (consumer, event_id, delivery, payload, error, attempts)
  VALUES (consumer, event_id, delivery, payload, error, attempts)
  ON CONFLICT ON CONSTRAINT inbox_dead_pkey DO UPDATE SET error = excluded.error, attempts = excluded.attempts, at = now(), again = false;
END $body$;
