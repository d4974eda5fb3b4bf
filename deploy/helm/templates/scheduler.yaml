{{- include "landline.normalize" . -}}
{{- $scheduler := .Values.scheduler -}}
{{- if $scheduler.jobs -}}
{{- include "landline.checkScheduler" . -}}
{{- $scheme := ternary "http" "https" (empty (include "landline.tls" .)) -}}
{{- $endpoint := $scheduler.endpoint | default (printf "%s://%s.%s:%d" $scheme (include "landline.fullname" .) .Release.Namespace (int .Values.service.port)) -}}
{{- /* Another endpoint may have a certificate from a public CA, which the Service's name cannot have. */ -}}
{{- $ca := or $scheduler.caSecret.name (and (not $scheduler.endpoint) .Values.tls.secretName) -}}
{{- range $id, $job := $scheduler.jobs }}
{{- $name := include "landline.scheduleName" (list $ $id) }}
{{- $texts := dict }}
{{- with $job.data }}{{ $_ := set $texts "message" . }}{{ end }}
{{- with $job.attributes }}{{ $_ := set $texts "attribute" (include "landline.attributes" .) }}{{ end }}
{{- /* Server-side apply parses Helm's JSON as YAML, which rejects or changes these characters. A Secret carries them as base64. */}}
{{- $encoded := dict }}
{{- range $flag, $text := $texts }}
  {{- if regexMatch `[\x7f-\x9f\x{fffe}\x{ffff}]` $text }}{{ $_ := set $encoded $flag (b64enc $text) }}{{ end }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  {{- include "landline.metadata" (dict "root" $) | nindent 2 }}
spec:
  schedule: {{ $job.schedule | quote }}
  timeZone: {{ $job.timeZone | default "Etc/UTC" | quote }}
  suspend: {{ $job.paused | default false }}
  concurrencyPolicy: Forbid
  # A run that is an hour late is skipped.
  startingDeadlineSeconds: 3600
  jobTemplate:
    metadata:
      {{- include "landline.metadata" (dict "root" $) | nindent 6 }}
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: {{ int (required "scheduler.activeDeadlineSeconds is null; remove it, or set a number" $scheduler.activeDeadlineSeconds) }}
      template:
        metadata:
          {{- include "landline.jobMetadata" (list $ "cron" $scheduler.podAnnotations) | nindent 10 }}
        spec:
          {{- include "landline.jobPod" $ | nindent 10 }}
          containers:
            - name: publish
              {{- include "landline.jobContainer" $ | nindent 14 }}
              {{- if $encoded }}
              envFrom: [{secretRef: {name: {{ $name }}}}]
              {{- end }}
              args:
                - topics
                - publish
                - {{ include "landline.argument" $job.topic }}
                {{- range $flag, $text := $texts }}
                {{- if hasKey $encoded $flag }}
                - --{{ $flag }}=$({{ $flag }})
                {{- else }}
                - {{ include "landline.argument" (print "--" $flag "=" $text) }}
                {{- end }}
                {{- end }}
                {{- if $job.dataBase64 }}
                - --file=/etc/landline-message/data
                {{- end }}
                - {{ include "landline.argument" (print "--endpoint=" $endpoint) }}
                {{- if $ca }}
                - --ca-file=/etc/landline-ca/ca.crt
                {{- end }}
                {{- if $scheduler.keySecret.name }}
                - --key-file=/etc/landline-key/key.json
                {{- end }}
                {{- if $scheduler.clientCertSecretName }}
                - --client-cert-file=/etc/landline-client/tls.crt
                - --client-key-file=/etc/landline-client/tls.key
                {{- end }}
              resources: {{ toJson $scheduler.resources }}
              {{- $volumes := list }}
              {{- if $job.dataBase64 }}
              {{- $volumes = append $volumes (dict "name" "message" "configMap" (dict "name" $name)) }}
              {{- end }}
              {{- if $ca }}
              {{- $items := list (dict "key" $scheduler.caSecret.key "path" "ca.crt") }}
              {{- $volumes = append $volumes (dict "name" "ca" "secret" (dict "secretName" $ca "items" $items)) }}
              {{- end }}
              {{- with $scheduler.keySecret.name }}
              {{- $items := list (dict "key" $scheduler.keySecret.key "path" "key.json") }}
              {{- $volumes = append $volumes (dict "name" "key" "secret" (dict "secretName" . "items" $items)) }}
              {{- end }}
              {{- with $scheduler.clientCertSecretName }}
              {{- $volumes = append $volumes (dict "name" "client" "secret" (dict "secretName" .)) }}
              {{- end }}
              {{- with $volumes }}
              volumeMounts:
                {{- range . }}
                - {name: {{ .name }}, mountPath: /etc/landline-{{ .name }}, readOnly: true}
                {{- end }}
          volumes: {{ toJson . }}
              {{- end }}
{{- with $encoded }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "landline.metadata" (dict "root" $ "annotations" (include "landline.largeObject" $ | fromJson)) | nindent 2 }}
data: {{ toJson . }}
{{- end }}
{{- with $job.dataBase64 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  {{- include "landline.metadata" (dict "root" $ "annotations" (include "landline.largeObject" $ | fromJson)) | nindent 2 }}
binaryData:
  data: {{ . | quote }}
{{- end }}
{{- end }}
{{- end }}
