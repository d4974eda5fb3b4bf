{{- include "landline.normalize" . -}}
{{- if .Values.metrics.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "landline.fullname" . }}
  {{- include "landline.metadata" (dict "root" . "labels" .Values.metrics.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "landline.selector" . | nindent 6 }}
      app.kubernetes.io/component: pods
  endpoints:
    - port: metrics
      path: /metrics
      interval: {{ .Values.metrics.serviceMonitor.interval }}
      {{- if include "landline.adminTls" . }}
      scheme: https
      tlsConfig: {{ include "landline.scrapeTls" . }}
      {{- end }}
{{- end }}
{{- if .Values.metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "landline.fullname" . }}
  {{- include "landline.metadata" (dict "root" . "labels" .Values.metrics.prometheusRule.labels) | nindent 2 }}
spec:
  {{- $rules := .Files.Get "files/rules.yaml" | replace "> 36 * 3600" (printf "> %d * 3600" (int .Values.backup.maxAgeHours)) }}
  {{- with .Values.metrics.prometheusRule.runbookUrl }}
  {{- $rules = replace "docs/operating/runbooks.md#" (print . "#") $rules }}
  {{- end }}
  {{- $rules = fromYaml $rules }}
  {{- /* Each rule selects only this release's series. Another scrape configuration has its own job, and may set no namespace. */}}
  {{- $nodes := printf "namespace=~\"%s|\"" .Release.Namespace }}
  {{- if .Values.metrics.serviceMonitor.enabled }}
  {{- $nodes = printf "namespace=%q,job=\"%s-pods\"" .Release.Namespace (include "landline.fullname" .) }}
  {{- end }}
  {{- /* Without honor_labels, the CronJob's namespace is in exported_namespace. */}}
  {{- $backups := `(${1}{namespace=%[1]q,cronjob=%[2]q,exported_namespace=""} or label_replace(${1}{exported_namespace=%[1]q,cronjob=%[2]q}, "namespace", %[1]q, "", ""))` }}
  {{- $backups = printf $backups .Release.Namespace (include "landline.backupName" .) }}
  {{- range $rules.groups }}
  {{- range .rules }}
  {{- $expr := regexReplaceAll `\b(up|landline_\w+|process_\w+)\b(?:\{(.*?)\})?` .expr (printf "${1}{%s,${2}}" $nodes) }}
  {{- $expr = regexReplaceAll `\b(kube_cronjob_\w+)(?:\{.*?\})?` $expr $backups }}
  {{- $_ := set . "expr" (replace ",}" "}" $expr) }}
  {{- end }}
  {{- end }}
  {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- if .Values.metrics.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "landline.fullname" . }}-dashboard
  {{- include "landline.metadata" (dict "root" . "labels" .Values.metrics.dashboard.labels) | nindent 2 }}
data:
  landline.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
