{{- include "landline.normalize" . -}}
{{- if .Values.auth.policy -}}
# Not part of the pods' checksum: nodes reload the policy without a restart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "landline.fullname" . }}-policy
  labels:
    {{- include "landline.labels" . | nindent 4 }}
data:
  policy.json: {{ .Values.auth.policy | toJson | quote }}
{{- end }}
