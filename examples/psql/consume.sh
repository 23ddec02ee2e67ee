#!/bin/sh
# Adds up what each customer has spent, from a topic of Kafka: DATABASE_URL=.. KAFKA=localhost:9092 TOPIC=order ./consume.sh
# The place in the topic is kept in the database and commits with the effect. An event that the relay sent twice has two
# places: accept() tells it. Kill this at any instant and start it again: no order is billed twice, and none is left out.
set -eu
: "${DATABASE_URL:=postgres://localhost/shop}" "${KAFKA:=localhost:9092}" "${TOPIC:=order}"
psql --quiet -v ON_ERROR_STOP=1 "$DATABASE_URL" -f tables.sql
MESSAGE=$(mktemp) && export MESSAGE
trap 'rm -f "$MESSAGE"' EXIT

# A message as kcat prints it: of its headers names and values in turn.
bill() {
  psql --quiet -v ON_ERROR_STOP=1 "$DATABASE_URL" <<'SQL'
\set message `cat "$MESSAGE"`
BEGIN;
CREATE TEMPORARY TABLE message (m json, event_type text NOT NULL, event_id uuid) ON COMMIT DROP;
INSERT INTO message SELECT m, headers ->> 'event_type', (headers ->> 'event_id')::uuid
FROM CAST(:'message' AS json) m, json_object(ARRAY(SELECT json_array_elements_text(m -> 'headers'))) headers;
INSERT INTO spent SELECT (m ->> 'payload')::json ->> 'customer', ((m ->> 'payload')::json ->> 'total')::bigint FROM message
WHERE event_type = 'order.placed' AND postbox.accept('billing', event_id)
ON CONFLICT (customer) DO UPDATE SET total = spent.total + excluded.total;
INSERT INTO reading SELECT m ->> 'topic', (m ->> 'partition')::integer, (m ->> 'offset')::bigint + 1 FROM message
ON CONFLICT (topic, partition) DO UPDATE SET next_offset = excluded.next_offset;
COMMIT;
SQL
}

while sleep 0.2; do
  for partition in $(kcat -b "$KAFKA" -L -t "$TOPIC" | sed -n 's/^ *partition \([0-9]*\),.*/\1/p'); do
    next="SELECT coalesce((SELECT next_offset FROM reading WHERE topic = '$TOPIC' AND partition = $partition), 0)"
    from=$(psql -At "$DATABASE_URL" -c "$next") || continue
    # Where retention has taken that place, the oldest that is left.
    kcat -b "$KAFKA" -C -t "$TOPIC" -p "$partition" -o "$from" -X auto.offset.reset=earliest -c 100 -e -q -J |
      while read -r message; do
        # Without the payloads of other types: they may have bytes that no text of PostgreSQL has.
        printf '%s' "$message" | LC_ALL=C sed '/"event_type","order.placed"/!s/,"payload":.*/}/' >"$MESSAGE"
        until bill; do # the next one waits
          echo "$(grep -ao '"event_id","[^"]*"' "$MESSAGE") again in a second" >&2
          sleep 1
        done
      done
  done
done
