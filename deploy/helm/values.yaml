# A value whose name ends in "Secret" is the name of a Secret, or {name: NAME, key: KEY} to use another key than the default.

# Where messages are stored.
#   embedded   one pod (StatefulSet) with a volume
#   redis      any number of pods (Deployment) that share one Redis or Valkey
#   postgres   any number of pods (Deployment) that share one PostgreSQL database
mode: embedded

image:
  repository: landline
  # Empty: the chart's appVersion.
  tag: ""
  # sha256:...; overrides the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

nameOverride: ""
fullnameOverride: ""

# Added to every object and pod, except extraResources and the StatefulSet's claim template, which is immutable.
commonLabels: {}
commonAnnotations: {}

# Pods in redis and postgres mode, while autoscaling is off.
replicas: 2

# In embedded mode, Parallel lets a rollback replace a pod that fails to start. Kubernetes cannot change it later.
# Empty: Parallel for a new StatefulSet. Without access to the cluster, as in Argo CD, empty means OrderedReady.
podManagementPolicy: ""

postgres:
  # The Secret with the connection URL (key: uri), such as CloudNativePG's CLUSTER-app. Credentials are reloaded automatically.
  urlSecret: null
  # URL parameters to append, such as {sslmode: require, max_size: 80GB}. The Secret's URL must then have none.
  parameters: {}
  # The port that the network policy allows.
  port: 5432
  # The server's max_connections. The chart warns if the pods could open more.
  maxConnections: 100

redis:
  # redis://, rediss://, redis+cluster://, rediss+cluster://, redis+sentinel:// or rediss+sentinel://; or the same with valkey
  url: ""
  # The Secret with the URL (key: url). Required instead of `url` if the URL contains a password, which is reloaded automatically.
  urlSecret: null

persistence:
  # A PersistentVolumeClaim to use instead of creating one. The other values in this section then have no effect.
  existingClaim: ""
  size: 10Gi
  # Empty: the cluster's default class. Use local or block storage, not a shared file system.
  storageClass: ""
  annotations: {}
  # What happens to the volume when the release is uninstalled or scaled to zero: Retain or Delete (Kubernetes 1.27 or newer).
  whenDeleted: Retain
  whenScaled: Retain

# With mode redis or postgres: a Job moves the data from the embedded broker's volume, and the nodes wait for it.
moveFromEmbedded: false

# Landline's settings, without the prefix CONNECTORS_GCP_, as strings, numbers or booleans.
# AUTH is required: enforce, or off to give full access to anyone who can reach the pods.
settings: {}
#  AUTH: enforce
#  DEFAULT_ACK_DEADLINE_SECONDS: 30
#  DURABILITY_DECLARATIONS: appendfsync-always

# Schemas, topics, subscriptions and policies to create before a pod is ready, in the format of PRELOAD_FILE.
# Existing resources are not changed unless settings.PRELOAD_EXISTING is merge or update.
# `landline import` writes this format.
preload: {}
#  topics:
#    - name: projects/demo/topics/orders
#  subscriptions:
#    - name: projects/demo/subscriptions/billing
#      topic: projects/demo/topics/orders
#      ackDeadlineSeconds: 30

# Settings whose values come from Secrets. Use this for any value with a credential, because `settings` is stored in a ConfigMap.
secretSettings: {}
#  PUSH_PROXY: {name: push-proxy, key: url}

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
  #  quotas:
  #    shop: {topics: 200, stored_bytes: 50GiB}
  # The Secret with the public keys from `landline keys create` (key: keys.json). Changes apply without a restart.
  keysSecret: null
  # The Secret with 32 or more random characters (key: signing-secret.key) that keep a backup from being used to create tokens.
  # By default, `helm install` and `helm upgrade` generate one. Set it if you use `helm template` or Argo CD.
  signingSecret: null

# Encrypts the data of messages before it reaches the broker. If the keys are lost, so are the messages.
encryption:
  # The Secret with the file from `landline encryption-keys` (key: encryption-keys.yaml). Changes apply without a restart.
  keysSecret: null

# Destinations of Cloud Storage and BigQuery subscriptions.
exports:
  # The content of EXPORTS_FILE. Changes apply without a restart.
  buckets: {}
  #  archive: {url: "file:///var/exports", projects: [shop]}
  datasets: {}
  # Secrets with credential files. Each is mounted at /etc/landline-secrets/NAME.
  secrets: []
  # A PersistentVolumeClaim for file:// buckets, mounted at /var/exports. With several pods, it must be ReadWriteMany.
  existingClaim: ""
  # The ports that the network policy allows. Default: those of the endpoints and database URLs.
  ports: null

# Additional Kubernetes objects, as maps or strings. Each is rendered as a template.
extraResources: []

# Additional environment variables and volumes, as in a pod spec.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Additional containers in the nodes' pods, as in a pod spec. Their securityContext defaults to the node's.
initContainers: []
extraContainers: []

