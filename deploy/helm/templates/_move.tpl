{{- /* Empty unless the nodes wait for the data of the embedded broker's volume. */ -}}
{{- define "landline.moving" -}}
{{- if and .Values.moveFromEmbedded (ne .Values.mode "embedded") }}true{{ end -}}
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
        - {name: CONNECTORS_GCP_MOVE_FROM, value: /data}
      args: [move]
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /data}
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
  {{- $deployment := lookup "apps/v1" "Deployment" .Release.Namespace $name -}}
  {{- if (include "landline.installedSpec" . | fromJson).replicas -}}
    {{- fail (printf "changing mode to %s would leave the messages in the volume claim %s behind. Set moveFromEmbedded to true. To start without them, first run `kubectl delete statefulset %s --namespace %s`." .Values.mode $claim $name .Release.Namespace) -}}
  {{- else if and (dig "metadata" "annotations" "landline/moving" "" $deployment) (not (dig "status" "readyReplicas" 0 $deployment)) -}}
    {{- fail (printf "moveFromEmbedded: no node is ready, so the move may not have finished. Keep the value until one is. To go on without it, first run `kubectl delete deployment %s --namespace %s`." $name .Release.Namespace) -}}
  {{- end -}}
{{- end -}}
{{- end -}}
