{{- /*
Takes a volume's annotations. Prints them as JSON, with those that keep the volume when it is no longer rendered, or the release is
deleted. Argo CD does not read Helm's annotation when it prunes, and IgnoreExtraneous keeps the Application in sync afterwards.
Flux's HelmRelease follows Helm, while its Kustomization has its own annotation.
*/ -}}
{{- define "landline.keptVolume" -}}
{{- $annotations := merge (dict "helm.sh/resource-policy" "keep" "kustomize.toolkit.fluxcd.io/prune" "disabled") (. | default dict) -}}
{{- include "landline.addArgoOptions" (list $annotations "sync-options" "Prune=false,Delete=false") -}}
{{- include "landline.addArgoOptions" (list $annotations "compare-options" "IgnoreExtraneous") -}}
{{- toJson $annotations -}}
{{- end -}}

{{- /* Takes (list ANNOTATIONS NAME OPTIONS), and puts the options before those that the annotation already has. */ -}}
{{- define "landline.addArgoOptions" -}}
{{- $key := print "argocd.argoproj.io/" (index . 1) -}}
{{- $_ := set (first .) $key (list (last .) (get (first .) $key) | compact | join ",") -}}
{{- end -}}

{{- /*
The annotations of the StatefulSet, as JSON. With whenDeleted: Delete, its volume goes with it. An upgrade by Helm then rejects another
mode. Argo CD cannot run that check, so it must ask before it prunes.
*/ -}}
{{- define "landline.statefulSetAnnotations" -}}
{{- $annotations := merge dict (.Values.commonAnnotations | default dict) -}}
{{- if and (eq .Values.persistence.whenDeleted "Delete") (not .Values.persistence.existingClaim) -}}
  {{- include "landline.addArgoOptions" (list $annotations "sync-options" "Prune=confirm") -}}
{{- end -}}
{{- toJson $annotations -}}
{{- end -}}

{{- /*
The annotations, as JSON, of a ConfigMap that grows with the values. Argo CD's default apply copies an object into an annotation,
which holds only a quarter of what a ConfigMap can.
*/ -}}
{{- define "landline.largeObject" -}}
{{- $annotations := merge dict (.Values.commonAnnotations | default dict) -}}
{{- include "landline.addArgoOptions" (list $annotations "sync-options" "ServerSideApply=true") -}}
{{- toJson $annotations -}}
{{- end -}}