# With a certificate, the API port accepts only TLS, and the probes use HTTPS and `landline healthcheck`.
# If client certificates are required, the probes use the admin port, which must then be enabled.
tls:
  # A Secret of type kubernetes.io/tls, such as one from cert-manager. Reloaded automatically.
  secretName: ""
  # FULLNAME.NAMESPACE of the release whose Services the certificate names. If set, the chart fails under any other name or
  # namespace. `landline init` sets it.
  issuedFor: ""
  # Client certificates: off, optional or required.
  clientAuth: "off"
  # The Secret with the clients' CA certificates in ca.crt. Empty: secretName.
  clientCaSecretName: ""
  # Creates the ServersTransport with which Traefik verifies the nodes behind an Ingress. Needs Traefik's CRDs, ca.crt in
  # secretName, and a certificate for FULLNAME.NAMESPACE.
  traefikTransport: false

# Metrics and spans for an OpenTelemetry collector.
otlp:
  # Such as http://otel-collector.monitoring:4317; empty sends nothing.
  endpoint: ""
  protocol: grpc
  # off, or a number from 0 to 1: the sampling ratio for requests without a trace context.
  traces: "off"
  metricsSeconds: 60
  # Added to service.name, service.instance.id (the pod), service.version and k8s.namespace.name, or overriding them.
  resourceAttributes: {}
  # The Secret with the value of OTLP_HEADERS (key: headers). Reloaded automatically.
  headersSecret: null
  # The Secret with the collector's CA certificates (key: ca.crt).
  caSecret: null
  # The collector port that the network policy allows. Default: 4317 and the port of the endpoint.
  port: null

# Admits KEDA in the network policy. It reads backlogs from the API port; see deploy/keda.
keda:
  enabled: false
  # Where KEDA's operator runs. Items as in a NetworkPolicy's `from`.
  from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: keda

# The listen address. "[::]" accepts IPv6 and IPv4, if the cluster supports IPv6.
bind: 0.0.0.0

service:
  type: ClusterIP
  port: 8085
  # A fixed address in the cluster's Service range, for hostAliases. Empty: Kubernetes chooses one. It cannot be changed later.
  clusterIP: ""
  # The class of a LoadBalancer Service. Empty: the cluster's default.
  loadBalancerClass: ""
  # The client networks that a LoadBalancer Service admits, in CIDR notation. Empty: all.
  loadBalancerSourceRanges: []
  # For NodePort and LoadBalancer. Default: Kubernetes chooses a port.
  nodePort: null
  # For NodePort and LoadBalancer: Cluster, or Local to preserve client addresses.
  externalTrafficPolicy: ""
  annotations: {}
  # ClientIP keeps a client's connections on one pod. Needed only if EXACTLY_ONCE_SCOPE is node.
  sessionAffinity: None

# An Ingress for the API port, with the annotations that Traefik and ingress-nginx need for gRPC. Prefer grpcRoute.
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

# The termination grace period is the sum of these. The margin is for the broker's last writes.
drain:
  # A stopping pod keeps serving for this long while it reports NOT_SERVING, so that the Service can remove it.
  # Default: 5, or 0 in embedded mode, where no other pod can take over.
  delaySeconds: null
  seconds: 25
  marginSeconds: 35

probes:
  # The broker has failureThreshold times periodSeconds to read its log before the pod is restarted.
  # Default: 600 times 1 second. If you set only one of them, the other is 120 times or 5 seconds.
  startup:
    timeoutSeconds: 3
  # Succeeds while the broker is reachable and the node is not draining.
  readiness:
    periodSeconds: 5
    failureThreshold: 2
    timeoutSeconds: 2
  # Succeeds while the process responds, even if the broker is unreachable.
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
  # 0 ignores memory.
  targetMemoryUtilizationPercentage: 0
  # Scales down slowly, because consumers must reconnect when a pod stops.
  scaleDownStabilizationSeconds: 600

# Not in embedded mode: with one pod, a budget would block `kubectl drain`.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

networkPolicy:
  enabled: false
  # Who may reach the API; empty: every pod of the namespace. Items as in a NetworkPolicy's `from`.
  from: []
  # The Redis and Sentinel ports that a node may connect to.
  # Default: 6379 and the ports in redis.url, or 6379 and 26379 with redis.urlSecret.
  brokerPorts: null
  # Ports of push endpoints; empty when nothing is pushed.
  pushPorts: [443]
  # Additional egress rules.
  extraEgress: []

