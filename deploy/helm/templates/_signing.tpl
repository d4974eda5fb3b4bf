{{- /*
The Secret with the signing secret as JSON, or an empty object. Without a cluster, as in `helm template` and Argo CD, the chart
generates none, because it would generate another one each time.
*/ -}}
{{- define "landline.signingSecret" -}}
{{- $secret := dict -}}
{{- if include "landline.keyword" (list . "SIGNING_SECRET_FILE") -}}
  {{- if .Values.auth.signingSecret.name -}}
    {{- fail "auth.signingSecret and settings.SIGNING_SECRET_FILE: set one of them, not both" -}}
  {{- end -}}
{{- else if .Values.auth.signingSecret.name -}}
  {{- $secret = .Values.auth.signingSecret -}}
{{- else if include "landline.connected" . -}}
  {{- $secret = dict "name" (print (include "landline.fullname" .) "-generated") "key" "signing-secret.key" "isGenerated" true -}}
{{- end -}}
{{- toJson $secret -}}
{{- end -}}
