{{- include "landline.normalize" . -}}
{{- if include "landline.moving" . -}}
{{- /* Not a hook, because the same upgrade or sync must delete the StatefulSet. */ -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "landline.moveJob" . }}
  {{- include "landline.metadata" (dict "root" .) | nindent 2 }}
spec:
  # A move can be repeated, and the nodes wait for it, so it does not give up.
  backoffLimit: 1000000
  template:
    {{- include "landline.movePod" . | nindent 4 }}
{{- end }}
