# Alarms for Prometheus: each is a thing that a person must act upon, and its runbook says how. By age, not by count.
# One outbox is one `job`: streams of different outboxes may have the same name. Relays of an outbox tell the same of its
# tables, so the greatest value counts. What /readyz explains already has one alarm, not several.
groups:
  - name: postbox
    rules:
      # Streams of which the relay at work says for a minute that they are not ready, or all relays do: then one alarm rings. Of a
      # destination that comes and goes the others must tell.
      - record: postbox:explained
        expr: |
          (max by (job, stream) (max_over_time(postbox_ready_streams[1m])) == 0)
          or group by (job, stream) (max_over_time(postbox_ready_streams[1m]) == 0 and on (job, instance, stream) postbox_leading_shards == 1)

      - alert: PostboxNotFlowing
        expr: postbox_ready_streams == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Relay {{ $labels.instance }}: events of stream {{ $labels.stream }} do not flow; http://{{ $labels.instance }}/readyz says why"
          runbook: docs/guide/recovery.md#a-stuck-or-dead-relay

      # A relay tells of all streams of its outbox, its own or not. When all relays are gone, nobody tells of any: that rings for
      # two weeks, or until one is back.
      - alert: PostboxNoRelay
        expr: |
          (max by (job, source, stream, shard) (postbox_owned_shards) == 0 unless on (job, stream) postbox:explained)
          or (group by (job) (last_over_time(postbox_retention_seconds[14d])) unless on (job) postbox_retention_seconds)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No relay works for {{ $labels.job }}{{ with $labels.stream }}, stream {{ . }}{{ end }}: events wait"
          runbook: docs/guide/recovery.md#a-stuck-or-dead-relay

      - alert: PostboxEventsLate
        expr: |
          max by (job, source, stream, shard) (postbox_pending_age_seconds) > 300
          unless on (job, stream) postbox:explained
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Stream {{ $labels.stream }} is {{ $value | humanizeDuration }} behind"
          runbook: docs/guide/recovery.md#the-backlog-grows

      - alert: PostboxEventHeld
        expr: |
          max by (job, source, stream, shard) (postbox_held_age_seconds) > 600
          unless on (job, stream) postbox:explained
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "An event of stream {{ $labels.stream }} fails, written {{ $value | humanizeDuration }} ago, and its aggregate waits"
          runbook: docs/guide/recovery.md#events-wait-for-their-next-try

      - alert: PostboxEventDead
        expr: max by (job, source, stream, shard) (postbox_dead_events) > 0
        labels: { severity: warning }
        annotations:
          summary: "An event of stream {{ $labels.stream }} was given up: it is kept until you act"
          runbook: docs/guide/recovery.md#dead-events

      # PostgreSQL: SQLite has no bins, and deletes row by row. A stream that is new or divided anew has events kept for nearly three times
      # the retention, once.
      - alert: PostboxOutboxGrows
        expr: max by (job) (postbox_bin_age_seconds > 3 * postbox_retention_seconds)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The outbox of {{ $labels.job }} has events of {{ $value | humanizeDuration }} ago: retention cannot remove them"
          runbook: docs/guide/recovery.md#published-events-do-not-go

      # As with an archive that is full: long before the outbox is old.
      - alert: PostboxRetentionFails
        expr: max by (job, stream) (postbox_retention_failing_shards) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Retention of stream {{ $labels.stream }} cannot do its work; postbox status says why"
          runbook: docs/guide/recovery.md#published-events-do-not-go

      - alert: PostboxStatusUnknown
        expr: postbox_answer_age_seconds > 300 unless on (job, instance) postbox_ready_streams == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} carries events, but cannot read how old they are"
          runbook: docs/guide/recovery.md#the-database-has-no-connection-left

      # No relay knows what becomes of an event in Kafka: these metrics are kafka_exporter's, and without it this never rings. Nor does it
      # for a partition of which the group has acknowledged nothing yet.
      - alert: PostboxConsumerStandsStill
        expr: max by (consumergroup, topic, partition) (kafka_consumergroup_lag > 0 and changes(kafka_consumergroup_current_offset[5m]) == 0)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Events of {{ $labels.topic }} wait for {{ $labels.consumergroup }}, which does not move"
          runbook: docs/guide/recovery.md#a-consumer-stands-still
