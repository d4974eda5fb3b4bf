{{- include "landline.normalize" . -}}
{{- include "landline.check" . -}}
{{- /* `helm template` does not print the notes. */ -}}
{{- range include "landline.warnings" . | splitList "\n" | compact -}}
# WARNING: {{ . }}
{{ end -}}
{{- if eq .Values.mode "embedded" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "landline.fullname" . }}
  {{- include "landline.metadata" (dict "root" . "annotations" (include "landline.statefulSetAnnotations" . | fromJson)) | nindent 2 }}
spec:
  # Only one process can open the data directory.
  replicas: 1
  serviceName: {{ include "landline.fullname" . }}-pods
  {{- if eq (include "landline.podManagementPolicy" .) "Parallel" }}
  podManagementPolicy: Parallel
  {{- end }}
  {{- if or (ne .Values.persistence.whenDeleted "Retain") (ne .Values.persistence.whenScaled "Retain") }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ .Values.persistence.whenDeleted }}
    whenScaled: {{ .Values.persistence.whenScaled }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "landline.selector" . | nindent 6 }}
  template:
    {{- include "landline.pod" . | nindent 4 }}
  {{- if not .Values.persistence.existingClaim }}
  volumeClaimTemplates:
    - metadata:
        name: data
        {{- with .Values.persistence.annotations }}
        annotations:
          {{- toYaml . | nindent 10 }}
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "landline.claimTemplateSize" . }}
  {{- end }}
{{- else -}}
{{- $kept := include "landline.keptReplicas" . -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "landline.fullname" . }}
  {{- $annotations := ternary (dict "landline/keeps-replicas" "true") dict (not (empty $kept)) }}
  {{- if include "landline.moving" . }}{{ $_ := set $annotations "landline/move" (include "landline.moveJob" .) }}{{ end }}
  {{- include "landline.metadata" (dict "root" . "annotations" $annotations) | nindent 2 }}
spec:
  {{- if not .Values.autoscaling.enabled }}
  replicas: {{ .Values.replicas }}
  {{- else if $kept }}
  replicas: {{ $kept }}
  {{- end }}
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      {{- include "landline.selector" . | nindent 6 }}
  template:
    {{- include "landline.pod" . | nindent 4 }}
{{- end }}
