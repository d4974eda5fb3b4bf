{{- if and (ne .Values.mode "embedded") .Values.podDisruptionBudget.enabled -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "landline.fullname" . }}
  labels:
    {{- include "landline.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.podDisruptionBudget.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "landline.selector" . | nindent 6 }}
{{- end }}
