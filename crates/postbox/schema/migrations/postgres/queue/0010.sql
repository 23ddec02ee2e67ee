-- compatible-from: 7
-- checksum: 2f101f62f0c556d7
-- New types, new consumers, rates, and an event's recent failures.

ALTER TABLE {schema}.queue_consumer
  ADD COLUMN is_new         boolean NOT NULL DEFAULT false,
  ADD COLUMN may_replace    text COLLATE "C",
  ADD COLUMN rate           text,
  ADD COLUMN is_backfilling boolean NOT NULL DEFAULT false;

ALTER TABLE {schema}.queue_counter
  ADD COLUMN late_at  timestamptz,
  ADD COLUMN paced_us bigint NOT NULL DEFAULT 0;

ALTER TABLE {schema}.queue_worker
  ADD COLUMN timeout_ms integer,
  ADD COLUMN refused    jsonb,
  ADD COLUMN rate       text;

ALTER TABLE {schema}.queue_ignored
  ADD COLUMN consumers text;

-- The new name makes a routine of the earlier version fail, if it is still running and expects the old key.
ALTER TABLE {schema}.queue_lane
  DROP CONSTRAINT queue_lane_pkey,
  ADD CONSTRAINT queue_lane_head PRIMARY KEY (consumer, lane, head);

ALTER TABLE {schema}.queue
  ADD COLUMN history      text,
  ADD COLUMN discarded_by text;

-- Finds the events that a backfill has placed.
CREATE INDEX queue_past ON {schema}.queue (consumer, event_id)
WHERE last_outcome = 'past';

CREATE TABLE {schema}.queue_outage (
  consumer   text COLLATE "C" NOT NULL,
  event_type text COLLATE "C" NOT NULL,          -- its first 255 characters
  lanes      uuid[]      NOT NULL,               -- the lanes of those attempts, until the type waits
  lane       uuid        NOT NULL,               -- with `id`, the event that has failed last
  id         bigint      NOT NULL,
  failed_at  timestamptz NOT NULL DEFAULT now(),
  since      timestamptz,                        -- null until the type waits
  probe      uuid,                               -- the only lane that may run meanwhile
  probed_at  timestamptz,
  retried_at timestamptz,                        -- the last probe with an event that had failed before
  PRIMARY KEY (consumer, event_type)
) WITH (fillfactor = 20);

-- When the first event of each type arrived; see new_types.sql.
CREATE TABLE {schema}.queue_type (
  event_type text COLLATE "C" PRIMARY KEY,
  first_at   timestamptz NOT NULL DEFAULT now()
);

-- The events of new types, for the consumers that do not exist yet. A relay deletes a row after an hour.
CREATE TABLE {schema}.queue_future (
  id             bigint GENERATED ALWAYS AS IDENTITY,  -- the order of delivery
  stored_at      timestamptz NOT NULL,
  event_id       uuid        PRIMARY KEY,
  lane           uuid        NOT NULL,
  digest         bigint      NOT NULL,
  aggregate_seq  bigint,
  schema_version integer     NOT NULL,
  event_type     text COLLATE "C" NOT NULL,
  topic          text        NOT NULL,
  aggregate_type text        NOT NULL,
  aggregate_id   text        NOT NULL,
  content_type   text        NOT NULL,
  headers        json,                                 -- null if the event was too large to be stored here
  payload        bytea
);

CREATE INDEX queue_future_age ON {schema}.queue_future (stored_at);

COMMENT ON TABLE {schema}.queue_outage IS
  'postbox: the event types whose handlers keep failing.';
COMMENT ON TABLE {schema}.queue_type IS
  'postbox: when the first event of each type arrived.';
COMMENT ON TABLE {schema}.queue_future IS
  'postbox: the last hour''s events of new types, for consumers that do not exist yet.';

