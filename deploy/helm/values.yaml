# Where messages are kept.
#   embedded   one pod (StatefulSet) with a volume of its own
#   redis      any number of pods (Deployment) that share one Redis or Valkey
#   postgres   any number of pods (Deployment) that share one PostgreSQL database
mode: embedded

image:
  repository: landline
  # Empty: the chart's appVersion.
  tag: ""
  # sha256:...; stronger than the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

nameOverride: ""
fullnameOverride: ""

# Pods in redis and postgres mode, while autoscaling is off.
replicas: 2

postgres:
  # The Secret that holds the connection URL. CloudNativePG creates one named CLUSTER-app with this key.
  urlSecret:
    name: ""
    key: uri
  # URL parameters to append, such as {sslmode: require, max_size: 80GB}. The Secret's URL must then have none.
  parameters: {}
  # The port that the network policy allows.
  port: 5432

redis:
  # redis://, rediss://, redis+cluster://, rediss+cluster://, redis+sentinel:// or rediss+sentinel://; or the same with valkey
  # An address with a password does not belong here: name a Secret's key that holds the whole address instead.
  url: ""
  urlSecret:
    name: ""
    key: url

persistence:
  # A PersistentVolumeClaim to use instead of creating one. The other values in this section then have no effect.
  existingClaim: ""
  size: 10Gi
  # Empty: the cluster's default class. Take one on local or block storage, no shared file system.
  storageClass: ""
  annotations: {}
  # What becomes of the volume when the release is removed or scaled to nothing: Retain or Delete (Kubernetes 1.27 or newer).
  whenDeleted: Retain
  whenScaled: Retain

# Any of the program's settings, without the prefix CONNECTORS_GCP_. Strings, numbers and booleans.
# AUTH must be said, because the pod's address is open to the cluster: off lets everyone who reaches it do everything.
settings:
  AUTH: "off"
#  DEFAULT_ACK_DEADLINE_SECONDS: 30
#  EXACTLY_ONCE_SCOPE: node

# Schemas, topics, subscriptions and policies that exist before a pod is ready, as PRELOAD_FILE takes them. What is there
# already stays as it is, unless settings.PRELOAD_EXISTING is update.
# `landline import` makes them from the lists of gcloud.
preload: {}
#  topics:
#    - name: projects/demo/topics/orders
#  subscriptions:
#    - name: projects/demo/subscriptions/billing
#      topic: projects/demo/topics/orders
#      ackDeadlineSeconds: 30

# Settings whose values are kept in Secrets: KEY: {name: ..., key: ...}
secretSettings: {}

# Identities and roles. They are enforced with settings.AUTH: enforce.
auth:
  # Principals with full access, such as serviceAccount:admin@shop.example.
  admins: []
  # The content of AUTH_POLICY_FILE. Changes apply without a restart.
  policy: {}
  #  projects:
  #    shop:
  #      - role: roles/pubsub.publisher
  #        members: ["serviceAccount:orders@shop.example"]
  # The Secret with the public keys from `landline keys create`. Changes apply without a restart.
  keysSecret:
    name: ""
    key: keys.json

# Additional Kubernetes objects, as maps or strings. Each is rendered as a template.
extraResources: []

# Further environment variables and volumes, as in a pod.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# TLS on the API's port, which then speaks nothing else. Probes follow: with a certificate they use HTTPS and `landline
# healthcheck`; where clients must show certificates they ask the metrics port, which has to be enabled then.
tls:
  # A Secret of type kubernetes.io/tls, as cert-manager makes them; the server notices when it changes.
  secretName: ""
  # Whether clients are asked for certificates: off, optional or required.
  clientAuth: "off"
  # The Secret with the clients' root certificates as ca.crt; empty: the same.
  clientCaSecretName: ""

# Metrics and spans for an OpenTelemetry collector.
otlp:
  # Such as http://otel-collector.monitoring:4317; empty sends nothing.
  endpoint: ""
  protocol: grpc
  # off, or a number from 0 to 1: the part of the traces that no client began.
  traces: "off"
  metricsSeconds: 60
  # Beside service.name, service.instance.id (the pod), service.version and k8s.namespace.name, or in their place.
  resourceAttributes: {}
  # A Secret's key with headers as OTLP_HEADERS takes them.
  headersSecret:
    name: ""
    key: headers
  # A Secret's key with the collector's root certificates.
  caSecret:
    name: ""
    key: ca.crt
  # Port of the collector, for networkPolicy.
  port: 4317

# KEDA asks the API's port how long backlogs are: see deploy/keda. This lets it through the networkPolicy.
keda:
  enabled: false
  # Where KEDA's operator runs. Items as in a NetworkPolicy's `from`.
  from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: keda

# Addresses the server listens on. "[::]" takes IPv6 as well as IPv4, on clusters whose nodes have it.
bind: 0.0.0.0

service:
  type: ClusterIP
  port: 8085
  # Shown by cloud balancers only when set.
  loadBalancerClass: ""
  annotations: {}
  # ClientIP keeps a client's connections on one pod. Not needed: any pod settles any lease unless EXACTLY_ONCE_SCOPE is node.
  sessionAffinity: None

