{{- /* Mistakes that the schema can't see. */ -}}
{{- define "landline.check" -}}
{{- include "landline.checkSettingNames" . -}}
{{- include "landline.checkSettingValues" . -}}
{{- include "landline.checkCertificateNames" . -}}
{{- if eq .Values.mode "redis" -}}
{{- if and .Values.redis.url .Values.redis.urlSecret.name -}}
{{- fail "redis.url and redis.urlSecret: set one of them, not both" -}}
{{- end -}}
{{- if not (or .Values.redis.url .Values.redis.urlSecret.name) -}}
{{- fail "mode redis needs redis.url or redis.urlSecret" -}}
{{- end -}}
{{- if regexMatch "^[^/]*//[^/@]*:[^/@]+@" .Values.redis.url -}}
{{- fail "redis.url contains a password: store the URL in a Secret and name that in redis.urlSecret" -}}
{{- end -}}
{{- end -}}
{{- if and (eq .Values.mode "postgres") (not .Values.postgres.urlSecret.name) -}}
{{- fail "mode postgres needs postgres.urlSecret.name: the Secret with the database URL" -}}
{{- end -}}
{{- if ne .Values.mode "embedded" -}}
{{- if and .Values.autoscaling.enabled (gt (int .Values.autoscaling.minReplicas) (int .Values.autoscaling.maxReplicas)) -}}
{{- fail "autoscaling.minReplicas must not be larger than autoscaling.maxReplicas" -}}
{{- end -}}
{{- else -}}
{{- if .Values.autoscaling.enabled -}}
{{- fail "autoscaling needs mode redis or postgres: the embedded broker is one process" -}}
{{- end -}}
{{- end -}}
{{- if eq (int .Values.metrics.port) 8085 -}}
{{- fail "metrics.port: 8085 is the port of the API" -}}
{{- end -}}
{{- if and .Values.metrics.serviceMonitor.enabled (not .Values.metrics.enabled) -}}
{{- fail "metrics.serviceMonitor needs metrics.enabled" -}}
{{- end -}}
{{- if and .Values.preload (hasKey .Values.settings "PRELOAD_FILE") -}}
{{- fail "preload and settings.PRELOAD_FILE: set one of them, not both" -}}
{{- end -}}
{{- if .Values.tls.secretName -}}
{{- range $key := list "TLS_CERT_FILE" "TLS_KEY_FILE" "TLS_CLIENT_CA_FILE" "TLS_CLIENT_AUTH" -}}
{{- if or (hasKey $.Values.settings $key) (hasKey $.Values.secretSettings $key) -}}
{{- fail (printf "tls.secretName and settings.%s: set one of them, not both" $key) -}}
{{- end -}}
{{- end -}}
{{- else if ne .Values.tls.clientAuth "off" -}}
{{- fail "tls.clientAuth needs tls.secretName" -}}
{{- else if .Values.tls.traefikTransport -}}
{{- fail "tls.traefikTransport needs tls.secretName" -}}
{{- end -}}
{{- if and (eq (include "landline.clientAuth" .) "required") (not .Values.metrics.enabled) -}}
{{- fail "tls.clientAuth required needs metrics.enabled: the probes have no client certificate and use the admin port" -}}
{{- end -}}
{{- if and .Values.metrics.tls (or (not .Values.tls.secretName) (hasKey .Values.settings "ADMIN_TLS_CERT_FILE")) -}}
{{- fail "metrics.tls needs tls.secretName and cannot be combined with settings.ADMIN_TLS_CERT_FILE" -}}
{{- end -}}
{{- if .Values.otlp.endpoint -}}
{{- range $key := concat (keys .Values.settings) (keys .Values.secretSettings) -}}
{{- if hasPrefix "OTLP_" $key -}}
{{- fail (printf "otlp.endpoint and settings.%s: set one of them, not both" $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and .Values.console.passwordSecret.name (not .Values.metrics.enabled) -}}
{{- fail "console.passwordSecret needs metrics.enabled: the console is on the admin port" -}}
{{- end -}}
{{- if and .Values.console.passwordSecret.name (hasKey .Values.settings "ADMIN_PASSWORD_FILE") -}}
{{- fail "console.passwordSecret and settings.ADMIN_PASSWORD_FILE: set one of them, not both" -}}
{{- end -}}
{{- if and .Values.console.hosts (hasKey .Values.settings "ADMIN_HOSTS") -}}
{{- fail "console.hosts and settings.ADMIN_HOSTS: set one of them, not both" -}}
{{- end -}}
{{- range $key, $value := dict "AUTH_ADMINS" .Values.auth.admins "AUTH_POLICY_FILE" .Values.auth.policy "AUTH_KEYS_FILE" .Values.auth.keysSecret.name -}}
{{- if and $value (or (hasKey $.Values.settings $key) (hasKey $.Values.secretSettings $key)) -}}
{{- fail (printf "auth and settings.%s: set one of them, not both" $key) -}}
{{- end -}}
{{- end -}}
{{- if and .Values.encryption.keysSecret.name (or (hasKey .Values.settings "ENCRYPTION_KEYS_FILE") (hasKey .Values.secretSettings "ENCRYPTION_KEYS_FILE")) -}}
{{- fail "encryption.keysSecret and settings.ENCRYPTION_KEYS_FILE: set one of them, not both" -}}
{{- end -}}
{{- if and (eq .Values.service.type "NodePort") .Values.service.loadBalancerSourceRanges -}}
{{- fail "service.loadBalancerSourceRanges needs service.type LoadBalancer: it does not restrict a node port" -}}
{{- end -}}
{{- if and .Values.ingress.enabled (not .Values.ingress.hosts) -}}
{{- fail "ingress.enabled needs ingress.hosts" -}}
{{- end -}}
{{- if and .Values.grpcRoute.enabled (not .Values.grpcRoute.parentRefs) -}}
{{- fail "grpcRoute.enabled needs grpcRoute.parentRefs" -}}
{{- end -}}
{{- if and .Values.backup.enabled (not .Values.console.passwordSecret.name) -}}
{{- fail "backup.enabled needs console.passwordSecret.name: the job signs in to the admin port" -}}
{{- end -}}
{{- if and .Values.backup.enabled (eq (include "landline.keyword" (list . "ADMIN_HOSTS")) "unknown") -}}
{{- fail "backup.enabled adds a name to ADMIN_HOSTS: use console.hosts instead of a Secret" -}}
{{- end -}}
{{- range $key, $_ := .Values.secretSettings -}}
{{- if hasKey $.Values.settings $key -}}
{{- fail (printf "%s is in settings and in secretSettings" $key) -}}
{{- end -}}
{{- end -}}
{{- include "landline.checkSettingCombinations" . -}}
{{- include "landline.checkConsole" . -}}
{{- end -}}
