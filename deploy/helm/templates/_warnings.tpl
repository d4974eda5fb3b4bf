{{- define "landline.claim" -}}
{{- .Values.persistence.existingClaim | default (printf "data-%s-0" (include "landline.fullname" .)) -}}
{{- end -}}

{{- /* Values that suggest a forgotten `mode`. An existing release that has them must remain upgradable. */ -}}
{{- define "landline.modeWarnings" -}}
{{- $ignored := list -}}
{{- if (.Values.redis).url }}{{ $ignored = append $ignored "redis.url" }}{{ end -}}
{{- if ((.Values.redis).urlSecret).name }}{{ $ignored = append $ignored "redis.urlSecret" }}{{ end -}}
{{- if .Values.postgres.urlSecret.name }}{{ $ignored = append $ignored "postgres.urlSecret" }}{{ end -}}
{{- $hasBroker := not (empty $ignored) -}}
{{- /* Two is the default, so it says nothing about the intended mode. */ -}}
{{- if gt (int .Values.replicas) 2 }}{{ $ignored = append $ignored "replicas" }}{{ end -}}
{{- if and $ignored (eq .Values.mode "embedded") -}}
{{- $text := printf "mode is embedded, which runs one pod on a local volume and ignores %s. Set mode to redis or postgres, or remove the ignored values." (join " and " $ignored) -}}
{{- if and $hasBroker .Release.IsInstall }}{{ fail $text }}{{ end }}
{{ $text }}
{{- end -}}
{{- end -}}

{{- /* Compares with the installed release. A denied lookup fails the upgrade, so only the release's own objects are read. */ -}}
{{- define "landline.storageWarnings" -}}
{{- $name := include "landline.fullname" . -}}
{{- $mode := .Values.mode -}}
{{- $remedy := "Nothing is copied. Use a backup and restore.archive to move the data, or `helm rollback` to return to it." -}}
{{- if include "landline.restorePending" . }}{{ $remedy = "The release now serves the content of restore.archive." }}{{ end -}}
{{- $settings := lookup "v1" "ConfigMap" .Release.Namespace $name -}}
{{- if eq (dig "data" "CONNECTORS_GCP_BROKER_URL" "" $settings) "embedded:/data" -}}
  {{- $spec := include "landline.installedSpec" . | fromJson -}}
  {{- $claim := dig "metadata" "annotations" "landline/claim" (printf "data-%s-0" $name) $settings -}}
  {{- if ne $mode "embedded" -}}
    {{- if and $spec.volumeClaimTemplates (eq (dig "persistentVolumeClaimRetentionPolicy" "whenDeleted" "" $spec) "Delete") -}}
      {{- fail (printf "changing mode to %s would delete the volume claim %s with all its messages. Upgrade with persistence.whenDeleted=Retain first." $mode $claim) -}}
    {{- else if not (include "landline.moving" .) }}
mode changes from embedded to {{ $mode }}. Existing topics, subscriptions and messages remain in the volume claim {{ $claim }} and are no longer served. {{ $remedy }}
    {{- else if ne $claim (include "landline.claim" .) -}}
      {{- fail (printf "moveFromEmbedded: the release uses the volume claim %s. Keep persistence.existingClaim as it is during the move." $claim) -}}
    {{- end -}}
  {{- else if and $spec (eq (empty $spec.volumeClaimTemplates) (empty .Values.persistence.existingClaim)) -}}
    {{- fail (printf "persistence.existingClaim cannot be added to or removed from a StatefulSet. Run %s first.%s" (include "landline.orphanCommand" .) (ternary " Then delete its pod." "" (empty $spec.volumeClaimTemplates))) -}}
  {{- else if ne $claim (include "landline.claim" .) }}
The data volume changes. Existing topics, subscriptions and messages remain in the volume claim {{ $claim }} and are no longer served. {{ $remedy }}
  {{- end -}}
{{- else if $settings -}}
  {{- /* Release 0.1.0 has no annotation, and no other external broker. */ -}}
  {{- $previous := dig "metadata" "annotations" "landline/mode" "redis" $settings -}}
  {{- if ne $previous $mode }}
mode changes from {{ $previous }} to {{ $mode }}. Existing topics, subscriptions and messages remain in the previous broker and are no longer served. {{ $remedy }}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "landline.rollbackWarnings" -}}
{{- if and (eq .Values.mode "embedded") (not .Values.podManagementPolicy) (eq (include "landline.podManagementPolicy" .) "OrderedReady") }}
`helm rollback` cannot replace this StatefulSet's pod if it fails to start. To fix that, run {{ include "landline.orphanCommand" . }} and repeat this upgrade. The pod keeps running.
{{- end -}}
{{- end -}}

