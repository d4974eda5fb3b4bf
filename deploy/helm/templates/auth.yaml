{{- include "landline.normalize" . -}}
{{- if .Values.auth.policy -}}
# Not part of the pods' checksum: nodes reload the policy without a restart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "landline.fullname" . }}-policy
  {{- include "landline.metadata" (dict "root" . "annotations" (include "landline.largeObject" . | fromJson)) | nindent 2 }}
data:
  {{- /* A node requires `projects`, even in a policy that has only quotas. */}}
  policy.json: {{ mergeOverwrite (dict "projects" dict) .Values.auth.policy | toJson | quote }}
{{- end }}
