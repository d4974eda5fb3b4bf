# The default values of release 0.1.0, which `helm upgrade --reuse-values` substitutes for the current ones.
mode: embedded
image:
  repository: landline
  tag: ''
  digest: ''
  pullPolicy: IfNotPresent
  pullSecrets: []
nameOverride: ''
fullnameOverride: ''
replicas: 2
redis:
  url: ''
  urlSecret: {name: '', key: url}
persistence:
  size: 10Gi
  storageClass: ''
  annotations: {}
  whenDeleted: Retain
  whenScaled: Retain
settings: {AUTH: 'off'}
preload: {}
secretSettings: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
tls: {secretName: '', clientAuth: 'off', clientCaSecretName: ''}
otlp:
  endpoint: ''
  protocol: grpc
  traces: 'off'
  metricsSeconds: 60
  resourceAttributes: {}
  headersSecret: {name: '', key: headers}
  caSecret: {name: '', key: ca.crt}
  port: 4317
keda:
  enabled: false
  from:
  - namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: keda}
bind: 0.0.0.0
service:
  type: ClusterIP
  port: 8085
  loadBalancerClass: ''
  annotations: {}
  sessionAffinity: None
serviceAccount:
  create: true
  name: ''
  annotations: {}
drain: {delaySeconds: 5, seconds: 25, marginSeconds: 35}
probes:
  startup: {periodSeconds: 5, failureThreshold: 120, timeoutSeconds: 3}
  readiness: {periodSeconds: 5, failureThreshold: 2, timeoutSeconds: 2}
  liveness: {periodSeconds: 10, failureThreshold: 6, timeoutSeconds: 5}
resources:
  requests: {cpu: 250m, memory: 256Mi}
  limits: {memory: 1Gi}
autoscaling: {enabled: false, minReplicas: 2, maxReplicas: 8, targetCPUUtilizationPercentage: 70, targetMemoryUtilizationPercentage: 0,
  scaleDownStabilizationSeconds: 600}
podDisruptionBudget: {enabled: true, maxUnavailable: 1}
networkPolicy:
  enabled: false
  from: []
  brokerPorts: [6379]
  pushPorts: [443]
  extraEgress: []
metrics:
  enabled: true
  port: 9090
  from: []
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  dashboard:
    enabled: false
    labels: {grafana_dashboard: '1'}
console:
  passwordSecret: {name: '', key: password}
  hosts: []
podAnnotations: {}
podLabels: {}
priorityClassName: ''
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
