# For applications that reach Landline as pubsub.googleapis.com. docs/operating/manual-setup.md has the commands that create
# the Secrets. This file alone runs the embedded broker; for several nodes, pass it after postgres.yaml or redis.yaml.
service:
  port: 443
tls:
  secretName: landline-tls
auth:
  keysSecret: landline-keys
  policy:
    projects:
      shop:
        - role: roles/pubsub.editor
          members: ["serviceAccount:app@shop.example"]
settings:
  AUTH: enforce
  ADVERTISED_ENDPOINT: pubsub.googleapis.com:443
