# Two nodes on Redis or Valkey. docs/operating/manual-setup.md says how to create the Secrets.
mode: redis
redis:
  urlSecret: landline-redis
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
networkPolicy:
  enabled: true
