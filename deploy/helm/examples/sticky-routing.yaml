# postgres.yaml with the rare setting EXACTLY_ONCE_SCOPE: node, under which an ack must reach the pod that delivered the message.
# See docs/operating/sticky-routing.md.
mode: postgres
postgres:
  urlSecret: landline-postgres
tls:
  secretName: landline-tls
auth:
  keysSecret: landline-keys
  admins: ["serviceAccount:admin@shop.example"]
console:
  passwordSecret: landline-console
settings:
  AUTH: enforce
  ADVERTISED_ENDPOINT: landline.default:8085
  EXACTLY_ONCE_SCOPE: node
service:
  sessionAffinity: ClientIP
networkPolicy:
  enabled: true
