{{- /* Empty unless the nodes wait for the data of the embedded broker's volume. */ -}}
{{- define "landline.moving" -}}
{{- if and .Values.moveFromEmbedded (ne .Values.mode "embedded") }}true{{ end -}}
{{- end -}}

{{- /* The nodes lack the volume, and tell their move from a rehearsal by this path. */ -}}
{{- define "landline.moveFrom" -}}
{{ printf "/volumes/%s/%s" .Release.Namespace (include "landline.claim" .) | quote }}
{{- end -}}

{{- /* The pod of the Job that moves the data. It waits for the volume and its lock until the StatefulSet's pod has stopped. */ -}}
{{- define "landline.movePod" -}}
metadata:
  {{- include "landline.jobMetadata" (list . "move" dict) | nindent 2 }}
spec:
  {{- include "landline.jobPod" . | fromYaml | merge (dict "restartPolicy" "OnFailure") | toYaml | nindent 2 }}
  containers:
    - name: move
      {{- include "landline.jobContainer" . | nindent 6 }}
        {{- include "landline.jobBrokerEnv" . | trim | nindent 8 }}
        - {name: CONNECTORS_GCP_MOVE_FROM, value: {{ include "landline.moveFrom" . }}}
      args: [move]
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: {{ include "landline.moveFrom" . }}}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: {{ include "landline.claim" . | quote }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end -}}

{{- /* A Job's pod is immutable, so a changed one gets another name. */ -}}
{{- define "landline.moveJob" -}}
{{ include "landline.fullname" . }}-move-{{ include "landline.movePod" . | sha256sum | trunc 5 }}
{{- end -}}

{{- /* Rejects the upgrades that would serve the new broker without the volume's data. */ -}}
{{- define "landline.checkMove" -}}
{{- $name := include "landline.fullname" . -}}
{{- $claim := include "landline.claim" . -}}
{{- if include "landline.moving" . -}}
  {{- if .Values.restore.archive -}}
    {{- fail "moveFromEmbedded and restore.archive: set one of them, not both" -}}
  {{- else if and (include "landline.connected" .) (not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim)) -}}
    {{- fail (printf "moveFromEmbedded: the volume claim %s does not exist. If its data has moved, remove the value." $claim) -}}
  {{- end -}}
{{- else if ne .Values.mode "embedded" -}}
  {{- $jobName := lookup "apps/v1" "Deployment" .Release.Namespace $name | dig "metadata" "annotations" "landline/move" "" -}}
  {{- $job := and $jobName (lookup "batch/v1" "Job" .Release.Namespace $jobName) -}}
  {{- if (include "landline.installedSpec" . | fromJson).replicas -}}
    {{- fail (printf "changing mode to %s would leave the messages in the volume claim %s behind. Set moveFromEmbedded to true. To start without them, first run `kubectl delete statefulset %s --namespace %s`." .Values.mode $claim $name .Release.Namespace) -}}
  {{- else if and $job (not (dig "status" "succeeded" 0 $job)) -}}
    {{- fail (printf "moveFromEmbedded: the move has not finished, so keep the value. To go on without the data, first run `kubectl delete job %s --namespace %s`." $jobName .Release.Namespace) -}}
  {{- end -}}
{{- end -}}
{{- end -}}
