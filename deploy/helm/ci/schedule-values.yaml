# A relay that runs every five minutes, for an outbox that another tool migrates.
image:
  repository: registry.example.com/postbox

config: |
  [stream.main]
  sink = "redis"

secrets:
  DATABASE_URL: { secretName: shop, key: relay-url }
  POSTBOX__STREAM__MAIN__REDIS__URL: { secretName: shop, key: redis-url }

schedule: "*/5 * * * *"
migration:
  enabled: false
