{{- include "landline.normalize" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "landline.fullname" . }}
  {{- /* The next upgrade reads these to detect a change of storage. */}}
  {{- $storage := dict "landline/mode" .Values.mode }}
  {{- if eq .Values.mode "embedded" }}{{ $_ := set $storage "landline/claim" (include "landline.claim" .) }}{{ end }}
  {{- include "landline.metadata" (dict "root" . "annotations" $storage) | nindent 2 }}
data:
  CONNECTORS_GCP_PORT: "8085"
  CONNECTORS_GCP_BIND: {{ .Values.bind | quote }}
  CONNECTORS_GCP_ADMIN_ADDRESS: {{ ternary (printf "%s:%d" .Values.bind (int .Values.metrics.port)) "" .Values.metrics.enabled | quote }}
  CONNECTORS_GCP_DRAIN_DELAY_SECONDS: {{ .Values.drain.delaySeconds | quote }}
  CONNECTORS_GCP_DRAIN_SECONDS: {{ .Values.drain.seconds | quote }}
  {{- if eq .Values.mode "embedded" }}
  CONNECTORS_GCP_BROKER_URL: embedded:/data
  {{- else if and (eq .Values.mode "redis") .Values.redis.url }}
  CONNECTORS_GCP_BROKER_URL: {{ .Values.redis.url | quote }}
  {{- end }}
  {{- if .Values.preload }}
  CONNECTORS_GCP_PRELOAD_FILE: /etc/landline/preload.json
  {{- end }}
  {{- if include "landline.exports" . }}
  CONNECTORS_GCP_EXPORTS_FILE: /etc/landline-exports/exports.json
  {{- end }}
  {{- with .Values.auth.admins }}
  CONNECTORS_GCP_AUTH_ADMINS: {{ join "," . | quote }}
  {{- end }}
  {{- if .Values.auth.policy }}
  CONNECTORS_GCP_AUTH_POLICY_FILE: /etc/landline-auth-policy/policy.json
  {{- end }}
  {{- if .Values.auth.keysSecret.name }}
  CONNECTORS_GCP_AUTH_KEYS_FILE: /etc/landline-auth-keys/keys.json
  {{- end }}
  {{- if .Values.encryption.keysSecret.name }}
  CONNECTORS_GCP_ENCRYPTION_KEYS_FILE: /etc/landline-encryption/encryption-keys.yaml
  {{- end }}
  {{- if .Values.metrics.tls }}
  CONNECTORS_GCP_ADMIN_TLS_CERT_FILE: /etc/landline-tls/tls.crt
  CONNECTORS_GCP_ADMIN_TLS_KEY_FILE: /etc/landline-tls/tls.key
  {{- end }}
  {{- with .Values.tls }}
  {{- if .secretName }}
  CONNECTORS_GCP_TLS_CERT_FILE: /etc/landline-tls/tls.crt
  CONNECTORS_GCP_TLS_KEY_FILE: /etc/landline-tls/tls.key
  {{- if ne .clientAuth "off" }}
  CONNECTORS_GCP_TLS_CLIENT_AUTH: {{ .clientAuth | quote }}
  CONNECTORS_GCP_TLS_CLIENT_CA_FILE: {{ ternary "/etc/landline-tls-clients/ca.crt" "/etc/landline-tls/ca.crt" (ne .clientCaSecretName "") }}
  {{- end }}
  {{- end }}
  {{- end }}
  {{- if .Values.otlp.endpoint }}
  CONNECTORS_GCP_OTLP_ENDPOINT: {{ .Values.otlp.endpoint | quote }}
  CONNECTORS_GCP_OTLP_PROTOCOL: {{ .Values.otlp.protocol | quote }}
  CONNECTORS_GCP_OTLP_TRACES: {{ include "landline.scalar" .Values.otlp.traces | quote }}
  CONNECTORS_GCP_OTLP_METRICS_SECONDS: {{ .Values.otlp.metricsSeconds | toString | quote }}
  CONNECTORS_GCP_OTLP_RESOURCE_ATTRIBUTES: {{ include "landline.resource" . | quote }}
  {{- if .Values.otlp.caSecret.name }}
  CONNECTORS_GCP_OTLP_CA_FILE: /etc/landline-otlp/ca.crt
  {{- end }}
  {{- end }}
  {{- range $key, $value := include "landline.consoleSettings" . | fromYaml }}
  CONNECTORS_GCP_{{ $key }}: {{ $value | quote }}
  {{- end }}
  {{- if .Values.console.passwordSecret.name }}
  CONNECTORS_GCP_ADMIN_PASSWORD_FILE: /etc/landline-console/{{ .Values.console.passwordSecret.key }}
  {{- end }}
  {{- $hosts := append (.Values.console.hosts | default list) .Values.settings.ADMIN_HOSTS }}
  {{- if .Values.backup.enabled }}{{ $hosts = append $hosts (include "landline.adminHost" .) }}{{ end }}
  {{- $hosts = concat $hosts (include "landline.consoleHosts" . | splitList " ") }}
  {{- with compact $hosts }}
  CONNECTORS_GCP_ADMIN_HOSTS: {{ join "," . | quote }}
  {{- end }}
  {{- range $key, $value := omit .Values.settings "ADMIN_HOSTS" "DURABILITY_DECLARATIONS" }}
  CONNECTORS_GCP_{{ $key }}: {{ $value | quote }}
  {{- end }}
{{- if .Values.preload }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "landline.fullname" . }}-preload
  {{- include "landline.metadata" (dict "root" . "annotations" (include "landline.largeObject" . | fromJson)) | nindent 2 }}
data:
  preload.json: {{ .Values.preload | toJson | quote }}
{{- end }}
