# One node with a volume. docs/operating/manual-setup.md says how to create the Secrets.
mode: embedded
persistence:
  size: 20Gi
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
