{{- include "landline.normalize" . -}}
{{- $secret := include "landline.signingSecret" . | fromJson -}}
{{- if $secret.isGenerated -}}
{{- $installed := lookup "v1" "Secret" .Release.Namespace $secret.name | dig "data" $secret.key "" -}}
# Kept, because the data can outlast the release, and has push keys that only this secret decrypts.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret.name }}
  {{- include "landline.metadata" (dict "root" . "annotations" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
data:
  {{ $secret.key }}: {{ $installed | default (randAlphaNum 64 | b64enc) | quote }}
{{- end }}
