{{- include "landline.normalize" . -}}
{{- include "landline.checkExports" . -}}
{{- if include "landline.exports" . -}}
# Not part of the pods' checksum: nodes reload the file without a restart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "landline.fullname" . }}-exports
  {{- include "landline.metadata" (dict "root" . "annotations" (include "landline.largeObject" . | fromJson)) | nindent 2 }}
data:
  exports.json: {{ pick .Values.exports "buckets" "datasets" | toJson | quote }}
{{- end }}