# An Ingress for the API port, with ingress-nginx annotations for gRPC, long streams and sticky routing.
ingress:
  enabled: false
  className: ""
  hosts: []
  # The certificate for these hosts. Most controllers accept gRPC only over TLS.
  tlsSecretName: ""
  # Added to the chart's annotations, or overriding them.
  annotations: {}

# A Gateway API route for gRPC clients.
grpcRoute:
  enabled: false
  # The Gateways to attach to, such as [{name: public, namespace: gateways}].
  parentRefs: []
  hostnames: []
  # envoyGateway or istio: also creates that controller's policy for long streams and sticky routing.
  controller: ""
  annotations: {}

# What the Ingress and the GRPCRoute hash to choose a pod: clientAddress, subscription or none.
# auto means clientAddress with EXACTLY_ONCE_SCOPE: node, and otherwise none.
stickyRouting: auto

serviceAccount:
  create: true
  # Mounts the pod's own token and the cluster's CA certificate, for AUTH_OIDC_TOKEN_FILES and AUTH_OIDC_CA_FILE.
  automountToken: false
  # Empty: the release's full name, or "default" when none is created.
  name: ""
  annotations: {}

# How a pod stops. Kubernetes ends it after `delaySeconds`, `seconds` and a margin for the broker's last writes.
drain:
  # Health is NOT_SERVING for this long, while everything is still served, so that the Service's endpoints follow.
  delaySeconds: 5
  seconds: 25
  marginSeconds: 35

probes:
  # Time the broker has to read its log before the pod is given up: failureThreshold times periodSeconds.
  startup:
    periodSeconds: 5
    failureThreshold: 120
    timeoutSeconds: 3
  # Serving only while the broker answers and the server is not draining.
  readiness:
    periodSeconds: 5
    failureThreshold: 2
    timeoutSeconds: 2
  # The process answers; a broker that is away is no reason to restart it.
  liveness:
    periodSeconds: 10
    failureThreshold: 6
    timeoutSeconds: 5

resources:
  requests:
    cpu: 250m
    memory: 256Mi
  limits:
    memory: 1Gi

# Not in embedded mode.
autoscaling:
  enabled: false
  minReplicas: 2
  maxReplicas: 8
  targetCPUUtilizationPercentage: 70
  # 0 leaves memory out.
  targetMemoryUtilizationPercentage: 0
  # Consumers must reconnect when a pod goes, so it goes slowly.
  scaleDownStabilizationSeconds: 600

# Not in embedded mode: with one pod, a budget keeps nodes from being drained.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

networkPolicy:
  enabled: false
  # Who may reach the API; empty: every pod of the namespace. Items as in a NetworkPolicy's `from`.
  from: []
  # Ports the server may connect to for the broker, beside DNS (redis mode).
  brokerPorts: [6379]
  # Ports of push endpoints; empty when nothing is pushed.
  pushPorts: [443]
  # Further egress rules, as they are.
  extraEgress: []

# Metrics and the console on a port of their own, metrics without authentication: networkPolicy keeps others than `metrics.from` away.
metrics:
  enabled: true
  port: 9090
  # Serves this port, including the console, over HTTPS with the certificate in tls.secretName.
  tls: false
  # Who may scrape, with networkPolicy; empty: every pod of the namespace. Items as in a NetworkPolicy's `from`.
  from: []
  # These two need Prometheus' operator.
  serviceMonitor:
    enabled: false
    interval: 30s
    # How Prometheus verifies the certificate when the port uses TLS, for example `ca` and `serverName`.
    tlsConfig: {}
    labels: {}
  # Google's metric names, and alerts.
  prometheusRule:
    enabled: false
    labels: {}
  # A ConfigMap that Grafana's sidecar picks up.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}

# The console, on the port of the metrics. Without a password it only shows things, and no messages.
console:
  # Secret with the password of its operators, 12 bytes or more; read again when it changes.
  passwordSecret:
    name: ""
    key: password
  # Names that browsers reach it by, beside addresses and localhost (kubectl port-forward).
  hosts: []

# A CronJob that takes online backups through the admin port. Requires console.passwordSecret.
backup:
  enabled: false
  schedule: "0 3 * * *"
  # Empty: the time zone of the cluster's controller manager.
  timeZone: ""
  # Older archives are deleted after a successful backup.
  keep: 7
  # A job that takes longer fails, so that it cannot block the following ones.
  activeDeadlineSeconds: 21600
  # The volume for the archives. It is kept when the release is uninstalled.
  persistence:
    existingClaim: ""
    size: 20Gi
    storageClass: ""
  # The CA certificates for an admin port that uses TLS. Empty name: tls.secretName.
  caSecret:
    name: ""
    key: ca.crt
  # Empty: the same as the nodes'.
  resources: {}
  podAnnotations: {}

# The pod that `helm test` runs. It calls the health service through the Service.
test:
  enabled: true
  # A kubernetes.io/tls Secret with a client certificate. With tls.clientAuth: required, there is no test without it.
  clientCertSecretName: ""

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
# Empty in redis and postgres mode: spread over nodes where possible.
topologySpreadConstraints: []

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
