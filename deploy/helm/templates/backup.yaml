{{- include "landline.normalize" . -}}
{{- if .Values.backup.enabled -}}
{{- $backup := .Values.backup -}}
{{- $claim := include "landline.backupClaim" . -}}
{{- $tls := include "landline.adminTls" . -}}
{{- $ca := and $tls (or $backup.caSecret.name .Values.tls.secretName) -}}
{{- /* A claim can be attached to the machine of a running node, which would keep this pod from starting. */ -}}
{{- $claims := list -}}
{{- range .Values.extraVolumes }}{{ if .persistentVolumeClaim }}{{ $claims = append $claims .name }}{{ end }}{{ end -}}
{{- if $backup.s3 }}{{ include "landline.checkS3" . }}{{ end -}}
{{- if and $backup.s3 .Values.restore.paused -}}
  {{- if hasPrefix (print (trimSuffix "/" $backup.s3.url) "/") .Values.restore.archive -}}
    {{- fail "with restore.paused, set backup.enabled=false or another backup.s3.url, or this copy deletes the original's archives" -}}
  {{- end -}}
{{- end -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "landline.backupName" . }}
  {{- include "landline.metadata" (dict "root" .) | nindent 2 }}
spec:
  schedule: {{ required "backup.schedule is null; remove it, or set a schedule" $backup.schedule | quote }}
  {{- with $backup.timeZone }}
  timeZone: {{ . | quote }}
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      {{- include "landline.metadata" (dict "root" $) | nindent 6 }}
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int (required "backup.activeDeadlineSeconds is null; remove it, or set a number" $backup.activeDeadlineSeconds) }}
      template:
        metadata:
          {{- include "landline.jobMetadata" (list . "backup" (include "landline.archiveAnnotations" . | fromJson)) | nindent 10 }}
        spec:
          {{- include "landline.jobPod" . | nindent 10 }}
          containers:
            - name: backup
              {{- include "landline.jobContainer" . | nindent 14 }}
              args:
                - backup
                - --admin=http{{ if $tls }}s{{ end }}://{{ include "landline.adminHost" . }}:{{ .Values.metrics.port }}
                - --password-file=/etc/landline-console/password
                {{- if $ca }}
                - --ca-file=/etc/landline-ca/ca.crt
                {{- end }}
                {{- if $backup.s3 }}
                - {{ include "landline.argument" (print "--out-dir=" $backup.s3.url) }}
                - --s3-file=/etc/landline-s3/s3.json
                {{- else }}
                - --out-dir=/backups
                {{- end }}
                {{- range $backup.recipients }}
                - --recipient={{ . }}
                {{- end }}
                - --keep={{ int (required "backup.keep is null; remove it, or set a number" $backup.keep) }}
              resources: {{ $backup.resources | default .Values.resources | toJson }}
              volumeMounts:
                {{- if $backup.s3 }}
                {{- include "landline.s3Mounts" . | nindent 16 }}
                {{- else }}
                - {name: backups, mountPath: /backups}
                {{- end }}
                - {name: console, mountPath: /etc/landline-console, readOnly: true}
                {{- if $ca }}
                - {name: backup-ca, mountPath: /etc/landline-ca, readOnly: true}
                {{- end }}
                {{- range .Values.extraVolumeMounts }}
                {{- if not (has .name $claims) }}
                - {{ toJson . }}
                {{- end }}
                {{- end }}
          volumes:
            {{- if $backup.s3 }}
            {{- include "landline.s3Volumes" . | nindent 12 }}
            {{- else }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ $claim | quote }}
            {{- end }}
            - name: console
              secret:
                secretName: {{ .Values.console.passwordSecret.name | quote }}
                items:
                  - {key: {{ .Values.console.passwordSecret.key | quote }}, path: password}
            {{- if $ca }}
            - name: backup-ca
              secret:
                secretName: {{ $ca | quote }}
                items:
                  - {key: {{ $backup.caSecret.key | quote }}, path: ca.crt}
            {{- end }}
            {{- range .Values.extraVolumes }}
            {{- if not (has .name $claims) }}
            - {{ toJson . }}
            {{- end }}
            {{- end }}
{{- if not (or $backup.s3 $backup.persistence.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  {{- $annotations := include "landline.keptVolume" .Values.commonAnnotations | fromJson }}
  {{- /* With many storage classes, the claim is pending until the first backup. */}}
  {{- $_ := set $annotations "argocd.argoproj.io/ignore-healthcheck" "true" }}
  {{- include "landline.metadata" (dict "root" . "annotations" $annotations) | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $backup.persistence.storageClass }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ $backup.persistence.size }}
{{- end }}
{{- end }}