-- install: subscribe a950a0af61835236
-- install: queue_outbox_faults 086b9a11c032d46f
-- install: queue_check_option 538eb7a1de3b57a0
-- install: declare_consumer bcf5f0991ce7f8b3
-- install: queue_wants 4e81257252a392cd
-- install: set_consumer 0d6c168a77a8f13e
-- install: queue_is_new_type 7d875ddefdef4814
-- install: queue_note_kept d092d7286244c36b
-- install: queue_drop_kept aebbf28324227cf4
-- install: queue_latest_option e8a64a36b3119bf1
-- install: queue_may_replace 7822b38565f0950a
-- install: queue_find_older 0152417729216529
-- install: queue_admit b1333e50400c3d93
-- install: queue_open_lanes ed02fdd1c7962295
-- install: queue_append c710bb7ad1d0fc18
-- install: queue_promote f0210aa8af1b2a1c
-- install: queue_advance 6af0a4c55ca32bf7
-- install: queue_note_unhandled 6126ac05820f5e41
-- install: queue_pass_over 7de9f3000427a8a8
-- install: queue_returning 0462ad253bd0eca9
-- install: queue_mark_overtaken f687d397142391bd
-- install: queue_return_lane dcd124a7b9d9bbc2
-- install: queue_policy 7a6f6c94c9c0e20e
-- install: queue_record 493407c44a9f431f
-- install: queue_close cffffff5b64bde8d
-- install: queue_predict_death ffe0cac3bf21df81
-- install: queue_store 50f6417f5a122225
-- install: queue_lease_due 89d4502e7dc224fb
-- install: queue_serve 50394f3c48940387
-- install: dispatch_leases 20171e72a283b21d
-- install: take f453760c6960a47b
-- install: queue_terminate 23e5b1917f239815
-- install: queue_frozen c88bb7ab78f21902
-- install: queue_note_refusal 5c2eef0128f0d4db
-- install: queue_find_takers 90d10eab8e36bd6f
-- install: queue_may_rest 82831ecc45b967f5
-- install: queue_resting 6344ec5db7289a71
-- install: queue_interval_us 03ba372d88450fda
-- install: queue_allowance 0a955ec36eba5f2a
-- install: queue_spend fe14b62383639c39
-- install: queue_wake 08fa8e074f9366b7
-- install: queue_postpone 37baba1b8c518325
-- install: begin_lease d4f4561e00774072
-- install: finish_lease f696065f815548ae
-- install: queue_seize a7bf27b805b86da5
-- install: queue_heartbeat d4661b373d1d12a3
-- install: queue_lease_heads 3351b215c00eba8a
-- install: queue_settle 47ff318ea0f21015
-- install: queue_timeout_hint 38656243a02b540a
-- install: fail_lease 12e13f3341f81148
-- install: queue_warnings 8f9bbb3555b0c5c2
-- install: queue_mistakes c8ac32345de8f429
-- install: declare_worker dec047a36cf97487

-- The types that the consumers know are old.
INSERT INTO {schema}.queue_type (event_type, first_at)
SELECT known.name, 'epoch'
FROM (
  SELECT jsonb_array_elements_text(c.event_types::jsonb) COLLATE "C"
  FROM {schema}.queue_consumer c
  UNION
  SELECT i.event_type
  FROM {schema}.queue_ignored i
  WHERE i.ignored_at > now() - interval '1 day'
) known (name)
ON CONFLICT DO NOTHING;

-- Nothing has recorded whether newer events have overtaken those that have stepped aside.
UPDATE {schema}.queue e
SET last_outcome = 'overtaken'
WHERE e.state = 'aside';

-- A value that only workers have set gives way to the latest one from SQL or a file, or else to the default. So do ten
-- attempts, which were the default.
WITH reset AS (
  SELECT c.consumer, jsonb_object_agg(setting.key, coalesce(shared.value, setting.value)) AS policy
  FROM {schema}.queue_consumer c
  CROSS JOIN jsonb_each('{"attempts_max": 300, "backoff_ms": 1000, "backoff_max_ms": 300000, "dead_blocks": true}') setting
  LEFT JOIN LATERAL (
    SELECT d.options::jsonb -> setting.key AS value
    FROM {schema}.queue_declaration d
    WHERE d.consumer = c.consumer AND d.kind <> 'worker' AND d.lapsed_us IS NULL AND d.options::jsonb -> setting.key IS NOT NULL
    ORDER BY d.declared_us DESC
    LIMIT 1
  ) shared ON true
  WHERE setting.key = 'attempts_max' AND c.attempts_max = 10 OR EXISTS (
    SELECT
    FROM {schema}.queue_declaration d
    WHERE d.consumer = c.consumer AND d.kind = 'worker' AND d.options::jsonb -> setting.key = to_jsonb(c) -> setting.key)
  GROUP BY c.consumer)
UPDATE {schema}.queue_consumer c
SET (attempts_max, backoff_ms, backoff_max_ms, dead_blocks) = (
  SELECT p.attempts_max, p.backoff_ms, p.backoff_max_ms, p.dead_blocks
  FROM jsonb_populate_record(c, r.policy) p)
FROM reset r
WHERE r.consumer = c.consumer;

-- The roles that use the queue get the new tables.
DO $body$
DECLARE
  queue   regclass := pg_typeof(NULL::{schema}.queue)::text;
  tables  text := concat_ws(', ',
    pg_typeof(NULL::{schema}.queue_type), pg_typeof(NULL::{schema}.queue_future), pg_typeof(NULL::{schema}.queue_outage));
  granted record;
BEGIN
  FOR granted IN
    SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role,
      CASE a.privilege_type WHEN 'SELECT' THEN 'SELECT' ELSE 'SELECT, INSERT, UPDATE, DELETE' END AS privileges
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = queue AND a.privilege_type IN ('SELECT', 'INSERT', 'DELETE')
  LOOP
    EXECUTE format('GRANT %s ON %s TO %s', granted.privileges, tables, granted.role);
  END LOOP;
END $body$;
