{{- include "landline.normalize" . -}}
{{- if .Values.tls.traefikTransport -}}
# Traefik connects to a pod's address, which no certificate names.
apiVersion: traefik.io/v1alpha1
kind: ServersTransport
metadata:
  name: {{ include "landline.fullname" . }}
  {{- include "landline.metadata" (dict "root" .) | nindent 2 }}
spec:
  serverName: {{ include "landline.fullname" . }}.{{ .Release.Namespace }}
  rootCAsSecrets: [{{ .Values.tls.secretName | quote }}]
{{- end }}
