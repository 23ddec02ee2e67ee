-- compatible-from: 1
-- checksum: eb1ed9d0f3704b02
-- Events without a handler.

-- A comment may have to wait for a vacuum, so these come before the locks that others wait for.
COMMENT ON TABLE {schema}.queue IS
  'postbox: events that consumers have received and not yet applied.';
COMMENT ON TABLE {schema}.queue_consumer IS
  'postbox: the consumers and their retry policies.';
COMMENT ON TABLE {schema}.queue_declaration IS
  'postbox: the event types and topics that each consumer wants.';
COMMENT ON TABLE {schema}.queue_ignored IS
  'postbox: the ids of events that a consumer has ignored because of their type.';
COMMENT ON TABLE {schema}.queue_receiver IS
  'postbox: which receiver fills the queue of each consumer.';
COMMENT ON TABLE {schema}.queue_topic IS
  'postbox: how far each consumer has read each topic of its broker.';
COMMENT ON TABLE {schema}.queue_lane IS
  'postbox: the aggregates that have events in the queue.';
COMMENT ON TABLE {schema}.queue_lease IS
  'postbox: which worker holds which events.';
COMMENT ON TABLE {schema}.queue_worker IS
  'postbox: the last heartbeat of each worker.';
COMMENT ON TABLE {schema}.queue_position IS
  'postbox: the last aggregate_seq that a consumer has received of each aggregate. Its rows must stay.';
COMMENT ON TABLE {schema}.queue_applied IS
  'postbox: when the events of the last day were applied.';
COMMENT ON TABLE {schema}.queue_counter IS
  'postbox: the totals of each consumer, for postbox status.';
COMMENT ON TABLE {schema}.queue_operation IS
  'postbox: the log of operations on consumers, such as retries and discards.';

-- Workers read this table before they write to any other, so it is locked first.
ALTER TABLE {schema}.queue_worker
  ADD COLUMN event_types text,
  ADD COLUMN revision    bigint;

CREATE INDEX queue_aside ON {schema}.queue (consumer, event_type, lane)
WHERE state = 'aside';

CREATE TABLE {schema}.queue_unhandled (
  consumer    text COLLATE "C" NOT NULL,
  event_type  text        NOT NULL,
  since       timestamptz NOT NULL DEFAULT now(),
  lane        uuid,                               -- with `id`, the event that has had no handler since then
  id          bigint,
  is_reported boolean     NOT NULL DEFAULT false, -- a worker that declares no types got an event, and had no handler
  aside_at    timestamptz,                        -- when an event last stepped aside
  return_from uuid,                               -- the lane at which queue_return() continues
  PRIMARY KEY (consumer, event_type)
) WITH (fillfactor = 20);

COMMENT ON TABLE {schema}.queue_unhandled IS
  'postbox: the event types for which a consumer has found no handler.';

-- install: queue_is_copy 4a3031765577b504
-- install: queue_parse_options 14ad77fc174051c6
-- install: queue_prepare_worker
-- install: queue_wants_all
-- install: queue_types_of
-- install: set_consumer
-- install: queue_lock_counter f6efda10715f48fe
-- install: queue_note_unhandled
-- install: queue_skip_downtime 797c57b77622d959
-- install: queue_pass_over
-- install: queue_returning
-- install: queue_return_lane
-- install: queue_return a34adc215b342517
-- install: queue_find_aside 75df2ecc371f08a2
-- install: queue_quote 46c9263f5abfdf74
-- install: queue_outbox_faults
-- install: queue_first_declared c4796f225eb0ff57
-- install: queue_mistakes
-- install: queue_warnings
-- install: declare_consumer
-- install: queue_heartbeat
-- install: queue_lease_due
-- install: queue_store
-- install: queue_record
-- install: queue_close
-- install: queue_wait 07d18b054aff81cd
-- install: queue_serve
-- install: queue_lease_heads
-- install: queue_advance
-- install: dispatch_leases
-- install: take

-- A role that can read or change the table `queue` can do the same with the new table.
DO $body$
DECLARE
  queue     regclass := pg_typeof(NULL::{schema}.queue)::text;
  unhandled regclass := pg_typeof(NULL::{schema}.queue_unhandled)::text;
  granted   record;
BEGIN
  FOR granted IN
    SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role,
      CASE a.privilege_type WHEN 'SELECT' THEN 'SELECT' ELSE 'SELECT, INSERT, UPDATE, DELETE' END AS privileges
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = queue AND a.privilege_type IN ('SELECT', 'INSERT', 'DELETE')
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', granted.privileges, unhandled, granted.role);
  END LOOP;
END $body$;
