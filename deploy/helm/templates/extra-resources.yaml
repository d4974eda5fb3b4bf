{{- include "landline.normalize" . -}}
{{- range .Values.extraResources }}
{{- range regexSplit `(?m)^---[ \t]*$` (tpl (ternary . (toYaml .) (kindIs "string" .)) $) -1 }}
---
{{- $object := fromYaml . }}
{{- $annotations := ($object.metadata).annotations | default dict }}
{{- $changed := dict }}
{{- if and (hasPrefix "PersistentVolume" (toString $object.kind)) (eq (get $annotations "helm.sh/resource-policy") "keep") }}
{{- $changed = include "landline.keptVolume" $annotations | fromJson }}
{{- end }}
{{- if eq (toString $object.kind) "PersistentVolumeClaim" }}
{{- with include "landline.claimWave" (list $ $object.metadata.name) | fromJson }}
{{- $changed = merge $changed $annotations . }}
{{- end }}
{{- end }}
{{- if $changed }}
{{- $_ := set $object.metadata "annotations" $changed }}
{{ toYaml $object }}
{{- else }}
{{ . }}
{{- end }}
{{- end }}
{{- end }}
