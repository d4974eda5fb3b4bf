{{- define "landline.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" -}}
{{- end -}}

{{- /* 52 characters: a StatefulSet's pods and its revision label add to the name. */ -}}
{{- define "landline.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 52 | trimSuffix "-" -}}
{{- else -}}
{{- $name := include "landline.name" . -}}
{{- if contains $name .Release.Name -}}
{{- .Release.Name | trunc 52 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "landline.selector" -}}
app.kubernetes.io/name: {{ include "landline.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "landline.ownLabels" -}}
{{ include "landline.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- /* Selectors depend on the chart's own labels, so commonLabels cannot override them. */ -}}
{{- define "landline.labels" -}}
{{- merge (include "landline.ownLabels" . | fromYaml) (.Values.commonLabels | default dict) | toYaml -}}
{{- end -}}

{{- /* Takes (dict "root" ROOT), with optional "labels" and "annotations" that override the common ones. Prints both fields. */ -}}
{{- define "landline.metadata" -}}
labels:
  {{- mergeOverwrite (include "landline.labels" .root | fromYaml) (.labels | default dict) | toYaml | nindent 2 }}
{{- with mergeOverwrite dict (.root.Values.commonAnnotations | default dict) (.annotations | default dict) (include "landline.restoreWave" .root | fromJson) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "landline.serviceAccount" -}}
{{- if .Values.serviceAccount.create -}}
{{- default (include "landline.fullname" .) .Values.serviceAccount.name -}}
{{- else -}}
{{- default "default" .Values.serviceAccount.name -}}
{{- end -}}
{{- end -}}

{{- define "landline.image" -}}
{{- if .Values.image.digest -}}
{{- printf "%s@%s" .Values.image.repository .Values.image.digest -}}
{{- else -}}
{{- printf "%s:%s" .Values.image.repository (default .Chart.AppVersion .Values.image.tag) -}}
{{- end -}}
{{- end -}}

{{- /* Empty unless the API port uses TLS. */ -}}
{{- define "landline.tls" -}}
{{- if or .Values.tls.secretName (hasKey .Values.secretSettings "TLS_CERT_FILE") (get .Values.settings "TLS_CERT_FILE") -}}
true
{{- end -}}
{{- end -}}

{{- define "landline.clientAuth" -}}
{{- if .Values.tls.secretName -}}
{{- .Values.tls.clientAuth -}}
{{- else -}}
{{- include "landline.keyword" (list . "TLS_CLIENT_AUTH") | default "off" -}}
{{- end -}}
{{- end -}}

{{- /* The handler of the startup and liveness probes. */ -}}
{{- define "landline.alive" -}}
{{- if eq (include "landline.clientAuth" .) "required" -}}
httpGet: {path: /livez, port: metrics{{ if include "landline.adminTls" . }}, scheme: HTTPS{{ end }}}
{{- else if include "landline.tls" . -}}
httpGet: {path: /, port: pubsub, scheme: HTTPS}
{{- else -}}
httpGet: {path: /, port: pubsub}
{{- end -}}
{{- end -}}

{{- define "landline.ready" -}}
{{- if eq (include "landline.clientAuth" .) "required" -}}
httpGet: {path: /readyz, port: metrics{{ if include "landline.adminTls" . }}, scheme: HTTPS{{ end }}}
{{- else if include "landline.tls" . -}}
exec: {command: [/usr/local/bin/landline, healthcheck]}
{{- else -}}
grpc: {port: 8085}
{{- end -}}
{{- end -}}

{{- define "landline.adminTls" -}}
{{- if or .Values.metrics.tls .Values.settings.ADMIN_TLS_CERT_FILE -}}true{{- end -}}
{{- end -}}

{{- /* The annotations, as JSON, with which a Service selects the chart's ServersTransport. */ -}}
{{- define "landline.transportAnnotations" -}}
{{- $name := printf "%s-%s@kubernetescrd" .Release.Namespace (include "landline.fullname" .) -}}
{{- ternary dict (dict "traefik.ingress.kubernetes.io/service.serverstransport" $name) (empty .Values.tls.traefikTransport) | toJson -}}
{{- end -}}

{{- /* How the ServiceMonitor verifies the admin port, as JSON. Prometheus connects to a pod's address, which no certificate names. */ -}}
{{- define "landline.scrapeTls" -}}
{{- $config := .Values.metrics.serviceMonitor.tlsConfig | default dict -}}
{{- if and .Values.metrics.tls (not $config) -}}
  {{- $ca := dict "secret" (dict "name" .Values.tls.secretName "key" "ca.crt") -}}
  {{- $config = dict "ca" $ca "serverName" (include "landline.adminHost" .) -}}
{{- end -}}
{{- toJson $config -}}
{{- end -}}

{{- /* The value of OTLP_RESOURCE_ATTRIBUTES. */ -}}
{{- define "landline.resource" -}}
{{- $given := merge (dict) .Values.otlp.resourceAttributes (dict "k8s.namespace.name" .Release.Namespace) -}}
{{- $pairs := list -}}
{{- range $name, $value := $given -}}
{{- $pairs = append $pairs (printf "%s=%s" $name (include "landline.scalar" $value)) -}}
{{- end -}}
{{- join "," $pairs -}}
{{- end -}}

{{- /* What the Ingress and the GRPCRoute hash to choose a pod: clientAddress, subscription or none. */ -}}
{{- define "landline.sticky" -}}
{{- if ne .Values.stickyRouting "auto" -}}
{{- .Values.stickyRouting -}}
{{- else if has (include "landline.keyword" (list . "EXACTLY_ONCE_SCOPE")) (list "node" "unknown") -}}
clientAddress
{{- else -}}
none
{{- end -}}
{{- end -}}

{{- /* Takes a Redis, PostgreSQL or HTTP URL with any number of hosts. Prints their ports, separated by spaces. */ -}}
{{- define "landline.urlPorts" -}}
{{- $ports := list -}}
{{- if . -}}
  {{- $scheme := splitList "://" . | first -}}
  {{- $default := get (dict "http" "80" "https" "443" "postgres" "5432" "postgresql" "5432") $scheme | default (ternary "26379" "6379" (hasSuffix "+sentinel" $scheme)) -}}
  {{- range regexReplaceAll `^.*?://(?:[^/?]*@)?([^/?]*).*$` . "${1}" | splitList "," -}}
    {{- $ports = append $ports (regexFind `:\d+$` . | trimPrefix ":" | default $default) -}}
  {{- end -}}
{{- end -}}
{{- uniq $ports | join " " -}}
{{- end -}}

{{- /* The Redis ports that the network policy allows, separated by spaces. A list in the values is never extended. */ -}}
{{- define "landline.brokerPorts" -}}
{{- if kindIs "slice" .Values.networkPolicy.brokerPorts -}}
  {{- join " " .Values.networkPolicy.brokerPorts -}}
{{- else -}}
  {{- /* A URL in a Secret cannot be read here, and may name Sentinels. */ -}}
  {{- print "6379 " (include "landline.urlPorts" .Values.redis.url | default "26379") | splitList " " | uniq | join " " -}}
{{- end -}}
{{- end -}}