{{- define "landline.connectionWarnings" -}}
{{- if eq .Values.mode "postgres" -}}
  {{- $pods := ternary .Values.autoscaling.maxReplicas .Values.replicas .Values.autoscaling.enabled | int -}}
  {{- $each := add (.Values.postgres.parameters.pool_size | default 8) 2 -}}
  {{- $total := mul (add1 $pods) $each -}}
  {{- if gt $total (int .Values.postgres.maxConnections) }}
{{ $pods }} pods, and one more during an upgrade, can open {{ $total }} connections, but PostgreSQL allows {{ int .Values.postgres.maxConnections }}. Lower postgres.parameters.pool_size, or set postgres.maxConnections to the server's max_connections.
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "landline.accessWarnings" -}}
{{- $enforced := has (include "landline.keyword" (list . "AUTH")) (list "enforce" "unknown") -}}
{{- $open := list -}}
{{- /* Client certificates protect only direct connections: a proxy presents its own. */ -}}
{{- if and (ne .Values.service.type "ClusterIP") (ne (include "landline.clientAuth" .) "required") -}}
  {{- $open = append $open (print .Values.service.type " Service") -}}
{{- end -}}
{{- if .Values.ingress.enabled }}{{ $open = append $open "Ingress" }}{{ end -}}
{{- if .Values.grpcRoute.enabled }}{{ $open = append $open "GRPCRoute" }}{{ end -}}
{{- if and $open (not $enforced) }}
The API has no authentication. Anyone who can reach the {{ join " or the " $open }} can read, publish and delete everything. Set settings.AUTH to enforce.
{{- else if and (not $enforced) (or .Values.auth.admins (omit .Values.auth.policy "quotas") .Values.auth.keysSecret.name) }}
The auth values restrict nothing until settings.AUTH is enforce.
{{- end -}}
{{- $credentials := or .Values.auth.keysSecret.name (not (has (include "landline.clientAuth" .) (list "off" "false"))) -}}
{{- $credentials = or $credentials (include "landline.anySetting" (list . "AUTH_KEYS_FILE" "AUTH_OIDC_ISSUERS")) -}}
{{- /* Not an error: the node starts, and the embedded broker's volume may have keys. */ -}}
{{- if and (eq (include "landline.keyword" (list . "AUTH")) "enforce") (not $credentials) }}
No client can authenticate{{ if eq .Values.mode "embedded" }}, unless the data volume has keys{{ end }}. Set auth.keysSecret, settings.AUTH_OIDC_ISSUERS or tls.clientAuth.
{{- end -}}
{{- end -}}

{{- /* Takes (list NAME VALUE REMEDY). Recognizes a credential by the name, or in a URL anywhere in the value. */ -}}
{{- define "landline.credentialWarning" -}}
{{- $name := first . -}}
{{- $value := index . 1 -}}
{{- $words := `(password|secret|token|(api|access)[_-]?key)` -}}
{{- $byName := regexMatch (printf `(?i)(%s|OTLP_HEADERS)$` $words) $name -}}
{{- $inUrl := regexMatch (printf `(?i)://[^/"]*:[^/"]+@|[?&][\w-]*%s=[^&"]` $words) (toRawJson $value) -}}
{{- if and $value (or $byName $inUrl) }}
{{ $name }} appears to contain a credential, which anyone who can view this namespace can read. {{ last . }}
{{- end -}}
{{- end -}}

{{- /* These values are stored in a ConfigMap or a pod spec. An existing release that has them must remain upgradable. */ -}}
{{- define "landline.credentialWarnings" -}}
{{- range $key, $value := .Values.settings -}}
  {{- $remedy := printf "Move it to a Secret, and name that in secretSettings.%s." $key -}}
  {{- if hasSuffix "_FILE" $key }}{{ $remedy = "This setting takes the path of a file, such as a mounted Secret." }}{{ end -}}
  {{- include "landline.credentialWarning" (list (print "settings." $key) $value $remedy) -}}
{{- end -}}

{{- range .Values.extraEnv -}}
  {{- include "landline.credentialWarning" (list (print "extraEnv." .name) .value "Use valueFrom.secretKeyRef.") -}}
{{- end -}}

{{- range $key, $value := .Values.postgres.parameters -}}
  {{- include "landline.credentialWarning" (list (print "postgres.parameters." $key) $value "Move it to the URL in postgres.urlSecret.") -}}
{{- end -}}

