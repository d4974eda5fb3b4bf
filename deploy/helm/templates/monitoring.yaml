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
  {{- $backupPrefix := include "landline.fullname" . | trunc 45 | trimSuffix "-" }}
  {{- if not (contains "landline" $backupPrefix) }}
  {{- $rules = replace ".*landline.*-backup" (print $backupPrefix "-backup") $rules }}
  {{- end }}
  {{- with .Values.metrics.prometheusRule.runbookUrl }}
  {{- $rules = replace "docs/operating/runbooks.md#" (print . "#") $rules }}
  {{- end }}
  {{- $rules | fromYaml | toYaml | nindent 2 }}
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
