-- compatible-from: 1
-- checksum: dc222425cbf63370
-- Counts an event's conflicts.

ALTER TABLE {schema}.queue_consumer
  ALTER COLUMN refuses_commit SET DEFAULT false;

ALTER TABLE {schema}.queue
  ADD COLUMN conflicts bigint NOT NULL DEFAULT 0;

-- install: queue_finish_at_commit c43e6dd17ec71afd
-- install: finish_lease
-- install: queue_finish c89267f2a3c9a6a4
-- install: dispatch_leases
-- install: queue_count_conflict b2e66e299bfc54f2
-- install: queue_timeout_hint
-- install: queue_predict_death
-- install: fail_lease
