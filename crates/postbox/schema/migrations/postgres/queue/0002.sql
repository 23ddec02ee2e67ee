-- compatible-from: 1
-- checksum: ee15dcfeb902d16a
-- The heartbeats and the leases of the libraries' workers.

ALTER TABLE {schema}.queue_consumer
  ADD COLUMN refuses_commit boolean NOT NULL DEFAULT false,
  ADD COLUMN event_types    text;                                 -- a JSON array, or null for all types
ALTER TABLE {schema}.queue_consumer
  ALTER COLUMN refuses_commit SET DEFAULT true;

ALTER TABLE {schema}.queue_lease
  ADD COLUMN worker         uuid,                                 -- null for a lease from take()
  ADD COLUMN taken_at       timestamptz NOT NULL DEFAULT now(),
  ADD COLUMN refuses_commit boolean     NOT NULL DEFAULT false,
  ADD COLUMN is_trial       boolean     NOT NULL DEFAULT false,   -- its event was abandoned before
  ADD COLUMN started_by     xid8,
  DROP CONSTRAINT queue_lease_state_check;
CREATE INDEX queue_lease_ended ON {schema}.queue_lease (consumer, ended_at) WHERE ended_at IS NOT NULL;
CREATE INDEX queue_lease_started ON {schema}.queue_lease (id) WHERE state = 'started';

ALTER TABLE {schema}.queue
  ADD COLUMN last_outcome text;                                   -- `abandoned`, `unhandled`, or null for any other

-- Each worker's last heartbeat.
CREATE TABLE {schema}.queue_worker (
  consumer    text COLLATE "C" NOT NULL,
  id          uuid        NOT NULL,
  name        text        NOT NULL,
  concurrency integer     NOT NULL,
  held        jsonb       NOT NULL,                               -- see dispatch_leases()
  started_at  timestamptz NOT NULL DEFAULT now(),
  seen_at     timestamptz NOT NULL,
  due_from    timestamptz NOT NULL,                               -- at seen_at, no lane was due before this
  PRIMARY KEY (consumer, id)
) WITH (fillfactor = 20);

-- Totals for operators. A transaction locks this row after its lanes.
CREATE TABLE {schema}.queue_counter (
  consumer text COLLATE "C" PRIMARY KEY,
  failures bigint NOT NULL DEFAULT 0,
  ignored  bigint NOT NULL DEFAULT 0                              -- events whose type the consumer does not list
) WITH (fillfactor = 20);

-- install: queue_count 65d85bdee245b0ea
-- install: queue_record
-- install: queue_close
-- install: queue_sweep
-- install: queue_settle
-- install: queue_heartbeat
-- install: queue_lease_due
-- install: leave_queue f90e513298d21fca
-- install: queue_refuse_commit 5a2a2ee4cee2ecb7
-- install: begin_lease
-- install: finish_lease
-- install: queue_seize
-- install: end_lease
-- install: check_lease
-- install: is_drained

-- Running workers reach the new objects through take(), so each role gets the privileges that it has on the old ones.
DO $body$
DECLARE
  leases  regclass := pg_typeof(NULL::{schema}.queue_lease)::text;
  home    regnamespace := (SELECT c.relnamespace FROM pg_catalog.pg_class c WHERE c.oid = leases);
  granted record;
BEGIN
  FOR granted IN
    SELECT a.privilege_type, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = leases
  LOOP
    EXECUTE format('GRANT %1$s ON %2$s.queue_worker, %2$s.queue_counter TO %3$s', granted.privilege_type, home, granted.role);
  END LOOP;
END $body$;
