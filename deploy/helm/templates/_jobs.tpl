{{- /* Takes (list ROOT COMPONENT). The name differs from the nodes', so that the Services do not select these pods. */ -}}
{{- define "landline.jobLabels" -}}
app.kubernetes.io/name: {{ include "landline.name" (first .) | trunc (min 56 (sub 62 (len (last .))) | int) }}-{{ last . }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- end -}}

{{- /* Takes (list ROOT COMPONENT ANNOTATIONS). Prints the labels and annotations of a job's pod. */ -}}
{{- define "landline.jobMetadata" -}}
{{- $values := (first .).Values -}}
labels: {{ merge (include "landline.jobLabels" (initial .) | fromYaml) ($values.commonLabels | default dict) | toJson }}
annotations: {{ mergeOverwrite dict ($values.commonAnnotations | default dict) (last .) | toJson }}
{{- end -}}

{{- /* The pod spec fields that the backup, restore, scheduler and test pods share. */ -}}
{{- define "landline.jobPod" -}}
restartPolicy: Never
serviceAccountName: {{ include "landline.serviceAccount" . }}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end -}}

{{- /* Their container fields. `env` comes last so that callers can extend it. */ -}}
{{- define "landline.jobContainer" -}}
image: {{ include "landline.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson .Values.securityContext }}
env:
  # The image's BIND is valid only together with AUTH, and every command validates the settings.
  - {name: CONNECTORS_GCP_BIND, value: localhost}
{{- end -}}

{{- /* The variables with which a job opens the nodes' broker. */ -}}
{{- define "landline.jobBrokerEnv" -}}
{{- with include "landline.brokerEnv" . | trim }}
{{ . }}
{{- else }}
- {name: CONNECTORS_GCP_BROKER_URL, value: {{ ternary "embedded:/data" .Values.redis.url (eq .Values.mode "embedded") | quote }}}
{{- end }}
{{- range $key := list "DURABILITY" "DURABILITY_DECLARATIONS" }}
{{- with get $.Values.settings $key }}
- {name: CONNECTORS_GCP_{{ $key }}, value: {{ quote . }}}
{{- end }}
{{- with get ($.Values.secretSettings | default dict) $key }}
- {name: CONNECTORS_GCP_{{ $key }}, valueFrom: {secretKeyRef: {{ toJson . }}}}
{{- end }}
{{- end }}
{{- /* Other settings may be valid only together with those in the nodes' ConfigMap. */}}
{{- range .Values.extraEnv }}
{{- if or (not (hasPrefix "CONNECTORS_GCP_" .name)) (regexMatch "_(BROKER_URL|DURABILITY)" .name) }}
- {{ toJson . }}
{{- end }}
{{- end }}
{{- end -}}

{{- /* The host name at which the backup job reaches the admin port. */ -}}
{{- define "landline.adminHost" -}}
{{ include "landline.fullname" . }}-pods.{{ .Release.Namespace }}.svc
{{- end -}}

{{- /* A CronJob's name is limited to 52 characters. */ -}}
{{- define "landline.backupName" -}}
{{ include "landline.fullname" . | trunc 45 | trimSuffix "-" }}-backup
{{- end -}}

{{- define "landline.backupClaim" -}}
{{- .Values.backup.persistence.existingClaim | default (print (include "landline.fullname" .) "-backup") -}}
{{- end -}}

{{- /* Empty if there is no test pod. */ -}}
{{- define "landline.testable" -}}
{{- if and .Values.test.enabled (or (ne (include "landline.clientAuth" .) "required") .Values.test.clientCertSecretName) -}}
true
{{- end -}}
{{- end -}}