# The admin port, for metrics and the console. Metrics need no authentication; restrict access with networkPolicy and `from`.
metrics:
  enabled: true
  port: 9090
  # Serves this port, including the console, over HTTPS with the certificate in tls.secretName.
  tls: false
  # Who may scrape, with networkPolicy; empty: every pod of the namespace. Items as in a NetworkPolicy's `from`.
  from: []
  # These two need the Prometheus Operator.
  serviceMonitor:
    enabled: false
    interval: 30s
    # How Prometheus verifies the certificate when the port uses TLS, for example `ca` and `serverName`.
    # Empty with `tls`: by ca.crt in tls.secretName, and the name FULLNAME-pods.NAMESPACE.svc.
    tlsConfig: {}
    labels: {}
  # Google's metric names, and alerts.
  prometheusRule:
    enabled: false
    # The URL of your copy of docs/operating/runbooks.md. Each alert's runbook_url adds its section. Empty: that path.
    runbookUrl: ""
    labels: {}
  # A ConfigMap that Grafana's sidecar picks up.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}

# The console, on the admin port. With a password or settings.AUTH: enforce, it requires credentials. Otherwise it is read-only and
# hides messages.
console:
  # The Secret with the password (key: password), at least 12 bytes. Reloaded automatically.
  passwordSecret: null
  # Host names of the console, in addition to IP addresses and localhost (kubectl port-forward).
  hosts: []
  # A second port for teams, with the Service FULLNAME-console. It always requires credentials and has no /metrics.
  # Requires settings.AUTH: enforce. metrics.tls also applies to it.
  service:
    enabled: false
    port: 9091
  # Who may reach that port, with networkPolicy; empty: every pod of the namespace. Items as in a NetworkPolicy's `from`.
  from: []
  # Where browsers reach the console, such as https://landline.shop.example. Required for single sign-on and the routes.
  url: ""
  # Single sign-on. Register the redirect URI URL/login/callback with the provider.
  oidc:
    # One of settings.AUTH_OIDC_ISSUERS.
    issuer: ""
    clientId: ""
    # The Secret with the client secret (key: client-secret), unless the client is public. Reloaded automatically.
    credentialsSecret: null
    # In addition to openid. Empty: email and profile.
    scopes: []
  # A Gateway API route from the host of `url` to the console's Service.
  httpRoute:
    enabled: false
    # The Gateways to attach to, such as [{name: public, sectionName: https}].
    parentRefs: []
    # As in an HTTPRoute's rule. {request: 0s} keeps a gateway's default timeout from ending live tails and redrives.
    timeouts: {}
    annotations: {}
  # The same as an Ingress.
  ingress:
    enabled: false
    className: ""
    tlsSecretName: ""
    annotations: {}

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
  # LandlineBackupTooOld fires when the newest backup is older than this.
  maxAgeHours: 36
  # The age public keys to encrypt the archives to.
  recipients: []
  # An S3 location instead of a volume, with the keys of a bucket in `exports` except `projects`. A restore uses it too.
  s3: {}
  #  url: s3://backups/landline
  #  endpoint: https://s3.example.com
  #  access_key_id_file: /etc/landline-secrets/landline-s3/id
  #  secret_access_key_file: /etc/landline-secrets/landline-s3/secret
  # Secrets with the files that `s3` names. Each is mounted at /etc/landline-secrets/NAME.
  secrets: []
  # The volume for the archives. Helm, Argo CD and Flux never delete it.
  persistence:
    existingClaim: ""
    size: 20Gi
    storageClass: ""
  # The Secret with the CA certificates for an admin port that uses TLS (key: ca.crt). Default: tls.secretName.
  caSecret: null
  # Empty: the same as the nodes'.
  resources: {}
  podAnnotations: {}

# Restores a backup before the release is installed or upgraded. Fails, and changes nothing, if the broker has data.
restore:
  # The name or the s3:// URL of the archive, as in the backup job's log.
  archive: ""
  # The Secret with the age private key of an encrypted archive (key: identity).
  identitySecret: null
  # Restores push and export subscriptions paused.
  paused: false
  # The PersistentVolumeClaim that has the archive. Empty: the one in `backup`.
  existingClaim: ""
  # The Job fails after this time, which includes waiting for its volumes.
  activeDeadlineSeconds: 3600

# CronJobs that publish messages, in place of Cloud Scheduler. docs/using/recipes.md converts existing jobs.
scheduler:
  jobs: {}
  #  nightly-report:
  #    schedule: "0 3 * * *"
  #    timeZone: Europe/Berlin
  #    topic: projects/shop/topics/reports
  #    data: '{"period": "day"}'
  #    attributes: {origin: schedule}
  # The Secret with a service account key that may publish (key: key.json), for settings.AUTH: enforce.
  keySecret: null
  # A kubernetes.io/tls Secret with a client certificate, for tls.clientAuth.
  clientCertSecretName: ""
  # The URL that the jobs connect to. Empty: the Service, as FULLNAME.NAMESPACE.
  endpoint: ""
  # The Secret with the CA certificates (key: ca.crt). Default: tls.secretName, or the system's if endpoint is set.
  caSecret: null
  # The time limit of one run, including its retries.
  activeDeadlineSeconds: 600
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 128Mi}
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
# Empty in redis and postgres mode: spread over hosts where possible.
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
