# Relays with a database role of their own, the dashboard and monitoring.
image:
  repository: registry.example.com/postbox

config: |
  [stream.main]
  sink = "redis"

  [stream.main.redis]
  create_streams = true

  [source]
  archive = "/var/lib/postbox/archive"

  [log]
  format = "json"

secrets:
  DATABASE_URL: { secretName: shop, key: relay-url }
  POSTBOX__STREAM__MAIN__REDIS__URL: { secretName: shop, key: redis-url }

migration:
  secrets:
    DATABASE_URL: { secretName: shop, key: owner-url }

dashboard:
  enabled: true
  token: { secretName: shop, key: dashboard-token }
  hosts: [postbox.example.com]

serviceAccount:
  annotations: { example.com/identity: shop-relay }
serviceMonitor:
  enabled: true
  labels: { release: prometheus }
prometheusRule:
  enabled: true
  labels: { release: prometheus }

extraEnv:
  - { name: RUST_LOG, value: info }
extraVolumes:
  - name: archive
    persistentVolumeClaim: { claimName: shop-archive }
extraVolumeMounts:
  - { name: archive, mountPath: /var/lib/postbox/archive }
