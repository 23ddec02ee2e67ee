# promtool test rules deploy/alerts/postbox_test.yml
rule_files: [postbox.yml]
evaluation_interval: 30s
tests:
  - name: a healthy outbox with a relay that stands by raises none
    interval: 30s
    input_series:
      - { series: 'postbox_ready_streams{job="shop",instance="a",stream="main",sink="kafka"}', values: "1x500" }
      - { series: 'postbox_ready_streams{job="shop",instance="b",stream="main",sink="kafka"}', values: "1x500" }
      - { series: 'postbox_owned_shards{job="shop",instance="a",stream="main",shard="0"}', values: "1x500" }
      - { series: 'postbox_pending_age_seconds{job="shop",instance="a",stream="main",shard="0"}', values: "2x500" }
      - { series: 'postbox_held_age_seconds{job="shop",instance="a",stream="main",shard="0"}', values: "0x500" }
      - { series: 'postbox_dead_events{job="shop",instance="a",stream="main",shard="0"}', values: "0x500" }
      - { series: 'postbox_bin_age_seconds{job="shop",instance="a"}', values: "900000x500" }
      - { series: 'postbox_retention_seconds{job="shop",instance="a"}', values: "604800x500" }
      - { series: 'postbox_answer_age_seconds{job="shop",instance="a"}', values: "3x500" }
    alert_rule_test:
      - { eval_time: 4h, alertname: PostboxNotFlowing, exp_alerts: [] }
      - { eval_time: 4h, alertname: PostboxNoRelay, exp_alerts: [] }
      - { eval_time: 4h, alertname: PostboxEventsLate, exp_alerts: [] }
      - { eval_time: 4h, alertname: PostboxEventHeld, exp_alerts: [] }
      - { eval_time: 4h, alertname: PostboxEventDead, exp_alerts: [] }
      - { eval_time: 4h, alertname: PostboxOutboxGrows, exp_alerts: [] }
      - { eval_time: 4h, alertname: PostboxStatusUnknown, exp_alerts: [] }
      - { eval_time: 4h, alertname: PostboxRetentionFails, exp_alerts: [] }

  - name: what readiness explains has its own alarm alone
    interval: 30s
    input_series:
      - { series: 'postbox_ready_streams{job="shop",instance="a",stream="main",sink="kafka"}', values: "1x9 0x500" }
      - { series: 'postbox_owned_shards{job="shop",instance="a",stream="main",shard="0"}', values: "0x500" }
      - { series: 'postbox_pending_age_seconds{job="shop",instance="a",stream="main",shard="0"}', values: "9000x500" }
      - { series: 'postbox_held_age_seconds{job="shop",instance="a",stream="main",shard="0"}', values: "8000x500" }
      - { series: 'postbox_retention_seconds{job="shop",instance="a"}', values: "604800x500" }
      - { series: 'postbox_answer_age_seconds{job="shop",instance="a"}', values: "9000x500" }
    alert_rule_test:
      - eval_time: 10m
        alertname: PostboxNotFlowing
        exp_alerts:
          - exp_labels: { severity: critical, job: shop, instance: a, stream: main, sink: kafka }
            exp_annotations:
              summary: "Relay a: events of stream main do not flow; http://a/readyz says why"
              runbook: docs/guide/recovery.md#a-stuck-or-dead-relay
      - { eval_time: 10m, alertname: PostboxNoRelay, exp_alerts: [] }
      - { eval_time: 10m, alertname: PostboxEventsLate, exp_alerts: [] }
      - { eval_time: 10m, alertname: PostboxEventHeld, exp_alerts: [] }
      - { eval_time: 10m, alertname: PostboxStatusUnknown, exp_alerts: [] }

  - name: a stand-by that cannot reach the database hides no alarm of the relay at work
    interval: 30s
    input_series:
      - { series: 'postbox_ready_streams{job="shop",instance="a",stream="main",sink="kafka"}', values: "1x500" }
      - { series: 'postbox_ready_streams{job="shop",instance="b",stream="main",sink="kafka"}', values: "0x500" }
      - { series: 'postbox_pending_age_seconds{job="shop",instance="a",stream="main",shard="0"}', values: "600x500" }
      - { series: 'postbox_owned_shards{job="shop",instance="a",stream="main",shard="0"}', values: "0x500" }
    alert_rule_test:
      - eval_time: 10m
        alertname: PostboxEventsLate
        exp_alerts:
          - exp_labels: { severity: warning, job: shop, stream: main, shard: "0" }
            exp_annotations:
              summary: Stream main is 10m 0s behind
              runbook: docs/guide/recovery.md#the-backlog-grows
      - eval_time: 10m
        alertname: PostboxNoRelay
        exp_alerts:
          - exp_labels: { severity: critical, job: shop, stream: main, shard: "0" }
            exp_annotations:
              summary: "No relay works for shop, stream main: events wait"
              runbook: docs/guide/recovery.md#a-stuck-or-dead-relay

  - name: a stand-by that is ready adds no alarm to that of the relay at work
    interval: 30s
    input_series:
      - { series: 'postbox_ready_streams{job="shop",instance="a",stream="main",sink="kafka"}', values: "0x500" }
      - { series: 'postbox_ready_streams{job="shop",instance="b",stream="main",sink="kafka"}', values: "1x500" }
      - { series: 'postbox_leading_shards{job="shop",instance="a",stream="main",shard="0",sink="kafka"}', values: "1x500" }
      - { series: 'postbox_pending_age_seconds{job="shop",instance="a",stream="main",shard="0"}', values: "600x500" }
    alert_rule_test:
      - { eval_time: 10m, alertname: PostboxEventsLate, exp_alerts: [] }

  - name: a destination that comes and goes, and is never away for long enough
    interval: 30s
    input_series:
      - { series: 'postbox_ready_streams{job="shop",instance="a",stream="main",sink="kafka"}', values: "1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0 1 0" }
      - { series: 'postbox_leading_shards{job="shop",instance="a",stream="main",shard="0",sink="kafka"}', values: "1x30" }
      - { series: 'postbox_pending_age_seconds{job="shop",instance="a",stream="main",shard="0"}', values: "600x30" }
    alert_rule_test:
      - { eval_time: 10m, alertname: PostboxNotFlowing, exp_alerts: [] }
      - eval_time: 10m
        alertname: PostboxEventsLate
        exp_alerts:
          - exp_labels: { severity: warning, job: shop, stream: main, shard: "0" }
            exp_annotations:
              summary: Stream main is 10m 0s behind
              runbook: docs/guide/recovery.md#the-backlog-grows

  - name: a stream that no relay is configured for, beside another outbox where one works for its namesake
    interval: 30s
    input_series:
      - { series: 'postbox_owned_shards{job="shop",instance="a",stream="old",shard="0"}', values: "0x500" }
      - { series: 'postbox_owned_shards{job="bank",instance="b",stream="old",shard="0"}', values: "1x500" }
      - { series: 'postbox_retention_seconds{job="shop",instance="a"}', values: "604800x500" }
    alert_rule_test:
      - eval_time: 5m
        alertname: PostboxNoRelay
        exp_alerts:
          - exp_labels: { severity: critical, job: shop, stream: old, shard: "0" }
            exp_annotations:
              summary: "No relay works for shop, stream old: events wait"
              runbook: docs/guide/recovery.md#a-stuck-or-dead-relay

  - name: a stream that reads another database now, and left its progress in the first
    interval: 30s
    input_series:
      - { series: 'postbox_owned_shards{job="shop",instance="a",stream="main",shard="0"}', values: "0x500" }
      - { series: 'postbox_owned_shards{job="shop",instance="a",source="billing",stream="main",shard="0"}', values: "1x500" }
      - { series: 'postbox_retention_seconds{job="shop",instance="a"}', values: "604800x500" }
    alert_rule_test:
      - eval_time: 5m
        alertname: PostboxNoRelay
        exp_alerts:
          - exp_labels: { severity: critical, job: shop, stream: main, shard: "0" }
            exp_annotations:
              summary: "No relay works for shop, stream main: events wait"
              runbook: docs/guide/recovery.md#a-stuck-or-dead-relay

  - name: all relays are gone
    interval: 30s
    input_series:
      - { series: 'postbox_retention_seconds{job="shop",instance="a"}', values: "604800x10 stale" }
    alert_rule_test:
      - eval_time: 60h
        alertname: PostboxNoRelay
        exp_alerts:
          - exp_labels: { severity: critical, job: shop }
            exp_annotations:
              summary: "No relay works for shop: events wait"
              runbook: docs/guide/recovery.md#a-stuck-or-dead-relay

  - name: a poisoned key hides no backlog, and is none alone
    interval: 30s
    input_series:
      - { series: 'postbox_pending_age_seconds{job="shop",instance="a",stream="main",shard="0"}', values: "600x500" }
      - { series: 'postbox_held_age_seconds{job="shop",instance="a",stream="main",shard="0"}', values: "900x500" }
      - { series: 'postbox_pending_age_seconds{job="shop",instance="a",stream="two",shard="0"}', values: "9x500" }
      - { series: 'postbox_held_age_seconds{job="shop",instance="a",stream="two",shard="0"}', values: "900x500" }
    alert_rule_test:
      - eval_time: 5m
        alertname: PostboxEventsLate
        exp_alerts:
          - exp_labels: { severity: warning, job: shop, stream: main, shard: "0" }
            exp_annotations:
              summary: Stream main is 10m 0s behind
              runbook: docs/guide/recovery.md#the-backlog-grows
      - eval_time: 5m
        alertname: PostboxEventHeld
        exp_alerts:
          - exp_labels: { severity: warning, job: shop, stream: main, shard: "0" }
            exp_annotations:
              summary: "An event of stream main fails, written 15m 0s ago, and its aggregate waits"
              runbook: docs/guide/recovery.md#events-wait-for-their-next-try
          - exp_labels: { severity: warning, job: shop, stream: two, shard: "0" }
            exp_annotations:
              summary: "An event of stream two fails, written 15m 0s ago, and its aggregate waits"
              runbook: docs/guide/recovery.md#events-wait-for-their-next-try

  - name: a dead event, an outbox that retention cannot empty, a status that cannot be read
    interval: 30s
    input_series:
      - { series: 'postbox_ready_streams{job="shop",instance="a",stream="main",sink="kafka"}', values: "1x500" }
      - { series: 'postbox_dead_events{job="shop",instance="a",stream="main",shard="0"}', values: "1x500" }
      - { series: 'postbox_dead_events{job="shop",instance="b",stream="main",shard="0"}', values: "2x500" }
      - { series: 'postbox_bin_age_seconds{job="shop",instance="a"}', values: "345600x500" }
      - { series: 'postbox_retention_seconds{job="shop",instance="a"}', values: "86400x500" }
      - { series: 'postbox_answer_age_seconds{job="shop",instance="a"}', values: "400x500" }
      - { series: 'postbox_retention_failing_shards{job="shop",instance="a",stream="main",shard="0",sink="kafka"}', values: "1x500" }
    alert_rule_test:
      - eval_time: 2h
        alertname: PostboxRetentionFails
        exp_alerts:
          - exp_labels: { severity: warning, job: shop, stream: main }
            exp_annotations:
              summary: Retention of stream main cannot do its work; postbox status says why
              runbook: docs/guide/recovery.md#published-events-do-not-go
      - eval_time: 2h
        alertname: PostboxEventDead
        exp_alerts:
          - exp_labels: { severity: warning, job: shop, stream: main, shard: "0" }
            exp_annotations:
              summary: "An event of stream main was given up: it is kept until you act"
              runbook: docs/guide/recovery.md#dead-events
      - eval_time: 2h
        alertname: PostboxOutboxGrows
        exp_alerts:
          - exp_labels: { severity: warning, job: shop }
            exp_annotations:
              summary: "The outbox of shop has events of 4d 0h 0m 0s ago: retention cannot remove them"
              runbook: docs/guide/recovery.md#published-events-do-not-go
      - eval_time: 2h
        alertname: PostboxStatusUnknown
        exp_alerts:
          - exp_labels: { severity: warning, job: shop, instance: a }
            exp_annotations:
              summary: a carries events, but cannot read how old they are
              runbook: docs/guide/recovery.md#the-database-has-no-connection-left

  - name: a consumer that is stuck raises one, and none that is busy or idle
    interval: 30s
    input_series:
      - { series: 'kafka_consumergroup_lag{consumergroup="stuck",topic="order",partition="0"}', values: "1x40" }
      - { series: 'kafka_consumergroup_current_offset{consumergroup="stuck",topic="order",partition="0"}', values: "7x40" }
      - { series: 'kafka_consumergroup_lag{consumergroup="busy",topic="order",partition="0"}', values: "900x40" }
      - { series: 'kafka_consumergroup_current_offset{consumergroup="busy",topic="order",partition="0"}', values: "7+1x40" }
      - { series: 'kafka_consumergroup_lag{consumergroup="idle",topic="order",partition="0"}', values: "0x40" }
      - { series: 'kafka_consumergroup_current_offset{consumergroup="idle",topic="order",partition="0"}', values: "7x40" }
    alert_rule_test:
      - eval_time: 15m
        alertname: PostboxConsumerStandsStill
        exp_alerts:
          - exp_labels: { severity: critical, consumergroup: stuck, topic: order, partition: "0" }
            exp_annotations:
              summary: Events of order wait for stuck, which does not move
              runbook: docs/guide/recovery.md#a-consumer-stands-still
