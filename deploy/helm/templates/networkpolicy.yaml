{{- include "landline.normalize" . -}}
{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "landline.fullname" . }}
  {{- include "landline.metadata" (dict "root" .) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "landline.selector" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        {{- if .Values.networkPolicy.from }}
        {{- toYaml .Values.networkPolicy.from | nindent 8 }}
        {{- else }}
        - podSelector: {}
        {{- end }}
      ports:
        - port: pubsub
          protocol: TCP
    {{- if .Values.keda.enabled }}
    - from:
        {{- toYaml .Values.keda.from | nindent 8 }}
      ports:
        - port: pubsub
          protocol: TCP
    {{- end }}
    {{- if .Values.metrics.enabled }}
    - from:
        {{- if .Values.metrics.from }}
        {{- toYaml .Values.metrics.from | nindent 8 }}
        {{- else }}
        - podSelector: {}
        {{- end }}
      ports:
        - port: metrics
          protocol: TCP
    {{- end }}
    {{- if .Values.console.service.enabled }}
    - from:
        {{- .Values.console.from | default (list (dict "podSelector" dict)) | toYaml | nindent 8 }}
      ports:
        - port: console
          protocol: TCP
    {{- end }}
    {{- if and .Values.networkPolicy.from (include "landline.testable" .) }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "landline.jobLabels" (list . "test") | nindent 14 }}
      ports:
        - port: pubsub
          protocol: TCP
    {{- end }}
    {{- if and .Values.networkPolicy.from .Values.scheduler.jobs }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "landline.jobLabels" (list . "cron") | nindent 14 }}
      ports:
        - port: pubsub
          protocol: TCP
    {{- end }}
    {{- if and .Values.metrics.from .Values.backup.enabled }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "landline.jobLabels" (list . "backup") | nindent 14 }}
      ports:
        - port: metrics
          protocol: TCP
    {{- end }}
  egress:
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    {{- if eq .Values.mode "postgres" }}
    - ports:
        - {port: {{ required "postgres.port must be a port" .Values.postgres.port }}, protocol: TCP}
    {{- else if eq .Values.mode "redis" }}
    - ports:
        {{- range include "landline.brokerPorts" . | splitList " " | compact }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.pushPorts }}
    - ports:
        {{- range . }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- with include "landline.exportPorts" . | splitList " " | compact }}
    - ports:
        {{- range . }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- with .Values.console.oidc.issuer }}
    - ports:
        - {port: {{ include "landline.urlPorts" . }}, protocol: TCP}
    {{- end }}
    {{- if .Values.otlp.endpoint }}
    - ports:
        {{- /* A Service may map the endpoint's port to the collector's default one. */}}
        {{- range ternary (list "4317" (include "landline.urlPorts" .Values.otlp.endpoint)) (list .Values.otlp.port) (empty .Values.otlp.port) | uniq }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