{{- include "landline.credentialWarning" (list "redis.url" .Values.redis.url "Use redis.urlSecret.") -}}
{{- include "landline.credentialWarning" (list "otlp.endpoint" .Values.otlp.endpoint "Use otlp.headersSecret.") -}}
{{- include "landline.credentialWarning" (list "scheduler.endpoint" .Values.scheduler.endpoint "Use scheduler.keySecret.") -}}
{{- include "landline.credentialWarning" (list "exports" .Values.exports "Use a file from exports.secrets.") -}}
{{- include "landline.credentialWarning" (list "preload" .Values.preload "Mount the file from a Secret, and set settings.PRELOAD_FILE.") -}}
{{- end -}}

{{- define "landline.routingWarnings" -}}
{{- $proxied := or .Values.ingress.enabled .Values.grpcRoute.enabled -}}
{{- if and (ne .Values.mode "embedded") (eq (include "landline.keyword" (list . "EXACTLY_ONCE_SCOPE")) "node") -}}
  {{- $problem := "With EXACTLY_ONCE_SCOPE=node, acks fail unless they reach the pod that delivered the message." -}}
  {{- if and $proxied (eq (include "landline.sticky" .) "none") }}
{{ $problem }} Set stickyRouting to auto.
  {{- else if and .Values.grpcRoute.enabled (not .Values.grpcRoute.controller) }}
{{ $problem }} Set grpcRoute.controller, or configure consistent hashing in your gateway.
  {{- else if and .Values.ingress.enabled (contains "traefik" .Values.ingress.className) }}
{{ $problem }} Traefik does not hash the requests of an Ingress; use the scope cluster.
  {{- else if and (not $proxied) (ne .Values.service.sessionAffinity "ClientIP") }}
{{ $problem }} Set service.sessionAffinity to ClientIP.
  {{- end -}}
{{- end -}}
{{- if and $proxied .Values.networkPolicy.enabled (not .Values.networkPolicy.from) }}
The network policy admits only pods of this namespace. Add the ingress controller or gateway to networkPolicy.from.
{{- end -}}
{{- if and (eq .Values.mode "redis") .Values.networkPolicy.enabled .Values.networkPolicy.brokerPorts (not .Values.networkPolicy.extraEgress) -}}
  {{- $open := concat (include "landline.brokerPorts" . | splitList " ") (toStrings .Values.networkPolicy.pushPorts) -}}
  {{- range include "landline.urlPorts" .Values.redis.url | splitList " " | compact -}}
    {{- if not (has . $open) }}
The network policy does not allow port {{ . }} of redis.url. Unless a Service maps it to an allowed port, add it to networkPolicy.brokerPorts.
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- /* Not errors: Traefik may have a default transport that trusts the nodes. An Ingress without a class may be Traefik's. */ -}}
{{- define "landline.verificationWarnings" -}}
{{- $ingresses := list -}}
{{- $hasOwnTransport := hasKey (.Values.service.annotations | default dict) "traefik.ingress.kubernetes.io/service.serverstransport" -}}
{{- if and (include "landline.tls" .) (not $hasOwnTransport) }}{{ $ingresses = append $ingresses .Values.ingress }}{{ end -}}
{{- if include "landline.adminTls" . }}{{ $ingresses = append $ingresses .Values.console.ingress }}{{ end -}}
{{- $mayBeTraefik := false -}}
{{- range $ingresses -}}
  {{- if and .enabled (contains "traefik" (.className | default "traefik")) }}{{ $mayBeTraefik = true }}{{ end -}}
{{- end -}}
{{- if and $mayBeTraefik (not .Values.tls.traefikTransport) }}
Traefik fails every request of an Ingress unless a ServersTransport tells it how to verify the nodes. If you use Traefik, set tls.traefikTransport.
{{- end -}}
{{- if and .Values.metrics.serviceMonitor.enabled (include "landline.adminTls" .) (eq (include "landline.scrapeTls" .) "{}") }}
Prometheus cannot verify the admin port. Set ca and serverName in metrics.serviceMonitor.tlsConfig.
{{- end -}}
{{- end -}}

{{- /* One warning per line. Fails where a warning would come too late. */ -}}
{{- define "landline.warnings" -}}
{{- include "landline.modeWarnings" . -}}
{{- if .Release.IsUpgrade }}{{ include "landline.storageWarnings" . }}{{ end -}}
{{- include "landline.checkMove" . -}}
{{- include "landline.restoreWarnings" . -}}
{{- include "landline.rollbackWarnings" . -}}
{{- include "landline.connectionWarnings" . -}}
{{- include "landline.accessWarnings" . -}}
{{- include "landline.credentialWarnings" . -}}
{{- include "landline.routingWarnings" . -}}
{{- include "landline.verificationWarnings" . -}}
{{- include "landline.certificateWarnings" . -}}
{{- include "landline.consoleWarnings" . -}}
{{- end -}}
