{{- include "landline.normalize" . -}}
{{- if include "landline.moving" . -}}
{{- $pod := include "landline.movePod" . -}}
{{- /* Not a hook, because the same upgrade or sync must delete the StatefulSet. A Job's pod is immutable, so a changed one gets another name. */ -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "landline.fullname" . }}-move-{{ sha256sum $pod | trunc 5 }}
  {{- include "landline.metadata" (dict "root" .) | nindent 2 }}
spec:
  # A move can be repeated, and the nodes wait for it, so it does not give up.
  backoffLimit: 1000000
  template:
    {{- $pod | nindent 4 }}
{{- end }}
