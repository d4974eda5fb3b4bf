{{- /*
The archive to restore; empty if there is none. The headless Service records it. Helm applies that only after the restore has
succeeded, and a change to it restarts no pod. The target is not recorded, because another Secret or URL may name the same broker.
*/ -}}
{{- define "landline.restore" -}}
{{- .Values.restore.archive | default "" | trimPrefix "/backups/" -}}
{{- end -}}

{{- /* Empty unless the values ask for a restore that this release has not made yet. */ -}}
{{- define "landline.restorePending" -}}
{{- with include "landline.restore" . -}}
  {{- $service := lookup "v1" "Service" $.Release.Namespace (print (include "landline.fullname" $) "-pods") -}}
  {{- if ne . (dig "metadata" "annotations" "landline/restored" "" $service) }}true{{ end -}}
{{- end -}}
{{- end -}}

{{- /*
The annotation, as JSON, with which Argo CD applies an object only after the restore. The Job itself stays in the wave of the objects
that it can mount: extraResources, and those of the Application's other sources. There is no annotation if the root has WithoutWave.
*/ -}}
{{- define "landline.restoreWave" -}}
{{- $annotations := dict -}}
{{- if and .Values.restore.archive (not .WithoutWave) (not (include "landline.connected" .)) -}}
  {{- $key := "argocd.argoproj.io/sync-wave" -}}
  {{- $_ := set $annotations $key (get (.Values.commonAnnotations | default dict) $key | int | add1 | toString) -}}
{{- end -}}
{{- toJson $annotations -}}
{{- end -}}

{{- /* Takes (list ROOT NAME). The same for a claim in extraResources. Unless the Job mounts it, it can be pending until a node starts. */ -}}
{{- define "landline.claimWave" -}}
{{- $root := first . -}}
{{- $annotations := include "landline.restoreWave" $root | fromJson -}}
{{- if $annotations -}}
  {{- range (include (print $root.Template.BasePath "/restore.yaml") $root | fromYaml).spec.template.spec.volumes -}}
    {{- if eq (dig "persistentVolumeClaim" "claimName" "" .) (last $ | toString) }}{{ $annotations = dict }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- toJson $annotations -}}
{{- end -}}

{{- define "landline.restoreWarnings" -}}
{{- if include "landline.restorePending" . -}}
  {{- $claim := include "landline.claim" . -}}
  {{- if eq .Values.mode "embedded" -}}
    {{- $spec := include "landline.installedSpec" . | fromJson -}}
    {{- $used := and $spec.volumeClaimTemplates (not .Values.persistence.existingClaim) -}}
    {{- range dig "template" "spec" "volumes" list $spec -}}
      {{- $used = or $used (eq $claim (dig "persistentVolumeClaim" "claimName" "" .)) -}}
    {{- end -}}
    {{- /* On another machine, the job would wait for the volume instead of failing. */ -}}
    {{- if and $used $spec.replicas -}}
      {{- fail (printf "restore.archive: the volume claim %s is in use. Set persistence.existingClaim to the name of a new claim. After an uninstall, wait until the StatefulSet is deleted." $claim) -}}
    {{- else if not (include "landline.connected" .) }}
Without access to the cluster, the chart does not create the volume claim {{ $claim }} for restore.archive. Create it first.
    {{- end -}}
  {{- end -}}
{{- else if .Values.restore.archive }}
This release has already restored {{ include "landline.restore" . }}, and does not do so again, even into another broker. Remove restore.archive. To repeat the restore, set it again in a later upgrade.
{{- end -}}
{{- end -}}
