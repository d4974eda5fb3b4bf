{{- include "landline.normalize" . -}}
{{- if include "landline.restorePending" . -}}
{{- /* Hooks run before any other object is created or changed, so a restore that fails leaves the release as it was. */ -}}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" -}}
{{- $embedded := eq .Values.mode "embedded" -}}
{{- $claim := include "landline.claim" . -}}
{{- $pod := include "landline.jobPod" . | fromYaml -}}
{{- if .Values.serviceAccount.create }}{{ $pod = omit $pod "serviceAccountName" }}{{ end -}}
{{- $archive := include "landline.restore" . -}}
{{- $s3 := hasPrefix "s3://" $archive -}}
{{- $source := .Values.restore.existingClaim | default (include "landline.backupClaim" .) -}}
{{- $identity := .Values.restore.identitySecret -}}
{{- if $s3 -}}
  {{- include "landline.checkS3" . -}}
{{- else if and (not .Values.restore.existingClaim) (include "landline.connected" .) (not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $source)) -}}
  {{- fail (printf "restore.archive: the volume claim %s does not exist. Use an s3:// URL, or copy the archive to a claim that the chart does not create, and name it in restore.existingClaim." $source) -}}
{{- end -}}
{{- if and (hasSuffix ".age" $archive) (not $identity.name) -}}
  {{- fail "restore.archive is encrypted: name the Secret with its private key in restore.identitySecret" -}}
{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "landline.fullname" . }}-restore
  {{- $policies := dict "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" "helm.sh/hook-output-log-policy" "hook-succeeded,hook-failed" }}
  {{- $ordering := merge $policies $hook }}
  {{- /* Without `lookup`, a hook would run at every sync. An ordinary Job runs once, and the next wave waits for it. */}}
  {{- if not (include "landline.connected" .) }}
  {{- $ordering = dict }}
  {{- end }}
  {{- include "landline.metadata" (dict "root" (set (omit .) "WithoutWave" true) "annotations" $ordering) | nindent 2 }}
spec:
  backoffLimit: 0
  {{- /* A pod would wait indefinitely for a claim that is missing, or attached to another machine. */}}
  activeDeadlineSeconds: {{ int64 (required "restore.activeDeadlineSeconds is null; remove it, or set a number" .Values.restore.activeDeadlineSeconds) }}
  template:
    metadata:
      {{- include "landline.jobMetadata" (list . "restore" (include "landline.archiveAnnotations" . | fromJson)) | nindent 6 }}
    spec:
      {{- toYaml $pod | nindent 6 }}
      {{- /* A new volume is created where this pod runs, and the node's pod must be able to follow. */}}
      {{- with (.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      containers:
        - name: restore
          {{- include "landline.jobContainer" . | nindent 10 }}
            {{- include "landline.jobBrokerEnv" . | trim | nindent 12 }}
          args:
            - restore
            {{- if $s3 }}
            - {{ include "landline.argument" $archive }}
            - --s3-file=/etc/landline-s3/s3.json
            {{- else }}
            - {{ include "landline.argument" (print "/backups/" $archive) }}
            {{- end }}
            {{- if $identity.name }}
            - --identity-file=/etc/landline-identity/identity
            {{- end }}
            {{- if .Values.restore.paused }}
            - --paused
            {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- if $s3 }}
            {{- include "landline.s3Mounts" . | nindent 12 }}
            {{- else }}
            - {name: backups, mountPath: /backups, readOnly: true}
            {{- end }}
            {{- if $identity.name }}
            - {name: backup-identity, mountPath: /etc/landline-identity, readOnly: true}
            {{- end }}
            {{- if $embedded }}
            - {name: data, mountPath: /data}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- if $s3 }}
        {{- include "landline.s3Volumes" . | nindent 8 }}
        {{- else }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ $source | quote }}
        {{- end }}
        {{- if $identity.name }}
        - name: backup-identity
          secret:
            secretName: {{ $identity.name | quote }}
            items:
              - {key: {{ $identity.key | quote }}, path: identity}
        {{- end }}
        {{- if $embedded }}
        - name: data
          persistentVolumeClaim:
            claimName: {{ $claim | quote }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
{{- /* Helm and Argo CD can delete a hook's object, so the claim is a hook only when it is known not to exist. */}}
{{- if and $embedded (include "landline.connected" .) (not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim)) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim | quote }}
  {{- $annotations := dict "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" "hook-failed" }}
  {{- $annotations = merge $annotations $hook (.Values.persistence.annotations | default dict) (.Values.commonAnnotations | default dict) }}
  {{- $annotations = include "landline.keptVolume" $annotations | fromJson }}
  {{- include "landline.metadata" (dict "root" . "annotations" $annotations) | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.persistence.storageClass }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.persistence.size }}
{{- end }}
{{- end }}
