-- compatible-from: 1
-- checksum: c1509da80fcc3110
-- The consumers' declarations, and the events that they have ignored.

-- The existing consumers get the revision 0, and new ones 1.
ALTER TABLE {schema}.queue_consumer
  ADD COLUMN renamed_to text COLLATE "C",
  ADD COLUMN revision   bigint NOT NULL DEFAULT 0;

ALTER TABLE {schema}.queue_consumer
  ALTER COLUMN revision SET DEFAULT 1;

-- What each process has declared about a consumer. The consumer gets whatever any declaration asks for, so an old
-- replica takes nothing away from a new one.
CREATE TABLE {schema}.queue_declaration (
  consumer      text COLLATE "C" NOT NULL,
  declarer      uuid   NOT NULL,                 -- random for each process; a worker uses its id
  kind          text   NOT NULL,                 -- `file`, `option` (--consumer), `worker` or `sql`
  options       text   NOT NULL,                 -- a JSON object; see declare_consumer()
  declared_us   bigint NOT NULL,                 -- microseconds since 1970, like the following times
  first_us      bigint NOT NULL,                 -- when any process first declared these options
  live_until_us bigint NOT NULL,                 -- a relay extends this; a worker's heartbeats count too
  replaced_us   bigint,                          -- since when its process is gone, while another runs
  lapsed_us     bigint,
  PRIMARY KEY (consumer, declarer)
) WITH (fillfactor = 20);

-- The events in the inbox that were passed over because of their type. Such an event is no duplicate once the consumer
-- wants its type. A relay or a receiver deletes a row after the inbox's retention.
CREATE TABLE {schema}.queue_ignored (
  ignored_at timestamptz NOT NULL DEFAULT now(),
  event_id   uuid        NOT NULL,
  consumer   text COLLATE "C" NOT NULL,
  event_type text COLLATE "C" NOT NULL,          -- its first 255 characters
  PRIMARY KEY (consumer, event_id)
);

CREATE INDEX queue_ignored_type ON {schema}.queue_ignored (consumer, event_type, ignored_at);

CREATE INDEX queue_ignored_age ON {schema}.queue_ignored (ignored_at);

-- install: queue_check_option
-- install: declare_consumer
-- install: queue_reconsider 1597d1569bcdd95c
-- install: queue_record

-- A role that can read or change the table `queue` can do the same with the new tables.
DO $body$
DECLARE
  queue        regclass := pg_typeof(NULL::{schema}.queue)::text;
  declarations regclass := pg_typeof(NULL::{schema}.queue_declaration)::text;
  ignored      regclass := pg_typeof(NULL::{schema}.queue_ignored)::text;
  granted      record;
BEGIN
  FOR granted IN
    SELECT DISTINCT CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role,
      CASE a.privilege_type WHEN 'SELECT' THEN 'SELECT' ELSE 'SELECT, INSERT, UPDATE, DELETE' END AS privileges
    FROM pg_catalog.pg_class c, aclexplode(coalesce(c.relacl, acldefault('r', c.relowner))) a
    WHERE c.oid = queue AND a.privilege_type IN ('SELECT', 'INSERT', 'DELETE')
  LOOP
    EXECUTE format('GRANT %s ON %s, %s TO %s', granted.privileges, declarations, ignored, granted.role);
  END LOOP;
END $body$;
