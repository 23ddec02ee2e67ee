# Receivers of one consumer. The chart stores the secrets, so pass them in a second, encrypted values file:
#   secrets:
#     DATABASE_URL: { value: "postgres://.." }
#     POSTBOX__RECEIVE__BILLING__REDIS__URL: { value: "rediss://.." }
image:
  repository: registry.example.com/postbox

config: |
  [receive.billing]
  from = "redis"
  topics = ["order"]
