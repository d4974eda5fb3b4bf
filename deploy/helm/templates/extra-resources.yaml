{{- include "landline.normalize" . -}}
{{- range .Values.extraResources }}
---
{{ tpl (ternary . (toYaml .) (kindIs "string" .)) $ }}
{{- end }}
